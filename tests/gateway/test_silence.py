"""A dead host is noticed; who reads slowly is not taken for one."""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct
from collections.abc import AsyncIterator

import pytest

from incus_actors.gateway import forwarding
from incus_actors.rest import visitors

SO_ATTACH_FILTER, RETURN = 26, 6
SILENT_S = 0.5


@pytest.fixture(params=["to a member", "of a trusted visitor"])
async def pair(request, monkeypatch) -> AsyncIterator[tuple[socket.socket, socket.socket]]:
    """Our end of a connection, and theirs."""
    monkeypatch.setattr(forwarding, "SILENT_S", SILENT_S)
    monkeypatch.setattr(visitors, "DEAD_S", SILENT_S)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(SILENT_S * 1000))
        if request.param == "to a member":
            ours = forwarding.keepalive_socket((socket.AF_INET, socket.SOCK_STREAM, 0))
            ours.connect(listener.getsockname())
            theirs = listener.accept()[0]
        else:
            theirs, known = socket.create_connection(listener.getsockname()), visitors.Visitors()
            ours = known.admit(listener.accept()[0], "127.0.0.1")
            known.recognise(known._visits[ours.fileno()], trusted=True)
    with ours, theirs:
        ours.setblocking(False)
        theirs.setblocking(False)
        yield ours, theirs


async def test_a_reader_may_pause_for_longer_than_a_dead_host_is_waited_for(pair) -> None:
    """`incus exec db -- mysql <dump` through another member lost the rest of its input after a pause of 10 s, and ended well."""
    (ours, theirs), loop, size = pair, asyncio.get_running_loop(), 32 << 20

    async def read_later() -> None:
        await asyncio.sleep(3 * SILENT_S)
        left = size
        while left:
            chunk = await loop.sock_recv(theirs, 1 << 20)
            assert chunk
            left -= len(chunk)

    await asyncio.gather(loop.sock_sendall(ours, bytes(size)), read_later())


async def test_a_host_that_answers_nothing_is_given_up(pair) -> None:
    ours, theirs = pair
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", RETURN, 0, 0, 0))
    theirs.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all)))
    ours.send(b"anybody?")
    async with asyncio.timeout(60):
        assert await asyncio.get_running_loop().sock_recv(ours, 1) == b""
