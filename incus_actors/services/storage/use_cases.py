"""Everything about storage volumes that the gateways reach as `services.volumes`.

Owns the bundle and its construction; called by the composition root. Must never hold logic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec import Struct

from incus_actors import lazy
from incus_actors.actors.host import Host
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.identity import Identity
from incus_actors.services.storage.backup_store import BackupStore
from incus_actors.services.storage.schedule import Kept, VolumeSchedule
from incus_actors.services.storage.streams import VolumeFetcher, VolumeSender
from incus_actors.services.storage.volume_tools import VolumeTools

with lazy.imports():
    from incus_actors.services.storage.backups import VolumeBackupService
    from incus_actors.services.storage.copies import VolumeCopyService
    from incus_actors.services.storage.migration import VolumeMigrator
    from incus_actors.services.storage.refresh import VolumeFiles, VolumeRefreshService
    from incus_actors.services.storage.requests import VolumeRequests
    from incus_actors.services.storage.snapshots import VolumeSnapshotService
    from incus_actors.services.storage.volume_migrations import VolumeMigrationService
    from incus_actors.services.storage.volumes import VolumeService


class VolumeUseCases(Struct, frozen=True):
    """`tools`: what they share; `life`: create, list, show, change, delete; `snapshots`, `copies`, `refreshes`, `migrations` and `backups` of custom volumes; `sender`
    and `files`: their bytes; `schedule` is started and stopped by the daemon."""

    life: VolumeService
    snapshots: VolumeSnapshotService
    copies: VolumeCopyService
    refreshes: VolumeRefreshService
    migrations: VolumeMigrationService
    backups: VolumeBackupService
    sender: VolumeSender
    files: VolumeFiles
    schedule: VolumeSchedule
    tools: VolumeTools

    @property
    def requests(self) -> VolumeRequests:
        """What requests on volumes mean."""
        return VolumeRequests(self)


def build(
    host: Host,
    system: ActorSystem,
    identity: Identity,
    fetch: VolumeFetcher,
    algorithm: Callable[[], str],
    *others: Callable[[], Iterable[Kept]],
) -> VolumeUseCases:
    """Return the services of volumes of one daemon; `fetch` opens those of other members, `algorithm` is the server's
    `backups.compression_algorithm`; `others` have snapshots by schedule, too."""
    tools = VolumeTools(host, system, identity)
    life, sender, snapshots = (
        lazy.built(VolumeService, tools),
        lazy.built(VolumeSender, tools),
        lazy.built(VolumeSnapshotService, tools),
    )
    store = BackupStore(host, tools.plans, algorithm)
    backups = lazy.built(VolumeBackupService, tools, life, store)
    schedule = VolumeSchedule(tools, snapshots, store)
    schedule.others.extend(others)
    files = lazy.built(VolumeFiles, host, fetch)
    refreshes = lazy.built(VolumeRefreshService, tools, snapshots, files)
    return VolumeUseCases(
        life=life,
        snapshots=snapshots,
        backups=backups,
        schedule=schedule,
        copies=lazy.built(VolumeCopyService, tools, life, refreshes, sender, fetch),
        refreshes=refreshes,
        migrations=lazy.built(
            VolumeMigrationService, tools, life, refreshes, lazy.built(VolumeMigrator, host, system, sender)
        ),
        sender=sender,
        files=files,
        tools=tools,
    )
