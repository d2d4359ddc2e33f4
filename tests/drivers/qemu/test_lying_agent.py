"""What a machine can do to the daemon through its agent: anybody may have written that. It speaks over the machine's own socket, with its
own keys."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import socket
import ssl
import stat
import struct
import weakref
from collections import UserDict
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp.http import WS_KEY

from incus_actors.drivers import file_access
from incus_actors.drivers.base import DriverError, ExecRequest
from incus_actors.drivers.qemu import agent as agents
from incus_actors.drivers.qemu import agent_exec
from incus_actors.drivers.qemu.agent import MISSING, Agent
from incus_actors.drivers.qemu.agent_exec import AgentExecSession
from incus_actors.drivers.qemu.drive import make_keys
from incus_actors.drivers.qemu.files import MachineFiles, Sftp
from incus_actors.errors import BadRequestError
from incus_actors.pacing import READ_BYTES, Pace, PacedSocket
from incus_actors.tasks import let_others, spawn

Says = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
OK = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
heads: list[bytes] = []  #: of the requests that have come


@contextlib.asynccontextmanager
async def agent_that(says: Says, directory: Path) -> AsyncIterator[Agent]:
    """An agent that answers each request like this."""
    keys, address = directory / "keys", directory / "agent.sock"
    make_keys(keys)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(keys / "server.crt"))
    context.load_cert_chain(keys / "agent.crt", keys / "agent.key")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            await says(reader, writer)
        writer.close()

    server = await asyncio.start_unix_server(serve, address, ssl=context)
    found = Agent(address, keys)
    yield found
    await found.close()
    server.close()


def answer(body: bytes) -> Says:
    async def says(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(OK + b"Content-Length: %d\r\n\r\n" % len(body) + body)
        await writer.drain()

    return says


async def endless(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(OK + b"Transfer-Encoding: chunked\r\n\r\n")
    while True:
        writer.write(b"10000\r\n" + b" " * 0x10000 + b"\r\n")
        await writer.drain()


async def leads_on(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"HTTP/1.1 302 Found\r\nLocation: http://a%3Ab:c@agent/\r\nContent-Length: 0\r\n\r\n")


async def silent(reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
    await reader.read()


@pytest.mark.parametrize(
    ("says", "text"),
    [
        (endless, "The agent of the virtual machine says too much"),
        (answer(b'{"metadata": [' + b"[]," * 100_000 + b"0]}"), "The agent of the virtual machine says too much"),
        (answer(b"[" * 10_000), "The agent of the virtual machine answers with nonsense"),
        (answer(b"[]"), "The agent of the virtual machine answers with nonsense"),
        (answer(b'{"error_code": 400, "error": "no"}'), "no"),
        (
            answer(b'{"metadata": {"id": 1, "metadata": {"fds": 7}}}'),
            "The agent of the virtual machine answers with nonsense",
        ),
        (silent, MISSING),
        (leads_on, MISSING),
        (answer(rb'{"error_code": 400, "error": "\ud800"}'), "?"),
        (answer(rb'{"error_code": 400, "error": "\u001b[2J"}'), "?[2J"),
        (
            answer(b"[" + b",".join([b"[" * 100 + b"]" * 100] * 600) + b"]"),
            "The agent of the virtual machine says too much",
        ),
        (
            answer(
                b'{"metadata": {"id": "%s", "metadata": {"fds": {"0": "a", "1": "a", "2": "a", "control": "a"}}}}'
                % (b"x" * 200)
            ),
            agents.NONSENSE,
        ),
    ],
    ids=[
        "endless",
        "full",
        "deep",
        "no object",
        "refuses",
        "no secrets",
        "silent",
        "leads on",
        "no text",
        "orders",
        "nested",
        "long id",
    ],
)
async def test_commands(says: Says, text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if says is silent:
        monkeypatch.setitem(Agent.ask.__kwdefaults__, "within_s", 0.1)
    async with agent_that(says, tmp_path) as agent:
        with pytest.raises((DriverError, BadRequestError)) as refused:
            await AgentExecSession.begin(agent, ExecRequest(("true",), {}))
    assert str(refused.value) == text


def sftp(*answers: tuple[int, bytes]) -> Says:
    """An agent with these answers to the requests about one file, kind and what follows the request's number."""

    async def says(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
        for kind, body in ((2, b""), *answers):
            size = int.from_bytes(await reader.readexactly(4), "big")
            number = (await reader.readexactly(size))[1:5]
            writer.write(struct.pack(">IB", len(body) + 5, kind) + number + body)
        await reader.read()

    return says


DIRECTORY = (105, struct.pack(">II", 4, stat.S_IFDIR | 0o755))
HANDLE, END = (102, struct.pack(">I", 1) + b"h"), (101, struct.pack(">III", 1, 0, 0))


async def listed(says: Says, directory: Path) -> list[str]:
    async with agent_that(says, directory) as agent:
        files = MachineFiles()
        helper = await files.begin(directory, agent, "get", [("path", "/x")])
        try:
            assert (await file_access.look(helper)).kind == "directory"
            return await file_access.names(file_access.content(helper))
        finally:
            await files.end(directory)


async def test_more_names_than_anybody_sends(tmp_path: Path) -> None:
    """Eighty thousand in an answer were read in one turn of the event loop, in as many sessions as somebody likes."""
    many = struct.pack(">I", 80_000) + bytes(12 * 80_000)
    with pytest.raises(DriverError, match="nonsense"):  # and what has come until then is not all
        await listed(sftp(DIRECTORY, HANDLE, (104, many), END), tmp_path)


async def test_who_waits_for_a_file_hears_that_the_machine_has_stopped(tmp_path: Path) -> None:
    async with agent_that(sftp(), tmp_path) as agent:
        files = MachineFiles()
        helper = await files.begin(tmp_path, agent, "get", [("path", "/x")])
        await files.end(tmp_path)
        with pytest.raises(DriverError, match="broke off"):
            await asyncio.wait_for(file_access.look(helper), 5)


def websocket(frames: bytes) -> Says:
    async def says(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        key = heads[-1].partition(b"Sec-WebSocket-Key: ")[2].split()[0]
        accept = base64.b64encode(hashlib.sha1(key + WS_KEY, usedforsecurity=False).digest())
        writer.write(b"HTTP/1.1 101 OK\r\nUpgrade: websocket\r\nConnection: upgrade\r\n")
        writer.write(b"Sec-WebSocket-Accept: " + accept + b"\r\n\r\n" + frames)
        await _reader.read()

    return says


@pytest.mark.parametrize("frame", [b"\x82\x01x", b"\x89\0", b"\x8a\0"], ids=["byte", "ping", "pong"])
@pytest.mark.parametrize("closes", [False, True])
async def test_short_messages_keep_nobody_waiting(frame: bytes, closes: bool, tmp_path: Path) -> None:
    """The pings of sixteen commands held the event loop for six seconds."""

    async def to_the_end() -> None:
        if closes:
            await link.close()
        async for _ in link:
            pass

    async with agent_that(websocket(frame * 300 + b"\x88\2\3\xe8"), tmp_path) as agent:
        link, turns = await agent.websocket("/"), 0
        reading = spawn(to_the_end(), name="reading")
        while not reading.done():
            await let_others()
            turns += 1
    assert turns >= 300


async def test_a_long_message_is_not_waited_for(tmp_path: Path) -> None:
    async with agent_that(websocket(b"\x82\x7f" + struct.pack(">Q", 1 << 20)), tmp_path) as agent:
        link = await agent.websocket("/")
        assert (await link.receive(5)).type is aiohttp.WSMsgType.ERROR


async def test_a_command_ends_though_the_agent_does_not_hang_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_exec, "HANG_UP_S", 0.05)
    async with agent_that(websocket(b""), tmp_path) as agent:
        session = AgentExecSession(agent, "", {"control": await agent.websocket("/")})
        await asyncio.wait_for(session.close(), 5)


async def test_of_the_end_of_a_command_only_its_code_is_kept() -> None:
    gone = asyncio.Event()

    class Ended:
        async def ask(self, *_: object, **__: object) -> object:
            told = UserDict(metadata={"return": 3})
            weakref.finalize(told, gone.set)
            return told

    agent: Any = Ended()
    sockets: Any = {"1": None}
    session, output = AgentExecSession(agent, "", sockets), spawn(asyncio.Event().wait(), name="output")
    spawn(session._follow([output]), name="end")
    await asyncio.wait_for(gone.wait(), 5)
    output.cancel()
    assert await session.wait() == 3


async def test_few_questions_at_a_time(tmp_path: Path) -> None:
    async with agent_that(silent, tmp_path) as agent:
        heads.clear()
        asking = [spawn(agent.ask("GET", "/"), name="asking") for _ in range(2 * agents.QUESTIONS_MAX)]
        while len(heads) < agents.QUESTIONS_MAX:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.05)
        for one in asking:
            one.cancel()
        await asyncio.wait(asking)
    assert len(heads) == agents.QUESTIONS_MAX


