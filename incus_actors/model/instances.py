"""Instances as the REST API shows and takes them (docs/rest-api.md 8).

Owns the shapes, with every field of Incus in Incus' order; used by services and rest. Must hold no behaviour.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import UNSET, UnsetType, field

Config = dict[str, str]
Devices = dict[str, dict[str, str]]

UserId = Annotated[int, msgspec.Meta(ge=0, lt=2**32 - 1)]  # to the kernel the last one means "stay who you are": root
Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]  #: no more is taken by Incus, nor goes to other members

ZERO_TIME = "0001-01-01T00:00:00Z"
NEVER_USED = "1970-01-01T00:00:00Z"  #: Incus shows this for an instance that was never started


class Instance(msgspec.Struct, kw_only=True):
    """One instance. `expanded_*` are left out when the member that has it can't be asked."""

    architecture: str = ""
    config: Config | None = None
    devices: Devices | None = None
    ephemeral: bool = False
    profiles: list[str] | None = None
    stateful: bool = False
    description: str = ""
    created_at: str = ZERO_TIME
    expanded_config: Config | UnsetType = UNSET
    expanded_devices: Devices | UnsetType = UNSET
    name: str = ""
    status: str = "Error"
    status_code: int = 112
    last_used_at: str = ZERO_TIME
    location: str = "none"
    type: str = "container"
    project: str = "default"


class InstanceMemory(msgspec.Struct, kw_only=True):
    """Bytes."""

    usage: int = 0
    usage_peak: int = 0
    total: int = 0
    swap_usage: int = 0
    swap_usage_peak: int = 0


class InstanceCpu(msgspec.Struct, kw_only=True):
    """Nanoseconds; usage -1 is unknown."""

    usage: int = 0
    allocated_time: int = 0


class InstanceState(msgspec.Struct, kw_only=True):
    """What is true now. Stopped: no network, pid 0."""

    status: str = "Stopped"
    status_code: int = 102
    disk: dict[str, dict[str, int]] = {}
    memory: InstanceMemory = field(default_factory=InstanceMemory)
    network: dict[str, Any] | None = None
    pid: int = 0
    processes: int = 0
    cpu: InstanceCpu = field(default_factory=InstanceCpu)
    started_at: str = ZERO_TIME
    os_info: dict[str, str] | None = None


class InstanceSnapshot(msgspec.Struct, kw_only=True):
    """One snapshot of an instance; size -1 is unknown."""

    expires_at: str = ZERO_TIME
    architecture: str = ""
    config: Config
    created_at: str
    devices: Devices
    ephemeral: bool = False
    expanded_config: Config
    expanded_devices: Devices
    last_used_at: str = ZERO_TIME
    name: str
    profiles: list[str]
    stateful: bool = False
    size: int = -1


class InstanceBackup(msgspec.Struct, kw_only=True):
    """One backup of an instance."""

    name: str
    created_at: str
    expires_at: str
    instance_only: bool = False
    optimized_storage: bool = False


class InstanceFull(Instance, kw_only=True):
    """Instance with everything (`?recursion=2` of the list, `?recursion=1` of one)."""

    backups: list[InstanceBackup] | None = None
    state: InstanceState | None = None
    snapshots: list[InstanceSnapshot] | None = None


# --- requests -----------------------------------------------------------------------------------------------


class InstanceTarget(msgspec.Struct, kw_only=True):
    """Another server that waits for an instance or a volume: an operation there, and the `secrets` of its websockets."""

    certificate: str = ""
    operation: str = ""
    secrets: dict[str, str] = {}


class InstanceSource(msgspec.Struct, kw_only=True):
    """Where a new instance comes from. `operation`, `secrets`: of another server that sends it."""

    type: str = ""
    alias: str = ""
    fingerprint: str = ""
    properties: dict[str, str] = {}
    server: str = ""
    protocol: str = ""
    mode: str = ""
    certificate: str = ""
    secret: str = ""
    source: str = ""
    instance_only: bool = False
    refresh: bool = False
    refresh_exclude_older: bool = False
    project: str = ""
    operation: str = ""
    secrets: dict[str, str] = {}
    asked: Int64 = 0  #: between members: who was asked for an image of another server, and so asks that server


