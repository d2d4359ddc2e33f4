"""Everything about instances that the gateways reach as `services.instances`.

Owns the bundle and its construction; called by the composition root. Must never hold logic.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from msgspec import Struct

from incus_actors import lazy
from incus_actors.actors.host import Host
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.identity import Identity
from incus_actors.services.instances.helpers import InstanceHelpers
from incus_actors.services.instances.instances import InstanceService, Members
from incus_actors.services.instances.placement import InstancePlacer
from incus_actors.services.instances.snapshots import InstanceSnapshotService
from incus_actors.services.storage.backup_store import BackupStore
from incus_actors.services.storage.streams import VolumeFetcher, VolumeSender
from incus_actors.services.storage.volume_tools import VolumeTools
from incus_actors.state.reader import Reader

with lazy.imports():
    from incus_actors.drivers.images.sources import RemoteImages
    from incus_actors.drivers.images.web import Web
    from incus_actors.services.images.images import ImageService
    from incus_actors.services.images.publish import PublishService
    from incus_actors.services.images.remotes import RemoteImageService
    from incus_actors.services.instances.access import AccessService
    from incus_actors.services.instances.backups.backups import InstanceBackupService
    from incus_actors.services.instances.backups.imports import InstanceImportService
    from incus_actors.services.instances.copies import InstanceCopyService, Streams
    from incus_actors.services.instances.create import InstanceCreator
    from incus_actors.services.instances.exec import ExecService
    from incus_actors.services.instances.metadata import MetadataService
    from incus_actors.services.instances.migrations import InstanceMigrationService
    from incus_actors.services.instances.moves import InstanceMoveService
    from incus_actors.services.instances.rebuild import RebuildService
    from incus_actors.services.instances.refresh import InstanceRefreshService
    from incus_actors.services.instances.requests import InstanceRequests
    from incus_actors.services.instances.together import TogetherService
    from incus_actors.services.storage.migration import VolumeMigrator
    from incus_actors.services.storage.refresh import VolumeFiles


class InstanceUseCases(Struct, frozen=True):
    """`life`: list, show, state, update, rename, delete; `placer`: where new ones go; `creator`: makes them; `commands`: exec;
    `access`: files, console, logs; `metadata`: what the image said of itself, and its templates; `rebuilder`: another image;
    `snapshots`, `copies`, `refreshes`, `moves`; `migrations`: to and from other servers; `backups` and `imports`: to files and back; `together`: several changes at once."""

    life: InstanceService
    placer: InstancePlacer
    creator: InstanceCreator
    commands: ExecService
    access: AccessService
    metadata: MetadataService
    rebuilder: RebuildService
    snapshots: InstanceSnapshotService
    copies: InstanceCopyService
    refreshes: InstanceRefreshService
    backups: InstanceBackupService
    imports: InstanceImportService
    moves: InstanceMoveService
    migrations: InstanceMigrationService
    together: TogetherService

    @property
    def requests(self) -> InstanceRequests:
        """What each request on instances means."""
        return InstanceRequests(self)


def build(
    host: Host,
    system: ActorSystem,
    members: Members,
    *,
    identity: Identity,
    kept: Reader,
    fetch: VolumeFetcher,
    remotes: RemoteImages | None = None,
    rng: random.Random | None = None,
    algorithm: Callable[[], str] = lambda: "gzip",
) -> tuple[InstanceUseCases, ImageService]:
    """Return the services of instances and images of one daemon; `kept` remembers answers between two changes, `fetch` opens volumes of
    other members, `algorithm` is the server's `backups.compression_algorithm`."""
    pulls = lazy.built(RemoteImageService, host, system, remotes or RemoteImages(Web()))
    images = lazy.built(_images, host, system, members, pulls)
    life = lazy.built(InstanceService, host, system, members, kept)
    placer = InstancePlacer(host, system, members, clustered=lambda: identity.clustered)
    creator = lazy.built(
        InstanceCreator, host, system, images, pulls, placer, rng=rng if rng is not None else random.SystemRandom()
    )
    helpers = lazy.built(InstanceHelpers, host)
    access, metadata = lazy.built(AccessService, host, life, helpers), lazy.built(MetadataService, host, life)
    rebuilder = lazy.built(RebuildService, host, system, life, images, pulls)
    snapshots = lazy.built(InstanceSnapshotService, host, system, life)
    host.on_started = lambda record: snapshots.started(record)  # noqa: PLW0108 - would build it now
    sender = lazy.built(VolumeSender, lazy.built(VolumeTools, host, system, identity))
    store = lazy.built(BackupStore, host, Plans(host, system), algorithm)
    refreshes = lazy.built(InstanceRefreshService, host, system, snapshots, lazy.built(VolumeFiles, host, fetch))
    backups = lazy.built(InstanceBackupService, host, system, life, snapshots, store)
    migrator = lazy.built(VolumeMigrator, host, system, sender)
    found = InstanceUseCases(
        life=life,
        placer=placer,
        creator=creator,
        commands=lazy.built(ExecService, host, life, helpers, access),
        access=access,
        metadata=metadata,
        rebuilder=rebuilder,
        snapshots=snapshots,
        copies=lazy.built(InstanceCopyService, host, system, creator, lazy.built(Streams, sender, fetch)),
        refreshes=refreshes,
        migrations=lazy.built(
            InstanceMigrationService, host, system, life, snapshots, backups, creator, refreshes, migrator
        ),
        moves=lazy.built(InstanceMoveService, host, system, life, placer),
        backups=backups,
        imports=lazy.built(InstanceImportService, host, system, creator, placer, store),
        together=lazy.built(TogetherService, host, system, life),
    )
    return found, images


def _images(host: Host, system: ActorSystem, members: Members, pulls: RemoteImageService) -> ImageService:
    images = ImageService(host, system, members)
    images.remotes = pulls
    images.publisher = lazy.built(PublishService, host, system, images)
    return images
