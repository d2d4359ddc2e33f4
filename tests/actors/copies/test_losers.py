"""What a server had written before it died is kept, whatever else there is."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any, cast

import pytest
from instance_kit import machines
from state_kit import NOW, ScratchState, miscounted

from incus_actors.actors.copies.losers import Losers
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.model.instances import InstanceSource
from incus_actors.model.transaction import Statement, Transaction
from incus_actors.model.volumes import VolumesPost


async def test_it_is_kept_for_a_project_that_may_have_nothing_more(tmp_path: Any) -> None:
    state = ScratchState(tmp_path)
    state.sql("INSERT INTO projects (id, name) VALUES (2, 'p')")
    for key, value in (("restricted", "true"), ("features.storage.volumes", "true"), ("user.actors.database", "1B")):
        state.sql("INSERT INTO projects_config (project_id, key, value) VALUES (2, ?, ?)", key, value)
    state.sql("INSERT INTO storage_pools (id, name, driver) VALUES (1, 'local', 'dir')")
    state.sql("INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (1, 1, 1)")
    asked: list[object] = []

    async def commit(transaction: Transaction) -> None:
        outcome = state.run(transaction)
        assert outcome.applied, outcome

    async def ask(message: object, *, deadline_s: float) -> None:
        assert host.leaving_volumes == {1}, "its row could be deleted before the files have come"
        asked.append(message)

    async def snapshots(_volume: object) -> list[str]:
        return []

    host = SimpleNamespace(
        database=lambda: state.database,
        member_id=lambda: 1,
        location=lambda: "m1",
        pool=lambda _name: SimpleNamespace(id=1),
        clock_ns=lambda: 1_800_000_000 * 10**9,
        now=lambda: NOW,
        commit=commit,
        leaving_volumes=set(),
        storage={"dir": SimpleNamespace(snapshots=snapshots)},
    )
    losers = Losers(cast(Any, host), cast(Any, SimpleNamespace(ref=lambda _path: SimpleNamespace(ask=ask))))
    record = SimpleNamespace(id=1, project="p", project_id=2, name="c1", location="m2", created_at=NOW)
    await losers.keep(cast(Any, record), VolumeSpec(PoolSpec("local"), "c1", "p"), None)
    assert state.database.scalar("SELECT name FROM storage_volumes").startswith("c1.lost-")
    assert (len(asked), host.leaving_volumes) == (1, set())
    assert miscounted(state.database) == []
    more = Transaction((Statement("INSERT INTO profiles (name, project_id) VALUES ('q', 2)"),))
    assert state.run(more).error.startswith("Reached maximum aggregate value")
    state.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")
@pytest.mark.parametrize("is_gone", [False, True])
async def test_attached_volumes_that_have_lost_their_names_do_not_stay_without_a_row(
    tmp_path: Any, is_gone: bool
) -> None:
    async def whose(volume: VolumeSpec) -> set[str]:
        return set() if volume.name == "nobodys" else {"1-ab"}

    async with machines(tmp_path) as (one,):
        await one.create("c1", source=InstanceSource(type="none"))
        await one.volumes.life.create("local", "default", VolumesPost(name="has_row"))
        record, place = one.host.record(1), one.volume("c1").parent.with_name("custom")
        for name in ("nobodys", "old_name"):
            (place / f"default_{name}").mkdir()
        await Losers(one.host, one.server.actors).see_to_strays(
            cast(Any, SimpleNamespace(whose=whose)),
            one.host.volume_of(record).pool,
            "1-ab",
            None if is_gone else record,
        )
        left = sorted(path.name.removeprefix("default_").partition("-")[0] for path in place.iterdir())
        assert left == ["has_row", "nobodys", *([] if is_gone else ["old_name.lost"])]
