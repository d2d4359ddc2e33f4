"""Whoever watches misses nothing and hears nothing twice, whatever becomes of members."""

from __future__ import annotations

import asyncio
import contextlib
import os

import pytest
from instance_kit import machines, until
from script_kit import scripted

from incus_actors.client import connect
from incus_actors.consensus.core.types import RaftRole
from incus_actors.model.features import CHANGES_ARE_KEPT

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


async def test_across_a_killed_leader_and_a_change_of_member(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        everybody = await stack.enter_async_context(machines(tmp_path, 3, clustered=True))
        doors = [await stack.enter_async_context(scripted(machine)) for machine in everybody]
        leader = next(m for m in everybody if m.server.consensus.status().role is RaftRole.LEADER)
        others = [door for door in doors if door.machine is not leader]
        async with asyncio.timeout(60):
            while leader.server.consensus.status().feature_level < CHANGES_ARE_KEPT:
                await leader.server.consensus.upgrade()
                await asyncio.sleep(0.01)
        await until(lambda: len(leader.server.consensus.status().configuration.voters()) == 3)  # two can go on
        written = 0

        async def write(count: int) -> None:
            nonlocal written
            for _ in range(count):
                written += 1
                sql = "UPDATE profiles SET description = ?"
                await others[1].machine.execute(sql, str(written), topic="profiles")

        async with connect(others[0].address) as c:
            watching = c.watch("profiles/*", since=0)
            assert [(await anext(watching)).kind for _ in range(2)] == ["reset", "state"]
            await write(5)
            first = [await anext(watching) for _ in range(3)]
            await watching.aclose()
        await leader.server.stop()
        await until(lambda: others[0].machine.server.consensus.status().leader not in (0, leader.server.number))
        await write(5)
        async with connect(others[1].address) as c:  # its daemon was never watched
            watching = c.watch("profiles/*", since=first[-1].position)
            async with asyncio.timeout(60):
                rest = [await anext(watching) for _ in range(7)]
            await watching.aclose()
        assert [change.after["description"] for change in (*first, *rest)] == [str(n) for n in range(1, 11)]
        assert {change.kind for change in rest} == {"change"}
        async with connect(others[1].address) as c:
            before = await c.bookmark()
            await write(1)
            async with asyncio.timeout(60), contextlib.aclosing(c.watch("profiles/*", since=before)) as watching:
                assert (await anext(watching)).after == {"description": "11"}
