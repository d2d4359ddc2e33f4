"""When the owner of instances looks at their volumes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from incus_actors.actors.copies.kept import Kept, Sending
from incus_actors.actors.copies.sender import CopySender
from incus_actors.domain.generations import Chain
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.generations import Captured, Subject
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec


async def test_what_could_not_be_kept_is_tried_again_at_once_however_seldom_copies_follow() -> None:
    answers = [{"c1": "No space left on device"}, {}]
    asked: list[Sequence[Subject]] = []

    async def capture(_pool: PoolSpec, subjects: Sequence[Subject]) -> Captured:
        asked.append(subjects)
        problems = answers.pop(0)
        return Captured((), {one.new: problems[one.volume.name] for one in subjects if problems})

    driver = SimpleNamespace(generations=SimpleNamespace(capture=capture))
    host: Any = SimpleNamespace(id=1, generations=lambda _pool: driver.generations)
    sender, chain = CopySender(host, host), Chain("1-a", 0, "x", {"1-a@0.1-x"})
    chain.assign({2: ("seeding", "")})
    sender._kept = {1: Kept(host, VolumeSpec(PoolSpec("local", "btrfs"), "c1"), chain, aim_ms=3_600_000)}
    for _ in range(4):
        await sender._capture_due()
    assert len(asked) == 2, "the second time it had not changed"


async def test_what_can_not_go_yet_is_asked_to_go_again() -> None:
    """A generation that was still being sent stayed for ever, with all that its volume had held."""
    old, new, asked = "1-a@0.1-x", "1-a@0.2-x", list[list[str]]()

    async def capture(_pool: PoolSpec, _subjects: Sequence[Subject]) -> Captured:
        return Captured((), {})

    async def drop(_pool: PoolSpec, names: list[str]) -> list[str]:
        asked.append(names)
        return names if len(asked) == 1 else []

    generations = SimpleNamespace(capture=capture, drop=drop)
    host: Any = SimpleNamespace(id=1, generations=lambda _pool: generations)
    sender, chain = CopySender(host, host), Chain("1-a", 0, "x", {old, new})
    chain.assign({2: ("current", "")})
    chain.told(2, [new])
    for _ in range(3):
        await sender.capture([Kept(host, VolumeSpec(PoolSpec("local", "btrfs"), "c1"), chain)])
    assert asked == [[old], [old]]


def with_copies(*numbers: int) -> CopySender:
    """Return who is about to send each of these instances to member 2 by itself."""
    host: Any = SimpleNamespace(id=1)
    sender = CopySender(host, host)
    for number in numbers:
        chain = Chain(f"{number}-a", 0, "x", {f"{number}-a@0.1-x"}, apart=True)
        chain.assign({2: ("seeding", "")})
        chain.told(2, [])
        record: Any = SimpleNamespace(id=number, name=f"c{number}")
        sender._kept[number] = Kept(record, VolumeSpec(PoolSpec("local"), f"c{number}"), chain)
    return sender


async def test_who_changes_much_all_the_time_keeps_nobody_from_being_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two go alone at a time: a tenant with two instances that are written to without a pause was always first."""
    sender, sent = with_copies(1, 2, 3), list[str]()

    async def send(_member: int, together: Any, **_how: bool) -> None:
        sent.extend(kept.record.name for kept, _ in together)

    monkeypatch.setattr(sender, "send", send)
    for _ in range(2):
        await sender._serve(2)
        while sender._lanes:
            await asyncio.sleep(0)
    assert sent[:2] == ["c1", "c2"]
    assert "c3" in sent[2:]


