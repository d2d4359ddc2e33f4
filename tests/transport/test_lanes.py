"""Where a member listens, kept over restarts."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import pytest
from lane_kit import DEADLINE_S, Ear, envelope, until
from msgspec.structs import replace

from incus_actors.consensus.core import messages as m
from incus_actors.consensus.core.types import Member, Role
from incus_actors.transport import lanes
from incus_actors.transport.address import AddressError, parse_address
from incus_actors.transport.control_lane import CONTROL_OPTIONS, ControlLane
from incus_actors.transport.frames import ActorFrame
from incus_actors.transport.lanes import PORTS, Lanes


class Deaf:
    def on_actor_frame(self, member: int, frame: ActorFrame) -> None: ...

    def on_link_up(self, member: int) -> None: ...

    def on_link_down(self, member: int, evidence: str) -> None: ...


class Daemon:
    """A member's lanes as a daemon runs them: the control lane on a thread and loop of its own."""

    def __init__(self, directory: Path) -> None:
        self.lanes = Lanes(directory)
        self.ear = Ear()
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)

    async def start(self) -> None:
        self.thread.start()
        self.control = self.lanes.lane_factory()
        await self.there(self.control.start(self.ear))
        self.bulk = self.lanes.bulk_lane()
        await self.bulk.start(Deaf())

    async def there(self, coro: object) -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coro, self.loop))  # type: ignore[arg-type]

    async def set_peers(self, members: list[Member], own: int) -> None:
        await self.control.on_own_loop(lambda: self.control.set_peers(members, own))
        self.bulk.set_peers(members, own)

    async def stop(self) -> None:
        await self.there(self.control.close())
        await self.bulk.close()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()