class InstanceSnapshotsPost(msgspec.Struct, kw_only=True):
    """`POST …/snapshots`; without `expires_at` the instance's `snapshots.expiry` holds."""

    name: str = ""
    stateful: bool = False
    expires_at: str | None = None


class InstanceSnapshotPut(msgspec.Struct, kw_only=True):
    """`PUT` and `PATCH` of a snapshot."""

    expires_at: str | None = None


class InstanceSnapshotPost(msgspec.Struct, kw_only=True):
    """`POST …/snapshots/<s>`: rename, or (`migration`) send it somewhere."""

    name: str = ""
    migration: bool = False
    live: bool = False
    target: InstanceTarget | None = None


class InstanceBackupsPost(msgspec.Struct, kw_only=True):
    """`POST …/backups`; `container_only` is what LXD's oldest clients say."""

    name: str = ""
    expires_at: str | None = None
    instance_only: bool = False
    container_only: bool = False
    optimized_storage: bool = False
    compression_algorithm: str = ""


class InstancesPost(msgspec.Struct, kw_only=True):
    """`POST /1.0/instances`. `profiles` None means the default one, [] none."""

    name: str = ""
    architecture: str = ""
    config: Config = {}
    devices: Devices = {}
    ephemeral: bool = False
    profiles: list[str] | None = None
    stateful: bool = False
    description: str = ""
    source: InstanceSource = field(default_factory=InstanceSource)
    instance_type: str = ""
    type: str = ""
    start: bool = False


class InstancePut(msgspec.Struct, kw_only=True):
    """`PUT /1.0/instances/<n>`: the whole writable part, or `restore` and nothing else."""

    architecture: str = ""
    config: Config = {}
    devices: Devices = {}
    ephemeral: bool = False
    profiles: list[str] | None = None
    stateful: bool = False
    description: str = ""
    restore: str = ""


class InstancePatch(msgspec.Struct, kw_only=True):
    """`PATCH /1.0/instances/<n>`: what is absent stays; config and devices are merged key by key."""

    architecture: str | None = None
    config: Config | None = None
    devices: Devices | None = None
    ephemeral: bool | None = None
    profiles: list[str] | None = None
    stateful: bool | None = None
    description: str | None = None


class InstancePost(
    msgspec.Struct, kw_only=True, rename={"config": "Config", "devices": "Devices", "profiles": "Profiles"}
):
    """`POST /1.0/instances/<n>`: rename (`migration` false) or move; what changes with that is spelled like this."""

    name: str = ""
    migration: bool = False
    live: bool = False
    instance_only: bool = False
    target: InstanceTarget | None = None
    pool: str = ""
    project: str = ""
    config: Config | None = None
    devices: Devices | None = None
    profiles: list[str] | None = None
    #: The same as everything else in the API is spelled; Go reads both.
    plain_config: Config | None = msgspec.field(default=None, name="config")
    plain_devices: Devices | None = msgspec.field(default=None, name="devices")
    plain_profiles: list[str] | None = msgspec.field(default=None, name="profiles")

    def __post_init__(self) -> None:
        """Take either spelling."""
        self.config = self.config or self.plain_config
        self.devices = self.devices or self.plain_devices
        self.profiles = self.plain_profiles if self.profiles is None else self.profiles


class InstanceStatePut(msgspec.Struct, kw_only=True):
    """`PUT …/state`. `timeout` in seconds, -1 the default."""

    action: str = ""
    timeout: Int64 = -1
    force: bool = False
    stateful: bool = False


class InstancesPut(msgspec.Struct, kw_only=True):
    """`PUT /1.0/instances`: one state for all."""

    state: InstanceStatePut | None = None


class InstanceConsolePost(msgspec.Struct, kw_only=True):
    """`POST …/console`. Width and height in characters."""

    width: Int64 = 0
    height: Int64 = 0
    type: str = ""
    force: bool = False


class InstanceExecPost(
    msgspec.Struct, kw_only=True, rename={"wait_for_websocket": "wait-for-websocket", "record_output": "record-output"}
):
    """`POST …/exec`."""

    command: list[str] = []
    wait_for_websocket: bool = False
    interactive: bool = False
    environment: dict[str, str] = {}
    width: Int64 = 0
    height: Int64 = 0
    record_output: bool = False
    user: UserId = 0
    group: UserId = 0
    cwd: str = ""
