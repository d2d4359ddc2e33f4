"""What stands beside the files of each instance about it: `incus admin recover` reads that when the database is lost.

Owns when it is written: whenever an instance begins to run, beside that. Must never keep an instance from running.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from incus_actors.actors.host import Host
from incus_actors.drivers.images.metadata import BYTES_MAX, write_plain
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.drivers.storage.specs import NOTES
from incus_actors.errors import ApiError
from incus_actors.services.instances.backups.backups import InstanceBackupService
from incus_actors.services.storage.backup_index import json_parts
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
        """Write down how an instance of this member is configured, with as much of its snapshots as fits. Raises ApiError, OSError."""
        text = _readable(await self._backups.description(record, alone=False))
        text = text or _readable(await self._backups.description(record, alone=False, whole=False))
        text = text or b"".join(json_parts(await self._backups.description(record, alone=True)))
        path = self._host.volume_path(self._host.volume_of(record)) / NOTES
        await on_pool(write_plain, path, text)  # JSON is YAML


def _readable(found: Mapping[str, Any]) -> bytes:
    """Return a description; nothing for one that is longer than whoever recovers reads. Raises ApiError."""
    text = bytearray()
    for part in json_parts(found):
        text += part
        if len(text) > BYTES_MAX:
            return b""
    return bytes(text)
