"""What owners are told of the copies that a member has for them."""

from __future__ import annotations

import os
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest
from instance_kit import machines

from incus_actors.actors.copies.holder import CopyHolder
from incus_actors.actors.copies.messages import ANOTHER, NOT_OURS, Follow, Have, Wanted
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.storage.specs import PoolSpec, Usage, VolumeSpec
from incus_actors.errors import MemberError, MemberUnreachableError
from incus_actors.model.instances import InstanceSource
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import leases
from incus_actors.state.queries.instances import InstanceLocation
from incus_actors.state.queries.leases import CopyRow


async def test_what_can_not_be_put_aside_costs_only_its_own_instance(monkeypatch: Any) -> None:
    """A full disk, or a row that can't be read: the other instances' copies go on. Nothing comes either of one that had another name here: only
    its old generations tell whose volume that is."""
    nothing = cast(Any, None)
    holder = CopyHolder(nothing, nothing, nothing)
    monkeypatch.setattr(holder, "_left_behind", lambda _pool: {"9-ab": ("default", "old")}, raising=False)
    row = SimpleNamespace(owner=1, epoch=3, given=False)

    async def there(_pool: object) -> list[str]:
        return []

    async def left_over(instance_id: int) -> str:
        if instance_id == 7:
            raise DriverError("No space left on device")
        return ""

    monkeypatch.setattr(holder, "_pool", lambda _name: (None, SimpleNamespace(there=there)))
    monkeypatch.setattr(holder, "_ours", lambda: dict.fromkeys((7, 8, 9), cast(CopyRow, row)))
    monkeypatch.setattr(holder, "_record", lambda _id: None)
    monkeypatch.setattr(holder, "_left_over", left_over)
    answer = await holder.have(1, Have("local", [(7, 3), (8, 3), (9, 3)]))
    assert ["No space left" in answer[0][0], answer[1], "not put aside yet" in answer[2][0]] == [True, [""], True]


async def test_what_can_not_be_tidied_up_keeps_nobody_elses(monkeypatch: Any) -> None:
    nothing = cast(Any, None)
    pool = SimpleNamespace(name="local", id=1)
    database = SimpleNamespace(snapshot=nullcontext)
    host = SimpleNamespace(member_id=lambda: 2, database=lambda: database, pool=lambda _name: pool)
    holder = CopyHolder(cast(Any, host), nothing, nothing)
    rows = [SimpleNamespace(instance_id=number, member_id=2, owner=1) for number in (7, 8)]
    looked: list[int] = []

    async def there(_pool: object) -> list[str]:
        return ["9-x@1", "10-x@1"]

    async def left_over(instance_id: int) -> str:
        looked.append(instance_id)
        if instance_id == 7:
            raise MemberError("its project is full")
        return ""

    async def forget(_pool: object, _generations: object, _key: str, instance_id: int) -> None:
        await left_over(instance_id - 2)

    monkeypatch.setattr(leases, "copies", lambda _snapshot: rows)
    monkeypatch.setattr(leases, "left_behind", lambda *_where: {})
    monkeypatch.setattr(holder, "_left_over", left_over)
    monkeypatch.setattr(holder, "_forget", forget)
    assert not await holder._sweep(cast(Any, pool), cast(Any, SimpleNamespace(there=there)))
    assert sorted(looked) == [7, 7, 8, 8]


@pytest.mark.parametrize(
    ("whose", "row", "named", "done"),
    [
        ("7-ab", None, None, "removed"),
        ("7-ab", None, 1, "removed"),  # another instance has the name, elsewhere
        ("7-ab", "c2", None, "aside"),  # it has another name
        ("7-ab", "c1 in other", 1, "aside"),  # or another pool
        ("7-ab", "c1", 1, ""),  # it has this one again: that is seen to with its copies
        ("7-ab", None, 2, ""),  # somebody has made use of the files
        ("8-cd", None, None, ""),  # it was never this instance's
    ],
)
async def test_what_was_deleted_meanwhile_goes_if_it_is_that(
    monkeypatch: Any, whose: str, row: str | None, named: int | None, done: str
) -> None:
    did: list[str] = []

    async def do(what: str) -> None:
        did.append(what)

    host = SimpleNamespace(
        member_id=lambda: 2,
        database=lambda: None,
        pool=lambda _name: SimpleNamespace(id=1),
        storage={"btrfs": SimpleNamespace(has_volume=lambda _volume: True)},
        leases=SimpleNamespace(holds=lambda _id: False),
        spec_of_gone=lambda *_which: None,
        volume_of=lambda its: VolumeSpec(PoolSpec(its.name.partition(" in ")[2] or "local", "btrfs"), its.name[:2]),
        driver=SimpleNamespace(status=lambda _spec: RunStatus.STOPPED),
        forget_moved=lambda *_which: do("forgotten"),
        commit=lambda _transaction: do("said"),
    )
    losers = SimpleNamespace(remove=lambda _volume: do("removed"), see_to_strays=lambda *_of: do("strays"))
    holder = CopyHolder(cast(Any, host), cast(Any, losers), cast(Any, None))
    monkeypatch.setattr(holder, "_record", lambda _id: row and SimpleNamespace(name=row))
    monkeypatch.setattr(holder, "_is_of", lambda _key, _id: row is not None)
    monkeypatch.setattr(holder, "_put_aside", lambda _record, _volume: do("aside"))
    there = None if named is None else InstanceLocation(9, named)
    monkeypatch.setattr(queries, "location_of", lambda _db, _project, _name: there)

    async def says(_volume: object) -> list[str]:
        return [whose]

    volume = VolumeSpec(PoolSpec("local", "btrfs"), "c1")
    await holder._see_to(cast(Any, SimpleNamespace(whose=says)), "7-ab", volume)
    assert did == {"removed": ["strays", "removed", "forgotten"], "aside": ["aside"], "": []}[done] + ["said"]


