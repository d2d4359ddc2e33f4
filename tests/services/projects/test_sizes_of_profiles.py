"""A root disk ends with the size that its profile says last (docs/attacks/2026-12-29-fourth.md)."""

from __future__ import annotations

import os
from unittest import mock

import pytest
from instance_kit import machines, until

from incus_actors.actors.host import Host
from incus_actors.domain.instance_config import DISK_SIZE
from incus_actors.model.instances import InstanceSnapshotsPost
from incus_actors.model.resources import ProfilePut
from incus_actors.state.queries import disk_sizes
from incus_actors.tasks import spawn

from .test_disk_limits import NOTHING, root
from .test_profile_followers import service

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


@pytest.mark.parametrize("moment", ["resize", "commit"])
async def test_a_profile_shrinks_while_the_disk_grows(tmp_path, monkeypatch, moment):
    """Who had made it large took the note of the second change away with that of the first: 2 GiB counted as 12 MiB."""
    async with machines(tmp_path) as (machine,):
        second, commit = [], Host.commit

        async def give(size: str) -> None:
            await service(machine).update("default", "default", ProfilePut(devices=root(size)))

        async def meanwhile(*_given) -> None:
            if not second:
                second.append(spawn(give("3MiB"), name="the second change"))
                await until(lambda: disk_sizes.left(machine.database, "default") == {"c1": "10MiB"})

        async def committing(host, transaction, **how):
            if any(DISK_SIZE in one.parameters for one in transaction.statements):
                await meanwhile()
            return await commit(host, transaction, **how)

        await give("5MiB")
        await machine.create(source=NOTHING)
        resize = mock.AsyncMock(side_effect=meanwhile if moment == "resize" else None)
        monkeypatch.setattr(machine.storage, "resize_volume", resize)
        monkeypatch.setattr(Host, "commit", committing)
        await give("10MiB")
        await second[0]
        assert [call.args[1] >> 20 for call in resize.call_args_list] == [10, 3]
        assert not disk_sizes.left(machine.database, "default")


async def test_a_disk_that_could_not_shrink_counts_as_what_a_restore_has_made_of_it(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.create(source=NOTHING, devices=root("2MiB"))
        await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
        await machine.execute("INSERT INTO instances_config (instance_id, key, value) VALUES (1, ?, '1GiB')", DISK_SIZE)
        await machine.instances.snapshots.restore("default", "c1", "s")
        assert not disk_sizes.left(machine.database, "default")