async def refused(host: str, port: int) -> None:
    """libzmq closes a listener in its own time."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                (await asyncio.open_connection(host, port))[1].close()
            except ConnectionRefusedError:
                return
            except ConnectionResetError:
                continue  # it was closed between our packets
            await asyncio.sleep(0.005)


async def test_open_close_and_remember(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path)
    await daemon.start()
    try:
        assert daemon.lanes.address == ""
        assert (daemon.control.bound_port, daemon.bulk.bound_port) == (0, 0)
        address = await daemon.lanes.open("127.0.0.1")
        assert await daemon.lanes.open("127.0.0.1") == address == daemon.lanes.address
        parts = parse_address(address)
        assert {parts.control_port, parts.bulk_port} <= set(PORTS)
        for port in (parts.control_port, parts.bulk_port):
            (await asyncio.open_connection("127.0.0.1", port))[1].close()
        moved = await daemon.lanes.open("127.0.0.3")
        assert parse_address(moved).host == "127.0.0.3"
        with pytest.raises(OSError, match="can't listen"):
            await daemon.lanes.open("192.0.2.1")
        assert daemon.lanes.address == moved
        with pytest.raises(AddressError):
            await daemon.lanes.open("no host")
    finally:
        await daemon.stop()
    again = Daemon(tmp_path)
    assert again.lanes.address == moved
    await again.start()
    try:
        assert again.control.bound_port == parse_address(moved).control_port
        await again.lanes.close()
        assert again.lanes.address == ""
        assert Lanes(tmp_path).address == ""
        await refused("127.0.0.3", parse_address(moved).control_port)
    finally:
        await again.stop()


@pytest.mark.skipif(os.geteuid() != 0, reason="gives itself another /etc/hosts: run as root")
def test_a_name_that_has_only_an_ipv6_address(tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("127.0.0.1 localhost\n::1 nine.lab\n")
    work = (
        "import asyncio, sys; from pathlib import Path; from test_lanes import Daemon\n"
        "async def main():\n"
        "    daemon = Daemon(Path(sys.argv[1])); await daemon.start()\n"
        "    try: print(await daemon.lanes.open('nine.lab'))\n"
        "    finally: await daemon.stop()\n"
        "asyncio.run(main())"
    )
    script = 'mount --bind "$1/hosts" /etc/hosts && exec "$2" -c "$3" "$1"'
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", script, "sh", str(tmp_path), sys.executable, work],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    assert done.stdout.startswith("nine.lab:"), done.stderr


async def test_a_damaged_place_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "transport.json").write_text('{"host": "127.0.0.1"}')
    with pytest.raises(AddressError, match="damaged"):
        Lanes(tmp_path)


async def test_not_started(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError):
        await Lanes(tmp_path).open("127.0.0.1")


async def test_bulk_raft_messages_cross_threads_and_members(tmp_path: Path) -> None:
    daemons = [Daemon(tmp_path / name) for name in "ab" if not (tmp_path / name).mkdir()]
    try:
        for daemon, host in zip(daemons, ("127.0.0.1", "127.0.0.2"), strict=True):
            await daemon.start()
            await daemon.lanes.open(host)
        a, b = daemons
        members = [Member(1, a.lanes.address), Member(2, b.lanes.address)]
        await a.set_peers(members, 1)
        await b.set_peers(members, 2)
        await until(lambda: a.control.links() and b.control.links() and a.bulk.links() and b.bulk.links())
        chunk = envelope(1, 2, m.SnapshotChunk("s", 0, b"x" * (2 << 20), 1))
        a.loop.call_soon_threadsafe(lambda: a.control.send(chunk, bulk=True))
        await until(lambda: b.ear.messages == [chunk])
        liar = envelope(7, 2, m.SnapshotChunk("s", 0, b"x", 1))
        a.loop.call_soon_threadsafe(lambda: a.control.send(liar, bulk=True))
        await until(lambda: b.lanes.counters()["bulk"].get("wrong_source") == 1)
        assert b.ear.messages == [chunk]
    finally:
        for daemon in daemons:
            await daemon.stop()


async def test_moving_keeps_the_old_place_until_it_is_released(tmp_path: Path) -> None:
    daemons = [Daemon(tmp_path / name) for name in "ab" if not (tmp_path / name).mkdir()]
    try:
        for daemon, host in zip(daemons, ("127.0.0.1", "127.0.0.2"), strict=True):
            await daemon.start()
            await daemon.lanes.open(host)
        a, b = daemons
        before = a.lanes.address
        members = [Member(1, before), Member(2, b.lanes.address)]
        await a.set_peers(members, 1)
        await b.set_peers(members, 2)
        await until(lambda: a.control.links() and b.control.links() and a.bulk.links() and b.bulk.links())
        moved = await a.lanes.open("127.0.0.3", keep=True)
        ports = [parse_address(x).control_port for x in (before, moved)]
        for host, port in zip(("127.0.0.1", "127.0.0.3"), ports, strict=True):
            (await asyncio.open_connection(host, port))[1].close()
        await asyncio.sleep(0.1)
        assert b.control.links() == b.bulk.links() == {1}
        assert not [event for event in b.ear.events if event[0] == "down"]
        await b.set_peers([Member(1, moved), members[1]], 2)
        await until(lambda: b.control.links() and b.bulk.links())
        await a.lanes.release()
        await refused("127.0.0.1", ports[0])
        await until(lambda: a.control.links() == a.bulk.links() == {2})
        assert b.control.links() == b.bulk.links() == {1}
    finally:
        for daemon in daemons:
            await daemon.stop()


async def test_a_move_that_came_to_nothing_is_undone(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path)
    await daemon.start()
    try:
        before = await daemon.lanes.open("127.0.0.1")
        moved = await daemon.lanes.open("127.0.0.3", keep=True)
        await daemon.lanes.go_back(before)
        assert daemon.lanes.address == before == Lanes(tmp_path).address
        (await asyncio.open_connection("127.0.0.1", parse_address(before).control_port))[1].close()
        await refused("127.0.0.3", parse_address(moved).control_port)
    finally:
        await daemon.stop()


async def test_reconnecting_does_not_sit_out_a_back_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As behind a cut; the other one doesn't dial, which would hurry us, too."""
    slow = replace(CONTROL_OPTIONS, reconnect_ms=600_000, reconnect_max_ms=0, connect_ms=50)
    monkeypatch.setattr(lanes, "ControlLane", partial(ControlLane, options=slow))
    for name in "ab":
        (tmp_path / name).mkdir()
    owner, voter = Daemon(tmp_path / "a"), Daemon(tmp_path / "b")
    prepared: list[list[str]] = []

    async def prepare(hosts: list[str]) -> None:
        prepared.append(hosts)

    await owner.start()
    await voter.start()
    try:
        own, there = await owner.lanes.open("127.0.0.1"), await voter.lanes.open("127.0.0.2")
        port = parse_address(there).control_port
        await voter.set_peers([Member(1, own.replace("127.0.0.1", "127.0.0.9"))], 2)
        await voter.control.on_own_loop(voter.control.unbind)
        await refused("127.0.0.2", port)
        spare = Member(3, f"127.0.0.3:1:1:{'0' * 64}", Role.SPARE)
        await owner.set_peers([Member(1, own, Role.SPARE), Member(2, there), spare], 1)
        await asyncio.sleep(0.1)  # for its one attempt
        await voter.control.on_own_loop(lambda: voter.control.rebind("127.0.0.2", port))
        async with asyncio.timeout(DEADLINE_S):
            while await owner.control.on_own_loop(owner.control.missing_voters):
                await owner.lanes.reconnect(prepare)
                await asyncio.sleep(0.1)
        assert prepared[0] == ["127.0.0.2"]
    finally:
        await owner.stop()
        await voter.stop()