async def test_long_numbers_are_not_read(tmp_path: Path) -> None:
    async with agent_that(answer(b'{"metadata": %s}' % (b"9" * 4000)), tmp_path) as agent:
        assert 1 << 64 < await agent.ask("GET", "/") < 1 << 100


async def test_names_that_are_paths(tmp_path: Path) -> None:
    told = [b"../../.ssh/config", b"a\0..", b"", b"b"]
    body = b"".join(struct.pack(">I", len(name)) + name + bytes(8) for name in told)
    assert await listed(sftp(DIRECTORY, HANDLE, (104, struct.pack(">I", 4) + body), END), tmp_path) == ["b"]


async def test_errors_of_files_are_short_and_no_orders(tmp_path: Path) -> None:
    with pytest.raises(DriverError, match=r"^\?{1000}$"):
        await listed(sftp((101, struct.pack(">II", 4, 5000) + b"\x1b" * 5000)), tmp_path)


async def test_little_of_an_agent_is_read_at_once(tmp_path: Path) -> None:
    """Whatever comes is taken apart at once, for all machines in one turn of the event loop."""
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "s"))
        server.listen()
        with await agents.connected(tmp_path / "s", pace := Pace()) as link:
            assert isinstance(link, PacedSocket)
            assert link.pace is pace
            taken, _ = server.accept()
            with taken:
                taken.sendall(bytes(3 * READ_BYTES))
                assert len(link.recv(1 << 20)) == READ_BYTES


