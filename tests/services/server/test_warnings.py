"""Warnings: counted, acknowledged, resolved, deleted."""

from __future__ import annotations

from pathlib import Path

import pytest
from actor_kit import until

from incus_actors.drivers import cgroups, host_limits
from incus_actors.errors import BadRequestError, ForbiddenError, NotFoundError
from incus_actors.services.server.kernel_limits import KernelLimits
from incus_actors.services.server.warnings import WarningKind
from incus_actors.state.transactions import unchanged
from incus_actors.state.transactions import warnings as transactions


async def test_the_same_again_is_counted_and_another_member_is_another_warning(kit):
    warnings = kit.services.warnings
    await kit.add_member(2, "node2")
    await warnings.raised(WarningKind.OFFLINE_MEMBER, "No heartbeat for 21s", member_id=2)
    kit.clock_ns[0] += 5_000_000_000
    await warnings.raised(WarningKind.OFFLINE_MEMBER, "No heartbeat for 26s", member_id=2)
    await warnings.raised(WarningKind.OFFLINE_MEMBER, "No heartbeat for 26s", member_id=1)
    found = {warning.location: warning for warning in warnings.list()}
    assert sorted(found) == ["node2", "none"]
    one = found["node2"]
    assert (one.count, one.type, one.severity, one.status) == (2, "Offline cluster member", "low", "new")
    assert (one.first_seen_at, one.last_seen_at) == ("2026-09-21T14:13:20Z", "2026-09-21T14:13:25Z")
    assert one.last_message == "No heartbeat for 26s"
    assert warnings.list("default") == []


async def test_states(kit):
    warnings = kit.services.warnings
    await warnings.raised(WarningKind.POOL_UNAVAILABLE, "m")
    uuid = warnings.list()[0].uuid
    await warnings.set_status(uuid, "acknowledged")
    await warnings.raised(WarningKind.POOL_UNAVAILABLE, "m")
    assert warnings.get(uuid).status == "acknowledged"
    await warnings.resolved(WarningKind.POOL_UNAVAILABLE)
    assert warnings.get(uuid).status == "resolved"
    await warnings.raised(WarningKind.POOL_UNAVAILABLE, "m")
    assert (warnings.get(uuid).status, warnings.get(uuid).count) == ("new", 3)
    with pytest.raises(BadRequestError, match=r'^Invalid warning type "foo"$'):
        await warnings.set_status(uuid, "foo")
    with pytest.raises(ForbiddenError, match=r'^Status may only be set to "acknowledge" or "new"$'):
        await warnings.set_status(uuid, "resolved")
    await warnings.delete(uuid)
    for missing in (warnings.delete(uuid), warnings.set_status(uuid, "new")):
        with pytest.raises(NotFoundError, match=r"^Warning not found$"):
            await missing


async def test_a_member_takes_its_warnings_along(kit):
    await kit.add_member(2, "node2")
    await kit.services.warnings.raised(WarningKind.OFFLINE_MEMBER, "m", member_id=2)
    await kit.sql("DELETE FROM nodes WHERE id = 2")
    assert kit.services.warnings.list() == []


async def test_what_was_resolved_long_ago_is_forgotten(kit, monkeypatch):
    monkeypatch.setattr(transactions, "RESOLVED_MAX", 2)
    for number in range(2, 6):
        await kit.add_member(number, f"node{number}")
        await kit.services.warnings.raised(WarningKind.OFFLINE_MEMBER, "m", member_id=number)
        kit.clock_ns[0] += 10**9
        await kit.services.warnings.resolved(WarningKind.OFFLINE_MEMBER, member_id=number)
    await kit.services.warnings.raised(WarningKind.POOL_UNAVAILABLE, "m")
    assert {warning.location for warning in kit.services.warnings.list()} == {"node4", "node5", ""}


ALL = cgroups.CgroupLayout(v2_controllers=frozenset({"memory", "pids"}))


async def test_low_limits_of_the_kernel_are_a_warning_until_they_are_right(kit, monkeypatch):
    await kit.add_member(2, "node2")
    low = ["kernel.keys.maxkeys = 200"]
    monkeypatch.setattr(host_limits, "lacking", lambda: low)
    monkeypatch.setattr(cgroups, "detect", lambda: ALL)

    async def certain() -> None:
        pass

    def begin() -> None:
        limits = KernelLimits(kit.services.warnings, lambda: 2, certain)
        limits.look()
        limits.look()

    begin()
    await until(kit.services.warnings.list)
    (one,) = kit.services.warnings.list()
    assert (one.type, one.location, one.status, one.count) == ("Kernel limits too low", "node2", "new", 1)
    assert "kernel.keys.maxkeys = 200; copy packaging/incus-actors.sysctl.conf to /etc/sysctl.d" in one.last_message
    low.clear()
    begin()
    await until(lambda: kit.services.warnings.list()[0].status == "resolved")


@pytest.mark.parametrize(
    ("layout", "text"),
    [
        (
            cgroups.CgroupLayout(),
            "exceed limits.memory and limits.processes: the control groups have no memory or pids",
        ),
        (cgroups.CgroupLayout({"pids": Path()}, Path(), frozenset({"memory"})), "exceed limits.memory: "),
    ],
)
async def test_missing_controllers_are_a_warning_until_they_are_there(kit, monkeypatch, layout, text):
    await kit.add_member(2, "node2")
    monkeypatch.setattr(host_limits, "lacking", list)

    async def certain() -> None:
        pass

    monkeypatch.setattr(cgroups, "detect", lambda: layout)
    KernelLimits(kit.services.warnings, lambda: 2, certain).look()
    await until(kit.services.warnings.list)
    (one,) = kit.services.warnings.list()
    assert (one.type, one.location, one.severity) == ("Control group controllers missing", "node2", "high")
    assert text in one.last_message
    monkeypatch.setattr(cgroups, "detect", lambda: ALL)
    KernelLimits(kit.services.warnings, lambda: 2, certain).look()
    await until(lambda: kit.services.warnings.list()[0].status == "resolved")


async def test_a_status_that_is_back_has_changed_all_the_same(kit):
    warnings = kit.services.warnings
    await warnings.raised(WarningKind.POOL_UNAVAILABLE, "m")
    uuid = warnings.list()[0].uuid
    before = unchanged.since_now(kit.database, unchanged.WARNING, uuid)
    for status in ("acknowledged", "new"):
        kit.clock_ns[0] += 1_000
        await warnings.set_status(uuid, status)
    assert unchanged.since_now(kit.database, unchanged.WARNING, uuid) != before
