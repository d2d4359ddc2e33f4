"""What other servers say of the volumes that they send, or take."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from incus_actors.errors import MemberError
from incus_actors.model.migration import Header, OfferedSnapshot, encode
from incus_actors.services.storage import migration


def test_an_index_of_millions_of_lists_is_none() -> None:
    """16 MiB of them kept everything else in the daemon waiting for 19 seconds; a tenant names the server that answers."""
    with pytest.raises(MemberError, match="too much in it"):
        migration._json(b'{"config":[%s[]]}' % (b"[]," * 200_000))
    assert migration._json(b'{"config":[[],{}]}') == {"config": [[], {}]}


def test_a_tenants_index_has_only_so_many_values() -> None:
    many = b'{"config":{%s"a":""}}' % b"".join(b'"%d":"",' % number for number in range(60_000))
    assert len(migration._json(many)["config"]) == 60_001
    with pytest.raises(MemberError, match="too much in it"):
        migration._json(many, limited=True)


class Says:
    def __init__(self, data: bytes) -> None:
        self._data = data

    async def receive(self) -> bytes:
        return self._data


async def test_an_offer_costs_little_and_none_of_the_threads_that_others_need() -> None:
    loop, ended = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    taken = loop.run_in_executor(None, ended.wait)
    honest = Header(snapshots=tuple(OfferedSnapshot(f"snap{number}", number) for number in range(2000)))
    hostile = encode([(5, encode([(1, b"a"), *[(4, 0)] * 1000]))] * 101)
    try:
        async with asyncio.timeout(30):
            assert await migration._header(Says(honest.encode())) == honest
            with pytest.raises(MemberError, match="too many fields"):
                await migration._header(Says(hostile))
            with pytest.raises(MemberError, match="more than 5000 snapshots"):
                await migration._header(Says(encode([(4, b"a")] * 5001)))
    finally:
        ended.set()
        await taken


async def test_a_target_that_takes_nothing_is_given_up(monkeypatch):
    """A running machine stands still while its disk is sent."""

    async def never(_data: bytes) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(migration, "STUCK_S", 0.01)
    with pytest.raises(MemberError, match="has taken nothing"):
        async with migration._watched(SimpleNamespace(send=never, end=None)) as wire:
            await wire.send(b"disk")
