"""Scripts against a real member: the client, the socket, and the same handlers as REST."""

from __future__ import annotations

import asyncio
import os
import stat
import struct
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq
from instance_kit import machines, until
from script_kit import scripted

from incus_actors.client import DisconnectedError, OperationFailedError, RefusedError, blocking, connect
from incus_actors.client.wire import VERSION, Answer, Call, Data, Goodbye, Hello, Welcome, encode, from_member
from incus_actors.errors import UnavailableError
from incus_actors.gateway.journal import Journal, News
from incus_actors.rest.routes.server import warning_routes

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


@pytest.fixture
async def member(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        async with scripted(machine) as found:
            machine.api, machine.door, machine.address = found.api, found.door, found.address
            yield machine


@pytest.fixture
async def c(member):
    async with connect(member.address) as found:
        yield found


async def test_launch_exec_files_and_delete(member, c):
    assert (c.member, await c.instances()) == ("none", [])
    web = await c.launch("tiny", "web-1", config={"user.color": "red"})
    assert (web.name, web.status, web.data["config"]["user.color"]) == ("web-1", "Running", "red")
    payload = os.urandom(3_000_000)
    result = await web.exec(["/bin/sh", "-c", "cat; echo err >&2; exit 3"], stdin=payload)
    assert (result.exit_status, result.output == payload, result.stderr) == (3, True, "err\n")
    pieces: list[bytes] = []
    result = await web.exec(["/bin/sh", "-c", "echo out; echo err >&2"], stdout=pieces.append)
    assert (b"".join(pieces), result.stdout, result.stderr) == (b"out\n", "", "err\n")
    with pytest.raises(ZeroDivisionError):  # it has come while the command ran
        await web.exec(["/bin/sh", "-c", "echo out; exec sleep 1000"], stdout=lambda _piece: 1 / 0)
    with pytest.raises(TypeError, match="list of words"):
        await web.exec("uptime")
    result = await web.exec(
        ["/bin/sh", "-c", "cat; head -c 3000000 /dev/zero; echo err >&2; echo; exit 4"]
    )  # one stream
    assert (result.exit_status, result.output == bytes(3_000_000) + b"\n", result.stderr) == (4, True, "err\n")
    with pytest.raises(RefusedError, match='"joined" needs "wait-for-websocket"'):
        await c.call("instances.exec", {"command": ["true"]}, query={"joined": "true"}, name="web-1")
    await web.configure({"user.color": "blue"})
    assert (await web.refresh()).data["config"]["user.color"] == "blue"
    await web.delete(force=True)
    with pytest.raises(RefusedError, match="Instance not found") as gone:
        await web.refresh()
    assert gone.value.status == 404


async def test_who_waits_no_longer_has_it_taken_back(member, c, monkeypatch):
    """After a deadline, when the wait is cancelled, and by hand. What can't be taken back goes on."""
    entered, go_on, create_volume = asyncio.Event(), asyncio.Event(), member.storage.create_volume

    async def slow(*arguments, **named):
        entered.set()
        await go_on.wait()
        return await create_volume(*arguments, **named)

    monkeypatch.setattr(member.storage, "create_volume", slow)

    async def is_gone() -> None:
        await until(lambda: not member.api.gateway.operations.running())
        go_on.set()  # what copies files is not interrupted
        await until(lambda: not member.exists("web") and not member.volume("web").exists())
        entered.clear()
        go_on.clear()

    with pytest.raises(OperationFailedError, match=r"taken longer than 0\.2 s"):
        await c.launch("tiny", "web", deadline_s=0.2)
    await is_gone()
    waiting = asyncio.ensure_future(c.launch("tiny", "web"))  # noqa: TID251
    await entered.wait()
    waiting.cancel()
    await is_gone()
    body = {"name": "web", "source": {"type": "image", "alias": "tiny"}}
    begun = await c.call("instances.create", body, wait=False)
    await entered.wait()
    await c.cancel(begun)
    with pytest.raises(OperationFailedError, match="cancelled"):
        await c.ended(begun)
    await is_gone()
    go_on.set()
    web = await c.launch("tiny", "web")
    assert web.status == "Running"
    with pytest.raises(RefusedError, match="can't be cancelled"):
        await c.cancel(await c.call("instances.state.replace", {"action": "stop"}, name="web", wait=False))


async def test_a_command_ends_with_who_waits_for_it(member, c, tmp_path):
    web, file = await c.launch("tiny", "web"), tmp_path / "pid"
    command = ["/bin/sh", "-c", f"echo $$ >{file}; exec sleep 1000"]
    waiting = asyncio.ensure_future(web.exec(command))  # noqa: TID251

    async def process() -> Path:
        await until(lambda: file.exists() and file.read_text().endswith("\n"))
        return Path("/proc", file.read_text().strip(), "cmdline")

    first = await process()
    await until(lambda: first.read_bytes().startswith(b"sleep"))
    waiting.cancel()
    await until(lambda: not first.exists() or not first.read_bytes())
    with pytest.raises(OperationFailedError, match=r"/bin/sleep has taken longer than 0\.2 s"):
        await web.exec(["/bin/sleep", "1000"], deadline_s=0.2)


async def test_sftp_by_name(member, c):
    """The first message of the protocol, and the version that the helper speaks."""
    web = await c.launch("tiny", "web-1", start=False)
    async with c.talk("instances.sftp.get", name=web.name) as stream:
        await stream.send(struct.pack(">IBI", 5, 1, 3))
        answer = await stream.receive()
    assert struct.unpack_from(">BI", answer, 4) == (2, 3)
    with pytest.raises(RefusedError, match="Instance not found"):
        async with c.talk("instances.sftp.get", name="nobody"):
            pass


async def test_files_as_large_as_backups_go_from_disk_to_disk(c, tmp_path):
    """There and back; what was saved before stays when nothing comes."""
    big, saved = tmp_path / "big", tmp_path / "saved" / "web.tar.gz"
    big.write_bytes(os.urandom(3_000_000))
    saved.parent.mkdir()
    await c.push(big, await c.launch("tiny", "web", start=False), "/big")
    await c.call("instances.backups.create", {"name": "today"}, name="web")
    await c.call("instances.backups.export.get", name="web", backup="today", into=saved)
    with pytest.raises(RefusedError, match="not found"):
        await c.call("instances.backups.export.get", name="web", backup="never", into=saved)
    assert os.listdir(saved.parent) == ["web.tar.gz"]
    await (await c.instance("web")).delete()
    await c.call("instances.create", saved)
    (web,) = await c.instances(project="*")
    assert await web.pull("/big") == big.read_bytes()
    with pytest.raises(IsADirectoryError):
        await c.call("instances.create", tmp_path)


async def test_hundreds_at_once_answer_as_they_come(member, c):
    await asyncio.gather(*(c.launch("tiny", f"web-{n}") for n in range(3)))
    await c.launch("tiny", "db")
    found = {who.name: r.stdout async for who, r in c.exec("web-*", ["/bin/echo", "hi"])}
    assert found == {f"web-{n}": "hi\n" for n in range(3)}


async def test_refusals_are_those_of_rest(member, c):
    with pytest.raises(RefusedError, match='There is no "instances'):
        await c.call("instances.fly")
    with pytest.raises(RefusedError, match="rename takes name"):
        await c.call("instances.rename")
    with pytest.raises((RefusedError, OperationFailedError), match="Image not provided"):
        await c.launch("no-such-image", "c1")
    web = await c.launch("tiny", "c1", start=False)
    with pytest.raises(OperationFailedError, match="already stopped"):
        await web.stop()
    with pytest.raises(RefusedError):
        await c.call("instances.get", name="../../c1")


async def test_warnings_of_no_project_are_listed(tmp_path):
    async with (
        machines(tmp_path) as (machine,),
        scripted(machine, warning_routes) as member,
        connect(member.address) as c,
    ):
        asked: list[str | None] = []
        member.api.gateway.services.warnings = SimpleNamespace(list=lambda project: asked.append(project) or [])
        await c.call("warnings.list")
        await c.call("warnings.list", project="web")
        assert asked == [None, "web"]


async def test_only_who_may_open_the_unix_socket_gets_in(member, tmp_path):
    found = (member.server.directory / "scripting.socket").stat()
    assert stat.S_IMODE(found.st_mode) == 0o660
    with pytest.raises(DisconnectedError, match="No member answers"):
        async with connect(f"ipc://{tmp_path}/nobody.socket", timeout_s=0.2):
            pass


class Raw:
    """A client that keeps to no rules."""

    def __init__(self, address):
        self.context = zmq.Context()
        self.socket = self.context.socket(zmq.DEALER)
        self.socket.linger = 0
        self.socket.connect(address)

    async def ask(self, *frames):
        self.socket.send_multipart(frames)
        return await self.hear()

    async def hear(self):
        async with asyncio.timeout(60):
            while not self.socket.poll(0):
                await asyncio.sleep(0.001)
        return from_member(self.socket.recv())

    def close(self):
        self.socket.close()
        self.context.term()


@pytest.fixture
def raw(member):
    found = Raw(member.address)
    yield found
    found.close()


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        ((b"\xff" * 100,), "not understood"),
        ((b"\x91" * 100_000,), "not understood"),
        ((encode(Hello(VERSION)), b"more"), "a message has one part"),
        ((encode(Hello(99)),), f"this member speaks version {VERSION}"),
    ],
)
async def test_nonsense_is_cut_off_with_a_reason(member, c, raw, frames, reason):
    answer = await raw.ask(*frames)
    assert isinstance(answer, Goodbye)
    assert answer.final
    assert reason in answer.reason
    assert member.door.counters["refused"] == 1
    assert await c.instances() == []  # nobody else feels it


