swagger: '2.0'
info:
  title: Incus external REST API
  version: '1.0'
  license: {name: Apache-2.0, url: 'https://www.apache.org/licenses/LICENSE-2.0'}
paths:
  /1.0/instances:
    get:
      parameters:
      - {in: query, name: project, type: string}
      - {in: query, name: filter, type: string}
      - {in: query, name: all-projects, type: boolean}
      responses:
        default: {description: ''}
    post:
      consumes: [application/json]
      parameters:
      - {in: query, name: project, type: string}
      - {in: query, name: target, type: string}
      - in: body
        name: instance
        schema: {$ref: '#/definitions/InstancesPost'}
      responses:
        default: {description: ''}
    put:
      consumes: [application/json]
      parameters:
      - {in: query, name: project, type: string}
      - in: body
        name: state
        schema: {$ref: '#/definitions/InstancesPut'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}:
    delete:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    patch:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: instance
        schema: {$ref: '#/definitions/InstancePut'}
      responses:
        default: {description: ''}
    post:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: migration
        schema: {$ref: '#/definitions/InstancePost'}
      responses:
        default: {description: ''}
    put:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: instance
        schema: {$ref: '#/definitions/InstancePut'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/access:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/backups:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    post:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: backup
        schema: {$ref: '#/definitions/InstanceBackupsPost'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/backups/{backup}:
    delete:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: backup, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: backup, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    post:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: backup, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: backup
        schema: {$ref: '#/definitions/InstanceBackupPost'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/backups/{backup}/export:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: backup, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/console:
    delete:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - default: log
        enum: [log, vga]
        in: query
        name: type
        type: string
      responses:
        default: {description: ''}
    post:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: console
        schema: {$ref: '#/definitions/InstanceConsolePost'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/debug/memory:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - {in: query, name: format, type: string}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/exec:
    post:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: exec
        schema: {$ref: '#/definitions/InstanceExecPost'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/files:
    delete:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: path, type: string}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: path, type: string}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    head:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: path, type: string}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    post:
      consumes: [application/octet-stream]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: path, type: string}
      - {in: query, name: project, type: string}
      - in: body
        name: raw_file
        schema: {type: string, format: binary}
      - {in: header, name: X-Incus-uid, type: integer}
      - {in: header, name: X-Incus-gid, type: integer}
      - {in: header, name: X-Incus-mode, type: integer}
      - {in: header, name: X-Incus-type, type: string}
      - {in: header, name: X-Incus-write, type: string}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/logs:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/logs/{filename}:
    delete:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: filename, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: filename, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/logs/exec-output:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/logs/exec-output/{filename}:
    delete:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: filename, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: filename, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/metadata:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    patch:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: metadata
        required: true
        schema: {$ref: '#/definitions/ImageMetadata'}
      responses:
        default: {description: ''}
    put:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: metadata
        required: true
        schema: {$ref: '#/definitions/ImageMetadata'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/metadata/templates:
    delete:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: path, type: string}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - {in: query, name: path, type: string}
      responses:
        default: {description: ''}
    post:
      consumes: [application/octet-stream]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: path, type: string}
      - {in: query, name: project, type: string}
      - in: body
        name: raw_file
        schema: {type: string, format: binary}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/rebuild:
    post:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: instance
        required: true
        schema: {$ref: '#/definitions/InstanceRebuildPost'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/sftp:
    get:
      responses:
        default: {description: ''}
      parameters:
      - {in: path, name: name, type: string, required: true}
  /1.0/instances/{name}/snapshots:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    post:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: snapshot
        schema: {$ref: '#/definitions/InstanceSnapshotsPost'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/snapshots/{snapshot}:
    delete:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: snapshot, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: snapshot, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    patch:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: snapshot, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: snapshot
        schema: {$ref: '#/definitions/InstanceSnapshotPut'}
      responses:
        default: {description: ''}
    post:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: snapshot, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: snapshot
        schema: {$ref: '#/definitions/InstanceSnapshotPost'}
      responses:
        default: {description: ''}
    put:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: path, name: snapshot, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: snapshot
        schema: {$ref: '#/definitions/InstanceSnapshotPut'}
      responses:
        default: {description: ''}
  /1.0/instances/{name}/state:
    get:
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      responses:
        default: {description: ''}
    put:
      consumes: [application/json]
      parameters:
      - {in: path, name: name, type: string, required: true}
      - {in: query, name: project, type: string}
      - in: body
        name: state
        schema: {$ref: '#/definitions/InstanceStatePut'}
      responses:
        default: {description: ''}
definitions:
  ImageMetadata:
    properties:
      architecture: {type: string}
      creation_date: {format: int64, type: integer}
      expiry_date: {format: int64, type: integer}
      properties:
        additionalProperties: {type: string}
        type: object
      templates:
        additionalProperties: {$ref: '#/definitions/ImageMetadataTemplate'}
        type: object
    type: object
  ImageMetadataTemplate:
    properties:
      create_only: {type: boolean}
      gid: {type: string}
      mode: {type: string}
      properties:
        additionalProperties: {type: string}
        type: object
      template: {type: string}
      uid: {type: string}
      when:
        items: {type: string}
        type: array
    type: object
  InstanceBackupPost:
    properties:
      name: {type: string}
    type: object
  InstanceBackupsPost:
    properties:
      compression_algorithm: {type: string}
      expires_at: {format: date-time, type: string}
      instance_only: {type: boolean}
      name: {type: string}
      optimized_storage: {type: boolean}
    type: object
  InstanceConsolePost:
    properties:
      force: {type: boolean}
      height: {format: int64, type: integer}
      type: {type: string}
      width: {format: int64, type: integer}
    type: object
  InstanceExecPost:
    properties:
      command:
        items: {type: string}
        type: array
      cwd: {type: string}
      environment:
        additionalProperties: {type: string}
        type: object
      group: {format: uint32, type: integer}
      height: {format: int64, type: integer}
      interactive: {type: boolean}
      record-output: {type: boolean}
      user: {format: uint32, type: integer}
      wait-for-websocket: {type: boolean}
      width: {format: int64, type: integer}
    type: object
  InstancePost:
    properties:
      Config:
        additionalProperties: {type: string}
        type: object
      Devices:
        additionalProperties:
          additionalProperties: {type: string}
          type: object
        type: object
      Profiles:
        items: {type: string}
        type: array
      allow_inconsistent: {type: boolean}
      instance_only: {type: boolean}
      live: {type: boolean}
      migration: {type: boolean}
      name: {type: string}
      pool: {type: string}
      project: {type: string}
      target: {$ref: '#/definitions/InstancePostTarget'}
    type: object
  InstancePostTarget:
    properties:
      certificate: {type: string}
      operation: {type: string}
      secrets:
        additionalProperties: {type: string}
        type: object
    type: object
  InstancePut:
    properties:
      architecture: {type: string}
      config:
        additionalProperties: {type: string}
        type: object
      description: {type: string}
      devices:
        additionalProperties:
          additionalProperties: {type: string}
          type: object
        type: object
      ephemeral: {type: boolean}
      profiles:
        items: {type: string}
        type: array
      restore: {type: string}
      stateful: {type: boolean}
    type: object
  InstanceRebuildPost:
    properties:
      source: {$ref: '#/definitions/InstanceSource'}
    type: object
  InstanceSnapshotPost:
    properties:
      live: {type: boolean}
      migration: {type: boolean}
      name: {type: string}
      target: {$ref: '#/definitions/InstancePostTarget'}
    type: object
  InstanceSnapshotPut:
    properties:
      expires_at: {format: date-time, type: string}
    type: object
  InstanceSnapshotsPost:
    properties:
      expires_at: {format: date-time, type: string}
      name: {type: string}
      stateful: {type: boolean}
    type: object
  InstanceSource:
    properties:
      alias: {type: string}
      allow_inconsistent: {type: boolean}
      base-image: {type: string}
      certificate: {type: string}
      fingerprint: {type: string}
      instance_only: {type: boolean}
      live: {type: boolean}
      mode: {type: string}
      operation: {type: string}
      project: {type: string}
      properties:
        additionalProperties: {type: string}
        type: object
      protocol: {type: string}
      refresh: {type: boolean}
      refresh_exclude_older: {type: boolean}
      secret: {type: string}
      secrets:
        additionalProperties: {type: string}
        type: object
      server: {type: string}
      source: {type: string}
      type: {type: string}
    type: object
  InstanceStatePut:
    properties:
      action: {type: string}
      force: {type: boolean}
      stateful: {type: boolean}
      timeout: {format: int64, type: integer}
    type: object
  InstanceType: {type: string}
  InstancesPost:
    properties:
      architecture: {type: string}
      config:
        additionalProperties: {type: string}
        type: object
      description: {type: string}
      devices:
        additionalProperties:
          additionalProperties: {type: string}
          type: object
        type: object
      ephemeral: {type: boolean}
      instance_type: {type: string}
      name: {type: string}
      profiles:
        items: {type: string}
        type: array
      restore: {type: string}
      source: {$ref: '#/definitions/InstanceSource'}
      start: {type: boolean}
      stateful: {type: boolean}
      type: {$ref: '#/definitions/InstanceType'}
    type: object
  InstancesPut:
    properties:
      state: {$ref: '#/definitions/InstanceStatePut'}
    type: object