async def test_more_names_than_there_are(tmp_path: Path) -> None:
    """Four thousand million names in four bytes: nobody else was answered until they were counted."""
    one = struct.pack(">I", 1) + b"a" + struct.pack(">II", 0, 0)
    assert await listed(sftp(DIRECTORY, HANDLE, (104, b"\xff" * 4 + one), END), tmp_path) == ["a"]


async def test_answers_that_nobody_has_asked_for(tmp_path: Path) -> None:
    """A connection that waited for its next request kept them all: 45 MiB of the daemon's memory in each second."""
    ended = asyncio.Event()

    async def says(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await answer(b"{}")(reader, writer)
        await asked.wait()
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n" * 100)
        with contextlib.suppress(ConnectionError):
            await reader.read()
        ended.set()

    asked = asyncio.Event()
    async with agent_that(says, tmp_path) as agent:
        await agent.ask("GET", "/1.0/state")
        asked.set()
        await asyncio.wait_for(ended.wait(), 10)


async def test_a_session_that_never_begins_leaves_no_connection(tmp_path: Path) -> None:
    asked, ended = asyncio.Event(), asyncio.Event()

    async def says(reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
        asked.set()
        with contextlib.suppress(ConnectionError):
            await reader.read()
        ended.set()

    async with agent_that(says, tmp_path) as agent:
        asking = spawn(agent.upgraded("/1.0/sftp", "sftp"), name="asking")
        await asked.wait()
        asking.cancel()
        await asyncio.wait_for(ended.wait(), 10)


async def test_answers_before_their_requests_keep_nobody_waiting() -> None:
    """Eight such files held the event loop for more than a second at a time."""
    reader, turned = asyncio.StreamReader(), asyncio.Event()
    reader.feed_data(struct.pack(">IB", 1, 103))
    nobody: Any = None
    asyncio.get_running_loop().call_soon(turned.set)
    await Sftp(reader, nobody)._receive()
    assert turned.is_set()