@pytest.mark.parametrize("where", ["owner", "member", "slow"])
async def test_whose_difference_breaks_a_stream_goes_alone(monkeypatch: pytest.MonkeyPatch, where: str) -> None:
    """btrfs sends no path of more than 4,096 bytes: with one, a tenant ended the protection of all instances of his member."""
    sender, streams = with_copies(1, 2), list[list[str]]()

    async def difference(_pool: PoolSpec, name: str, *_: Any) -> AsyncGenerator[bytes, None]:
        yield b""
        if where == "owner" and name.startswith("1-"):
            raise DriverError("File name too long")

    if where == "slow":
        monkeypatch.setattr("incus_actors.actors.copies.kept.SHARED_S", -1)
        sender._kept[1].stream_bytes_max = 1 << 20

    async def answered(_member: int, sending: Sending, wanted: list[Any]) -> list[str]:
        streams.append([part.name[0] for part in wanted])
        async for _ in sending.stream(()):
            pass
        return ["failed" if "1" in streams[-1] and where != "slow" else ""] * len(wanted)

    monkeypatch.setattr(sender, "_answered", answered)
    monkeypatch.setattr(sender._host, "generations", lambda _: SimpleNamespace(difference=difference), raising=False)
    for number, kept in sender._kept.items():
        kept.chain = Chain(f"{number}-a", 0, "x", {f"{number}-a@0.1-x", f"{number}-a@0.2-x"})
        kept.chain.assign({2: ("current", "")})
    for _ in range(2):
        for number, kept in sender._kept.items():
            kept.chain.told(2, [f"{number}-a@0.1-x"])
            kept.chain.followers[2].due_ms = 0
        sender._begin((2, 0), sender._serve(2), "together")
        while sender._lanes:
            await asyncio.sleep(0)
    assert (streams[0], sorted(streams[1:])) == (["1", "2"], [["1"], ["2"]])
    assert [bool(kept.chain.followers[2].problem) for kept in sender._kept.values()] == [where != "slow", False]


async def test_a_copy_that_is_taken_away_while_another_pool_is_served_is_passed_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sender, asked = with_copies(1, 2), list[str]()
    sender._kept[2].volume = VolumeSpec(PoolSpec("other"), "c2")
    for kept in sender._kept.values():
        kept.chain.followers[2].ask = True

    async def ask(_member: int, unsure: Sequence[Kept]) -> bool:
        asked.extend(kept.record.name for kept in unsure)
        sender._kept[2].chain.assign({})
        return False

    monkeypatch.setattr(sender, "_ask", ask)
    await sender._serve(2)
    assert asked == ["c1"]


async def test_nobody_waits_for_who_has_nothing_to_say(monkeypatch: pytest.MonkeyPatch) -> None:
    """Root of an instance can hold a directory for ever, and so whoever looks through its files."""
    sender, sent, end = with_copies(1, 2, 3), list[str](), asyncio.Event()

    async def send(_member: int, together: Any, **_how: bool) -> None:
        for kept, parts in together:
            sent.append(kept.record.name)
            kept.chain.followers[2].sending = parts
        await end.wait()

    monkeypatch.setattr(sender, "send", send)
    for silent_ms, expected in ((120_000, ["c1", "c2"]), (0, ["c1", "c2", "c3"])):
        monkeypatch.setattr("incus_actors.actors.copies.sender.SILENT_MS", silent_ms)
        for _ in range(2):
            await sender._serve(2)
            await asyncio.sleep(0)
        assert sent == expected
    end.set()
    while sender._lanes:
        await asyncio.sleep(0)


def test_what_went_wrong_before_is_not_told_of_a_copy_that_comes() -> None:
    """A first copy takes a while, and all the time the status said that the other member, back for long, could not be reached."""
    sender = with_copies(1)
    kept = sender._kept[1]
    kept.chain.failed(2, "it can't be reached", 0)
    told = [sender.status().report()[0][3]]
    kept.chain.followers[2].sending, kept.bytes = kept.chain.pending(2), 1 << 20
    told.append(sender.status().report()[0][3])
    assert told == ["it can't be reached", ""]


async def test_what_nobody_wants_any_more_is_sent_no_further() -> None:
    """An instance was taken home while a third member got its first copy: that went on to its end, and kept the next copies waiting."""

    async def difference(*_what: object) -> AsyncGenerator[bytes, None]:
        while True:
            yield b"more"

    kept, generations = with_copies(1)._kept[1], SimpleNamespace(difference=difference)
    sending = Sending(PoolSpec("local"), cast(Any, generations), 2)
    sending.parts["1-a@0.1-x"] = "", kept

    async def read() -> None:
        async for _ in sending.stream(("dir",)):
            sending.over = kept.bytes > 0

    with pytest.raises(DriverError, match="not wanted"):
        await read()
    kept.stream_bytes_max, sending.over = 1000, False
    with pytest.raises(DriverError, match="many times what its disk may hold"):  # nor is a tenant's without end
        await anext(frame async for frame in sending.stream(("dir",)) if not frame)
