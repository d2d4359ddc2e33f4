"""Who leaves an evacuated member, how and whereto: a table, and what must hold for any cluster."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from incus_actors.domain.evacuation import (
    MODES,
    Evacuee,
    Way,
    check_mode,
    check_restore_mode,
    destinations,
    in_turn,
    moves_live,
    tie,
    way_out,
)
from incus_actors.domain.members import MemberState
from incus_actors.domain.placement import Candidate
from incus_actors.errors import BadRequestError, MemberError

STATEFUL = 'Failed to stateful stop instance "c1" in project "default": Stateful stop'
TIED = 'Device "usb0" ties it to its member'


@pytest.mark.parametrize(
    ("own", "asked", "ties", "running", "way"),
    [
        ("auto", "", "", True, Way.MOVE),
        ("auto", "", "", False, Way.MOVE),
        ("auto", "", TIED, True, Way.STOP),
        ("auto", "", TIED, False, Way.LEAVE),
        ("migrate", "", "", True, Way.MOVE),
        ("live-migrate", "", "", True, Way.MOVE),
        ("stop", "", "", True, Way.STOP),
        ("stop", "", "", False, Way.LEAVE),
        ("force-stop", "", "", True, Way.KILL),
        ("force-stop", "", "", False, Way.LEAVE),
        ("stateful-stop", "", "", False, Way.LEAVE),
        ("stop", "migrate", "", True, Way.MOVE),  # what is asked for goes before its own
        ("migrate", "stop", "", True, Way.STOP),
        ("stop", "auto", TIED, True, Way.STOP),
        ("", "", "", True, Way.MOVE),
    ],
)
def test_each_mode_has_its_way_out(own, asked, ties, running, way):
    assert way_out(Evacuee(1, "c1", mode=own, ties=ties, running=running), asked) is way


@pytest.mark.parametrize(
    ("mode", "ties", "stateful", "text"),
    [
        ("migrate", TIED, False, f'Failed to migrate instance "c1" in project "default": {TIED}'),
        (
            "stateful-stop",
            "",
            False,  # as Incus 6.0.4 says it
            f"{STATEFUL} requires the instance to have migration.stateful be set to true",
        ),
        (
            "stateful-stop",
            "",
            True,
            f"{STATEFUL} is not supported for containers",
        ),
    ],
)
def test_what_cannot_be_done_is_said(mode, ties, stateful, text):
    with pytest.raises(MemberError) as refused:
        way_out(Evacuee(1, "c1", mode=mode, ties=ties, stateful=stateful))
    assert str(refused.value) == text


@pytest.mark.parametrize(("own", "ties", "way"), [("stateful-stop", "", Way.MOVE), ("migrate", TIED, Way.STOP)])
def test_a_tenants_wish_keeps_no_member_from_being_emptied(own, ties, way):
    one = Evacuee(1, "c1", mode=own, ties=ties, restricted=True)
    assert way_out(one) is way
    with pytest.raises(MemberError):
        way_out(one, own)  # the administrator's own word


def test_unknown_modes_are_refused_as_incus_does():
    for mode in ("", *MODES):
        check_mode(mode)
    check_restore_mode("")
    check_restore_mode("skip")
    expected = r'Invalid value "nonsense" \(not one of \[auto migrate live-migrate stop stateful-stop force-stop\]\)'
    with pytest.raises(BadRequestError, match=expected):
        check_mode("nonsense")
    with pytest.raises(BadRequestError, match=r'Invalid value "stop" \(not one of \[skip\]\)'):
        check_restore_mode("stop")


@pytest.mark.parametrize(
    ("device", "tied"),
    [
        ({"type": "disk", "path": "/", "pool": "default"}, False),
        ({"type": "disk", "path": "/data", "pool": "default", "source": "data"}, True),  # volumes are local
        ({"type": "disk", "path": "/data", "source": "/srv"}, True),
        ({"type": "disk", "path": "/data", "source": "/srv", "required": "false"}, False),
        ({"type": "disk", "path": "/x", "source": "tmpfs:"}, False),
        ({"type": "nic", "network": "br0"}, False),
        ({"type": "nic", "nictype": "bridged", "parent": "br0"}, True),
        ({"type": "usb"}, True),
        ({"type": "gpu"}, True),
        ({"type": "unix-char", "path": "/dev/kvm"}, True),
        ({"type": "proxy", "listen": "tcp:0.0.0.0:80", "connect": "tcp:127.0.0.1:80"}, False),
        ({"type": "none"}, False),
    ],
)
def test_devices_of_the_host_tie(device, tied):
    assert tie({"d": device}) == ('Device "d" ties it to its member' if tied else "")


def member(number: int, **more: object) -> Candidate:
    given_: dict[str, object] = {"instances": 0, "online": True, "architectures": frozenset({"x86_64"})}
    return Candidate(number, f"m{number}", **{**given_, **more})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("one", "members", "expected"),
    [
        ({}, [member(1, instances=3), member(2, instances=1)], [2, 1]),
        ({"copies": frozenset({1})}, [member(1, instances=3), member(2, instances=1)], [1, 2]),
        ({}, [member(1, online=False), member(2, state=MemberState.EVACUATING), member(3)], [3]),
        ({}, [member(1, state=MemberState.EVACUATED), member(2, state=MemberState.RESTORING)], []),
        ({}, [member(1, scheduler="manual"), member(2, scheduler="group")], []),
        ({"architecture": "aarch64"}, [member(1)], []),
        ({"instance_type": "virtual-machine"}, [member(1), member(2, instance_types={"virtual-machine"})], [2]),
        ({"groups": frozenset({"ssd"})}, [member(1), member(2, groups=frozenset({"ssd"}), scheduler="group")], [2]),
        ({"allowed": frozenset({"tenants"})}, [member(1), member(2, groups=frozenset({"tenants"}))], [2]),
        ({"pools": frozenset({"fast"})}, [member(1), member(2), member(7)], [7]),
    ],
)
def test_only_fit_members_get_it_the_emptiest_first(one, members, expected):
    pools = {1: ["default"], 2: ["default"], 7: ["fast"]}
    assert destinations(Evacuee(1, "c1", **one), members, pools, {}) == expected


def test_priorities_go_one_after_the_other():
    found = in_turn([Evacuee(1, "b"), Evacuee(2, "a"), Evacuee(3, "db", priority=-1), Evacuee(4, "web", priority=9)])
    assert [[one.name for one in together] for together in found] == [["web"], ["a", "b"], ["db"]]


candidates_ = st.builds(
    Candidate,
    member_id=st.integers(1, 9),
    name=st.just("m"),
    instances=st.integers(0, 5),
    online=st.booleans(),
    state=st.sampled_from(list(MemberState)),
    architectures=st.sampled_from([frozenset({"x86_64"}), frozenset({"aarch64"})]),
    groups=st.frozensets(st.sampled_from(["default", "a", "b"])),
    scheduler=st.sampled_from(["all", "manual", "group"]),
)
evacuees = st.builds(
    Evacuee,
    instance_id=st.integers(1, 99),
    name=st.text("ab", min_size=1, max_size=3),
    architecture=st.sampled_from(["x86_64", "aarch64"]),
    groups=st.frozensets(st.sampled_from(["a", "b"])),
    allowed=st.none() | st.frozensets(st.sampled_from(["a", "b"]), min_size=1),
    pools=st.frozensets(st.sampled_from(["p"])),
    priority=st.integers(-1, 1),
)


@given(evacuees, st.lists(candidates_, unique_by=lambda one: one.member_id), st.sets(st.integers(1, 9)))
def test_nobody_gets_what_he_may_not_have(one, members, with_pool):
    by_id = {each.member_id: each for each in members}
    for found in destinations(one, members, {number: ["p"] for number in with_pool}, {}):
        target = by_id[found]
        assert target.online
        assert target.state == MemberState.CREATED
        assert target.scheduler != "manual"
        assert one.architecture in target.architectures
        assert not one.groups or one.groups & target.groups
        assert one.allowed is None or one.allowed & target.groups
        assert not one.pools or found in with_pool


@given(st.integers(1, 30), st.lists(st.integers(0, 5), min_size=1, max_size=5))
def test_many_spread_evenly(count, loads):
    members = [member(number, instances=load) for number, load in enumerate(loads, 1)]
    arriving: dict[int, int] = {}
    for number in range(count):
        target = destinations(Evacuee(number, "c"), members, {}, arriving)[0]
        arriving[target] = arriving.get(target, 0) + 1
    got = [load + arriving.get(number, 0) for number, load in enumerate(loads, 1)]
    gets = [total for number, total in enumerate(got, 1) if arriving.get(number)]
    assert max(gets) - min(got) <= 1  # who got one was never ahead of the emptiest by more


@given(st.lists(evacuees))
def test_everyone_has_exactly_one_turn(wanted):
    turns = in_turn(wanted)
    assert sorted(id(one) for together in turns for one in together) == sorted(map(id, wanted))
    assert [together[0].priority for together in turns] == sorted({one.priority for one in wanted}, reverse=True)


def test_a_bridge_of_the_host_ties_nothing_that_goes_only_where_there_is_one():
    assert tie({"d": {"type": "nic", "nictype": "bridged", "parent": "br0"}}, bridges_there=True) == ""
    assert tie({"d": {"type": "nic", "nictype": "physical", "parent": "eth1"}}, bridges_there=True) != ""


@pytest.mark.parametrize(
    ("changes", "asked", "live"),
    [
        ({}, "", True),
        ({"mode": "live-migrate"}, "", True),
        ({"mode": "migrate"}, "live-migrate", True),
        ({"mode": "migrate"}, "", False),
        ({}, "migrate", False),
        ({"stateful": False}, "live-migrate", False),
        ({"running": False}, "", False),
        ({"instance_type": "container"}, "", False),
    ],
)
def test_who_moves_with_his_memory(changes, asked, live):
    one = Evacuee(1, "v1", **{"stateful": True, "instance_type": "virtual-machine", **changes})
    assert moves_live(one, asked) is live


def test_nobody_waits_for_the_priorities_of_a_tenant() -> None:
    tenants = [Evacuee(n, f"{p}{n}", p, priority=n, restricted=True) for p, n in (("a", 9), ("a", 8), ("b", 1))]
    found = in_turn([*tenants, Evacuee(2, "db", priority=-1)])
    assert [[one.name for one in turn] for turn in found] == [["db"], ["a9", "b1"], ["a8"]]
