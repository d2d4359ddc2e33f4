"""Whatever comes in over the routes of instances, the daemon answers, foresees it, and goes on.

A few seconds here, with seeds of its own; longer with INCUS_ACTORS_FUZZ=<seconds>, and with another INCUS_ACTORS_FUZZ_SEED.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Iterator
from typing import Any

import aiohttp
import pytest
from fuzz_kit import Fuzz, sftp, surprises, talk
from instance_kit import Machine, machines, served
from memory_kit import LocalSession, MemoryDriver
from yarl import URL

from incus_actors.drivers.base import ExecRequest, InstanceSpec
from incus_actors.gateway.migrations import CONNECT_S

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")

SECONDS = float(os.environ.get("INCUS_ACTORS_FUZZ", "0"))
SEED = int(os.environ.get("INCUS_ACTORS_FUZZ_SEED", "1"))


class HarmlessDriver(MemoryDriver):
    """Commands of the fuzzer would run on this very machine: it runs `cat` instead of all."""

    async def exec(self, spec: InstanceSpec, request: ExecRequest) -> LocalSession:
        return await super().exec(spec, ExecRequest(("cat",), {}, ready=request.ready))


def turns(few: int) -> Iterator[int]:
    """Count so many turns, or as many as fit into the time that was asked for."""
    until, turn = time.monotonic() + SECONDS, 0
    while turn < few or time.monotonic() < until:
        yield turn
        turn += 1


async def populate(machine: Machine) -> None:
    machine.driver.__class__ = HarmlessDriver
    await machine.add_image()
    await machine.create("c1", start=True)
    await machine.create("c2")


async def request(api: Any, fuzz: Fuzz, method: str, pattern: str) -> None:
    path, headers, body = fuzz.request(method, pattern)
    url = URL(f"http://unix.socket{path}", encoded=True)
    what = f"{method} {path} {headers} {body!r}"
    try:
        async with asyncio.timeout(30), api.session.request(method, url, headers=headers, data=body) as answer:
            await answer.read()
            kind = answer.headers.get("Content-Type", "")
            found = await answer.json() if kind.startswith("application/json") and method != "HEAD" else {}
    except (aiohttp.ClientError, TimeoutError) as error:
        raise AssertionError(f"no answer to {what}") from error
    if isinstance(found, dict) and found.get("type") == "async":
        operation = api.gateway.operations.get(found["metadata"]["id"])
        if operation is not None and not await operation.wait(2 * CONNECT_S):  # some wait for sockets
            raise AssertionError(f"{what} never ends")


async def test_requests_of_all_kinds(tmp_path, caplog) -> None:
    """Each of them is answered, and none with a traceback."""
    caplog.set_level(logging.INFO)
    fuzz = Fuzz(SEED)
    async with machines(tmp_path) as (machine,):
        await populate(machine)
        async with served(machine) as api:
            routes = sorted(
                (route.method, route.resource.canonical)
                for route in api.app.router.routes()
                if "/instances" in route.resource.canonical and not route.resource.canonical.endswith("/sftp")
            )
            for turn in turns(250):
                method, pattern = fuzz.rng.choice(routes)
                await request(api, fuzz, method, pattern)
                assert not surprises(caplog), f"turn {turn} of seed {SEED}"
                caplog.clear()
                if not turn % 100 and not machine.exists("c1"):
                    await machine.create("c1", start=True)
            assert (await api("GET", "/1.0/instances"))[0] == 200


async def test_websockets_that_say_anything(tmp_path, caplog) -> None:
    """exec and console: the operation ends whatever comes, or doesn't, over its sockets."""
    caplog.set_level(logging.INFO)
    fuzz = Fuzz(SEED)
    async with machines(tmp_path) as (machine,):
        await populate(machine)
        async with served(machine) as api:
            for turn in turns(12):
                console = fuzz.chance(0.3)
                what = {"type": "console", "force": True} if console else {"command": ["x"], "wait-for-websocket": True}
                path = f"/1.0/instances/c1/{'console' if console else 'exec'}"
                async with api.session.post(path, json={**what, "interactive": False}) as answer:
                    operation = (await answer.json())["metadata"]
                await talk(api.session, fuzz, operation)
                found = api.gateway.operations.get(operation["id"])
                assert found is None or await found.wait(30), f"turn {turn} of seed {SEED} never ends"
                assert not surprises(caplog), f"turn {turn} of seed {SEED}"
                caplog.clear()


async def test_sftp_of_strangers(tmp_path, caplog) -> None:
    """The helper answers or hangs up; the next session works, and nothing outside the instance is touched."""
    caplog.set_level(logging.INFO)
    fuzz = Fuzz(SEED)
    async with machines(tmp_path) as (machine,):
        await populate(machine)
        outside = tmp_path / "outside"
        outside.write_text("mine")
        (machine.volume("c2") / "rootfs" / "way out").symlink_to(outside)
        served_sessions = 0
        async with served(machine):
            for turn in turns(3):
                served_sessions += await sftp(machine.server.directory / "unix.socket", "c2", fuzz, outside)
                assert outside.read_text() == "mine"
                assert not surprises(caplog), f"turn {turn} of seed {SEED}"
                caplog.clear()
        assert served_sessions