async def test_who_hasnt_said_hello_is_told_to(raw):
    assert await raw.ask(encode(Call(1, "instances.list"))) == Goodbye("not connected")
    assert isinstance(await raw.ask(encode(Hello(VERSION))), Welcome)
    assert isinstance(await raw.ask(encode(Call(1, "instances.list"))), Answer)


async def test_a_reader_that_never_reads_holds_up_nobody(member, c, raw):
    """What waits for it is bounded by its window; others are served meanwhile."""
    await raw.ask(encode(Hello(VERSION)))
    web = await c.launch("tiny", "c1")
    await web.push(b"x" * 4_000_000, "/big")
    raw.socket.send(encode(Call(1, "instances.files.get", {"name": "c1"}, {"path": "/big"})))
    got, first = 0, await raw.hear()
    assert first.streams
    while got < 1 << 20:
        got += len((await raw.hear()).data)
    assert (await web.exec(["/bin/echo", "on"])).stdout == "on\n"
    assert not raw.socket.poll(0)  # it has given nothing back, so nothing more has come


async def test_a_body_that_breaks_off_is_no_failure_of_the_member(raw, caplog):
    await raw.ask(encode(Hello(VERSION)))
    raw.socket.send(encode(Call(1, "transaction", more=True)))
    answer = await raw.ask(encode(Data(1, b"x", end=True, error="any text")))
    assert answer.status == 400
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_more_data_than_allowed_ends_it(member, raw):
    """To a handler that doesn't read."""
    await raw.ask(encode(Hello(VERSION)))
    operation = member.api.gateway.operations.create(kind="task", description="Sleeping", project="default", run=None)
    raw.socket.send(encode(Call(1, "operations.wait.get", {"id": operation.id}, talk=True)))
    for _ in range(3):
        raw.socket.send(encode(Data(1, b"x" * 1_000_000)))
    answer = await raw.hear()
    assert isinstance(answer, Goodbye)
    assert answer.reason == "more data than the window allows"


