"""Who waits for whom when metrics are read."""

from __future__ import annotations

import asyncio
import time

from instance_kit import machines

from incus_actors.drivers.processes import own_age_s
from incus_actors.model.caller import Caller
from incus_actors.services.server.metrics import MetricsService
from incus_actors.tasks import spawn


async def test_nobody_waits_for_the_scrapes_of_another_project(tmp_path, monkeypatch):
    """A tenant with a silent machine asked fifteen times at once, and everybody else waited for half a minute."""
    silent, answers = asyncio.Event(), asyncio.Event()

    async def measured(*_):
        if not silent.is_set():
            silent.set()
            await answers.wait()
        return []

    async with machines(tmp_path) as (machine,):
        metrics = MetricsService(machine.host, operations=int, warnings=int, lanes=dict)
        monkeypatch.setattr(metrics, "_measured", measured)
        tenant = spawn(metrics.text(["p1"]), name="the tenant")
        await silent.wait()
        for projects in (None, ["p2"]):
            assert b"incus_uptime_seconds" in await asyncio.wait_for(metrics.text(projects), 20)
        assert not tenant.done()
        answers.set()
        await tenant


async def test_uptime_does_not_begin_with_the_first_question(tmp_path):
    began = time.monotonic()
    async with machines(tmp_path) as (machine,):
        await asyncio.sleep(0.2)
        passed = time.monotonic() - began
        text = await MetricsService(machine.host, operations=int, warnings=int, lanes=dict).text(None)
    assert float(text.partition(b"\nincus_uptime_seconds ")[2].split()[0]) > passed


def test_uptime_goes_on():
    assert own_age_s() < own_age_s()


async def test_a_tenant_is_told_nothing_of_the_consensus(tmp_path):
    async with machines(tmp_path) as (machine,):
        metrics = MetricsService(machine.host, operations=int, warnings=int, lanes=dict)
        for projects in (None, frozenset({"default"})):
            text = await metrics.shown_to(Caller("tls", "", "", projects=projects, trusted=True), "default")
            assert (b"incus_actors_" in text) == (projects is None)