async def test_an_owner_that_dies_while_it_sends_is_worth_one_line(monkeypatch: Any, caplog: Any) -> None:
    nothing = cast(Any, None)
    holder = CopyHolder(nothing, nothing, nothing)

    async def broken(_sender: int, _message: Follow) -> list[str]:
        raise MemberUnreachableError("Server isn't ready yet")

    monkeypatch.setattr(holder, "_follow", broken)
    with pytest.raises(MemberUnreachableError, match="isn't ready"):
        await holder.follow(1, Follow("x", "local", []))
    assert [(record.levelname, record.exc_info) for record in caplog.records] == [("WARNING", None)]


def holding(monkeypatch: Any, *, used_bytes: int = 0, given: bool = False) -> CopyHolder:
    """Return a member that is to have a copy of instance 7, which member 1 owns in epoch 3. Whoever gets as far as sending fails the test."""

    async def pool_usage(_pool: object) -> Usage:
        return Usage(used_bytes=used_bytes, total_bytes=100 << 30)

    def fetch(*_: object) -> None:
        raise AssertionError("it is taken in")

    host = SimpleNamespace(storage={"btrfs": SimpleNamespace(pool_usage=pool_usage)}, location=lambda: "m2")
    holder = CopyHolder(cast(Any, host), cast(Any, None), cast(Any, fetch))
    monkeypatch.setattr(holder, "_pool", lambda name: (PoolSpec(name, "btrfs"), None))
    monkeypatch.setattr(holder, "_ours", lambda: {7: SimpleNamespace(owner=1, epoch=3, given=given)})
    return holder


def follow(instance_id: int, epoch: int) -> Follow:
    return Follow("x", "local", [Wanted(instance_id, epoch, "7-a@3.2-x", "7-a@3.1-x", [])])


async def test_generations_are_taken_from_the_owner_of_this_epoch_only(monkeypatch: Any) -> None:
    """R1: an old owner that is back goes on sending."""
    holder = holding(monkeypatch)
    assert await holder._follow(1, follow(7, 2)) == [ANOTHER]
    assert await holder._follow(3, follow(7, 3)) == [ANOTHER]
    assert await holder._follow(1, follow(8, 3)) == [NOT_OURS]
    assert await holding(monkeypatch, given=True)._follow(1, follow(7, 3)) == [ANOTHER]


async def test_a_full_disk_takes_no_copies_until_there_is_room(monkeypatch: Any) -> None:
    full = await holding(monkeypatch, used_bytes=99 << 30)._follow(1, follow(7, 3))
    assert full == ['the disk of storage pool "local" on m2 is full']
    with pytest.raises(AssertionError, match="it is taken in"):
        await holding(monkeypatch, used_bytes=50 << 30)._follow(1, follow(7, 3))


@pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")
async def test_what_another_instance_has_left_under_its_name_is_not_taken_for_its_own(
    tmp_path: Any, monkeypatch: Any
) -> None:
    async with machines(tmp_path) as (one,):
        await one.create("c1", source=InstanceSource(type="none"))
        record, volume = one.host.record(1), one.host.volume_of(one.host.record(1))
        holder = CopyHolder(one.host, cast(Any, None), cast(Any, None))
        monkeypatch.setattr(one.host, "member_id", lambda: 2)
        monkeypatch.setattr(one.host, "volume_of", lambda _record: volume)
        monkeypatch.setattr(one.host, "generations", lambda _pool: object())
        monkeypatch.setattr(holder, "_record", lambda _id: record)
        monkeypatch.setattr(holder, "_left_behind", lambda _pool: {"9-ab": ("default", "c1")})
        assert "another instance" in await holder._left_over(1)
        monkeypatch.undo()
