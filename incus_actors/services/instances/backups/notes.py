"""What stands beside the files of each instance about it: `incus admin recover` reads that when the database is lost.

Owns when it is written: whenever an instance begins to run, beside that. Must never keep an instance from running.
"""

from __future__ import annotations

import logging

import msgspec

from incus_actors.actors.host import Host
from incus_actors.drivers.images.metadata import write_plain
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import NOTES
from incus_actors.errors import ApiError
from incus_actors.services.instances.backups.backups import InstanceBackupService
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.tasks import spawn

_log = logging.getLogger(__name__)


class InstanceNotes:
    """One per daemon."""

    def __init__(self, host: Host, backups: InstanceBackupService) -> None:
        self._host = host
        self._backups = backups

    def started(self, record: InstanceRecord) -> None:
        """Write it down soon. Disks of virtual machines have no such place that we know how to read."""
        if record.type == "container":
            spawn(self._write_quietly(record), name=f"notes of instance {record.name}")

    async def _write_quietly(self, record: InstanceRecord) -> None:
        try:
            await self.write(record)
        except (ApiError, OSError) as error:  # it may be gone again, or full
            _log.info("nothing is written down beside instance %s: %s", record.name, error)

    async def write(self, record: InstanceRecord) -> None:
        """Write down how an instance of this member is configured, with its snapshots. Raises ApiError, OSError."""
        found = await self._backups.description(record, alone=False)
        path = self._host.volume_path(self._host.volume_of(record)) / NOTES
        await on_pool(write_plain, path, msgspec.json.encode(found))  # JSON is YAML