async def test_every_change_in_order_and_on_from_any_position(member, c):
    """Also while nobody watched, and across a member that has forgotten the connection."""
    watching = c.watch("profiles/*", since=0)
    first = await anext(watching)
    assert first.kind == "reset"  # position 0 is before this daemon
    assert (await anext(watching)).path == "profiles/default"
    for number in range(3):
        await member.execute("UPDATE profiles SET description = ?", str(number), topic="profiles")
    seen = [await anext(watching) for _ in range(3)]
    assert [change.after for change in seen] == [{"description": str(number)} for number in range(3)]
    assert [change.before["description"] for change in seen[1:]] == ["0", "1"]

    again = c.watch("profiles/*", since=seen[0].position)
    assert [await anext(again) for _ in range(2)] == seen[1:]
    member.door.forget()
    await member.execute("UPDATE profiles SET description = 'after'", topic="profiles")
    assert (await anext(again)).after == (await anext(watching)).after == {"description": "after"}
    await again.aclose()
    await watching.aclose()


async def test_a_watcher_hears_that_its_watch_broke_off(member, raw, monkeypatch):
    """Else it would wait for ever: the connection is there."""

    async def broken(*_):
        yield News("at", 1).line
        raise UnavailableError("the state is being exchanged")

    monkeypatch.setattr(Journal, "follow", broken)
    await raw.ask(encode(Hello(VERSION)))
    assert (await raw.ask(encode(Call(1, "changes.watch")))).streams
    assert not (await raw.hear()).end
    assert "being exchanged" in (await raw.hear()).error
    assert (await raw.ask(encode(Call(2, "changes.watch", query={"since": "1" * 5000})))).status == 400
    assert (await raw.ask(encode(Call(99, "changes.watch", query={"path": "[a-\uffff]" * 60})))).status == 400


async def test_a_change_that_is_asked_for_again_ran_once(member, raw):
    """The script has lost its connection, and doesn't know how far it came."""
    body = b'{"name": "c1", "source": {"type": "image", "alias": "tiny"}}'
    once = (time.time_ns() // 1_000_000).to_bytes(6, "big") + os.urandom(10)
    answers = []
    for _ in range(2):
        await raw.ask(encode(Hello(VERSION)))
        answers.append(await raw.ask(encode(Call(1, "instances.create", body=body, once=once))))
        member.door.forget()
        assert isinstance(await raw.hear(), Goodbye)
    assert answers[0].status == 202
    assert answers[0] == answers[1]


async def test_the_same_without_asyncio(member):
    def script() -> list[str]:
        with blocking.connect(member.address) as c:
            web = c.launch("tiny", "web-1")
            web.push("hello", "/greeting")
            told = [result.stdout for _, result in c.exec("web-*", ["/bin/echo", "hi"])]
            changes = c.watch("instances/*", since=0)
            return [web.pull("/greeting").decode(), *told, next(changes).kind, next(changes).path]

    assert await asyncio.to_thread(script) == ["hello", "hi\n", "reset", "instances/web-1"]
