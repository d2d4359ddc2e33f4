"""What the screen says of two looks at a cluster."""

from __future__ import annotations

from typing import Any

import pytest

from incus_actors.cli.top.model import Facts, View, command, console, ended, human, screen, told
from incus_actors.client import Change

GIB = 1 << 30


def member(name: str, status: str = "Online", role: str = "database") -> dict[str, Any]:
    return {"server_name": name, "status": status, "roles": [role]}


def instance(
    name: str, location: str, *, cpu_s: float = 0, received: int = 0, status: str = "Running"
) -> dict[str, Any]:
    network = {
        "eth0": {
            "addresses": [{"family": "inet", "address": "10.0.0.7", "scope": "global"}],
            "counters": {"bytes_received": received, "bytes_sent": 0},
        },
        "lo": {"addresses": [], "counters": {"bytes_received": 10**9, "bytes_sent": 10**9}},
    }
    state = {"cpu": {"usage": int(cpu_s * 1e9)}, "memory": {"usage": 2 * GIB}, "network": network, "processes": 12}
    state |= {"disk": {"root": {"usage": 5 * GIB}}}
    return {"name": name, "project": "default", "status": status, "location": location, "state": state}


def raft(*linked: int) -> dict[str, Any]:
    members = [{"id": number, "role": "voter"} for number in (1, 2, 3)]
    peers = [{"id": number, "link": number in linked, "lag": 4 if number == 2 else -1} for number in (2, 3)]
    status = {"member_id": 1, "configuration": {"old": members, "new": None}, "peers": peers}
    return {"status": status, "names": {"1": "m1", "2": "m2", "3": "m3"}}


def facts(at_s: float = 0, **more: Any) -> Facts:
    info = {"sysinfo": {"load_averages": [0.5, 0, 0], "total_ram": 8 * GIB, "free_ram": 5 * GIB, "buffered_ram": GIB}}
    given: dict[str, Any] = {
        "members": [member("m1", role="database-leader"), member("m2"), member("m3")],
        "states": {"m1": info},
        "instances": [instance("web", "m1"), instance("db", "m2")],
        "raft": raft(2, 3),
    }
    return Facts(at_s, **{**given, **more})


def test_members_and_what_would_be_lost() -> None:
    found = screen(facts(), None, View())
    assert found.headline == "3 of 3 servers online · 2 of 2 instances running · m1 leads"
    assert found.healthy
    first, second, third = found.members
    assert (first.role, first.load, first.memory, first.if_lost) == (
        "leader",
        "0.50",
        "2.0G / 8.0G",
        "1 instance stops",
    )
    assert (second.lag, third.if_lost) == ("4", "nothing")


def test_with_one_dead_the_next_one_decides_everything() -> None:
    found = screen(
        facts(members=[member("m1", role="database-leader"), member("m2"), member("m3", "Offline")], raft=raft(2)),
        None,
        View(),
    )
    assert not found.healthy
    assert [row.if_lost for row in found.members] == [
        "1 instance stops and nobody decides",
        "1 instance stops and nobody decides",
        "",
    ]


def test_what_is_protected_goes_on_elsewhere() -> None:
    """The leader knows how far each member is, whoever is asked."""
    rows = [
        {"member": "m1", "goes_to": "m2", "loss_s": 0.44},
        {"member": "m2", "goes_to": "", "loss_s": None},
    ]
    found = screen(facts(protected=rows, leader=raft(2, 3), raft={**raft(2, 3), "names": {}}), None, View())
    assert [(row.leases, row.lag) for row in found.members] == [(1, ""), (1, "4"), (0, "")]
    assert [row.if_lost for row in found.members[:2]] == ["1 goes on elsewhere, 0.4 s lost", "1 instance stops"]
    alone = screen(facts(protected=rows, raft=raft(2)), None, View())
    assert alone.members[0].if_lost == "1 instance stops and nobody decides"


def test_a_dead_member_shows_at_once() -> None:
    """The list of members calls it online for twenty seconds more."""
    found = screen(facts(raft=raft(2)), None, View())
    assert [row.status for row in found.members] == ["Online", "Online", "Silent"]
    assert (found.healthy, found.headline.partition(" · ")[0]) == (False, "2 of 3 servers online")


def test_rates_are_those_between_two_looks() -> None:
    before = facts(instances=[instance("web", "m1", cpu_s=1, received=1000)])
    now = facts(2.0, instances=[instance("web", "m1", cpu_s=2, received=5000), instance("new", "m2", cpu_s=9)])
    web, new = screen(now, before, View()).instances
    assert (web.name, web.cpu_percent, web.received, web.memory, web.address) == ("web", 50, 2000, 2 * GIB, "10.0.0.7")
    assert (new.name, new.cpu_percent) == ("new", 0)  # not known for long enough


def test_filter_and_order() -> None:
    many = [instance("b", "m1"), instance("a", "m2", status="Stopped"), instance("c", "m1")]
    shown = screen(facts(instances=many), None, View("m1 RUN", "name"))
    assert ([row.name for row in shown.instances], shown.hidden) == (["b", "c"], 1)


def test_what_is_under_way_and_what_is_wrong() -> None:
    operation = {
        "status": "Running",
        "class": "task",
        "description": "Creating instance",
        "location": "m2",
        "resources": {"instances": ["/1.0/instances/web?project=x"]},
        "metadata": {"create_instance_from_image_unpack_progress": "Unpack: 40%"},
    }
    warning = {"status": "new", "type": "Offline cluster member", "last_message": "m3 is silent"}
    found = screen(facts(operations=[operation, {**operation, "status": "Success"}], warnings=[warning]), None, View())
    assert found.operations == ["Creating instance  web  m2\n  Unpack: 40%"]
    failed = {
        **operation,
        "id": "1",
        "status": "Failure",
        "err": "No space",
        "updated_at": "2026-01-01T12:00:00.123456789Z",
    }
    assert [line[8:] for line in ended(facts(operations=[operation, failed])).values()] == [
        "  Creating instance  web  m2  No space"
    ]
    assert found.warnings == ["Offline cluster member: m3 is silent"]


def test_changes_and_commands_in_words() -> None:
    changed = Change("change", 1, "instances/web", "default", 0, {"config.limits.cpu": "1"}, {"config.limits.cpu": "2"})
    assert told(changed).endswith("  instances/web  limits.cpu 1 → 2")
    assert told(Change("change", 1, "instances/web", "default", 0, {"name": "web"}, None)).endswith("removed")
    stopped = {"config.volatile.last_state.power": "STOPPED", "config.volatile.last_state.ready": "false"}
    assert told(Change("change", 1, "instances/web", "default", 0, {}, stopped)).endswith("  instances/web  stopped")
    assert told(Change("change", 1, "warnings/f1", None, 0, None, {"last_message": "m1 is gone"})).endswith(
        "  m1 is gone"
    )
    assert console(b"[\x1b[0;32m  OK  \x1b[0m] Started\r\r\n") == "[  OK  ] Started\n"
    row = screen(facts(), None, View()).instances[0]
    assert command("shell", row) == ["incus", "exec", row.name, "--", "sh", "-l"]
    assert command("switch", row)[1] == "stop"


@pytest.mark.parametrize(
    ("size", "text"), [(0, ""), (999, "999B"), (1536, "2K"), (1.5 * GIB, "1.5G"), (20 * GIB, "20G")]
)
def test_sizes(size: float, text: str) -> None:
    assert human(size) == text
