"""Limits of projects, with the texts that a real Incus 6.0.4 gave to the same requests."""

from __future__ import annotations

import re
from collections.abc import Mapping

import pytest
from msgspec.structs import replace

from incus_actors.domain import project_limits as limits
from incus_actors.domain.project_limits import Growth
from incus_actors.domain.project_rules import Subject, volume_subject
from incus_actors.errors import MemberError

ROOT = {"root": {"type": "disk", "path": "/", "pool": "def"}}


def one(
    name: str = "c1", kind: str = "container", devices: Mapping[str, Mapping[str, str]] | None = None, **config: str
) -> Subject:
    return Subject(name, kind, {k.replace("__", "."): v for k, v in config.items()}, devices or ROOT)


def sized(name: str, size: str) -> Subject:
    return one(name, devices={"root": {**ROOT["root"], "size": size}})


def copied(size: str, mode: str, copies: str) -> Subject:
    return replace(sized("c1", size), config={"user.actors.ha": mode, "user.actors.ha.copies": copies})


@pytest.mark.parametrize(
    ("project", "text"),
    [
        ({"limits.instances": "1"}, 'Reached maximum number of instances in project "p"'),
        (
            {"limits.instances": "5", "limits.containers": "1"},
            'Reached maximum number of instances of type "container" in project "p"',
        ),
        ({"limits.containers": "2", "limits.virtual-machines": "0", "limits.instances": "2"}, ""),
        ({}, ""),
    ],
)
def test_room_for_one_more(project, text):
    if not text:
        return limits.check_room("p", project, [one()], "container")
    with pytest.raises(MemberError, match=f"^{re.escape(text)}$"):
        limits.check_room("p", project, [one()], "container")
    return None


NO_CONFIG = 'Instance "c2" in project "p" has no "{}" config, either directly or via a profile'


@pytest.mark.parametrize(
    ("key", "limit", "subjects", "text"),
    [
        ("memory", "1GiB", [one(limits__memory="512MiB"), one("c2", limits__memory="512MiB")], ""),
        (
            "memory",
            "1GiB",
            [one(limits__memory="512MiB"), one("c2", limits__memory="600MiB")],
            'Reached maximum aggregate value "1GiB" for "limits.memory" in project "p"',
        ),
        ("memory", "1GiB", [one("c2")], limits.USAGE + NO_CONFIG.format("limits.memory")),
        (
            "memory",
            "1GiB",
            [one("c2", limits__memory="50%")],
            limits.USAGE + 'Failed parsing "limits.memory" for instance "c2" in project "p"',
        ),
        ("cpu", "2", [one(limits__cpu="1"), one("c2", limits__cpu="1")], ""),
        (
            "cpu",
            "2",
            [one(limits__cpu="1"), one("c2", limits__cpu="2")],
            'Reached maximum aggregate value "2" for "limits.cpu" in project "p"',
        ),
        (
            "cpu",
            "2",
            [one("c2", limits__cpu="0-1")],
            limits.USAGE + 'Failed parsing "limits.cpu" for instance "c2" in project "p"',
        ),
        (
            "processes",
            "150",
            [one(limits__processes="100"), one("c2", limits__processes="100")],
            'Reached maximum aggregate value "150" for "limits.processes" in project "p"',
        ),
        (
            "disk",
            "1GiB",
            [one("c2")],
            limits.USAGE + 'Instance "c2" in project "p" has no "size" config set on the root device either directly or'
            " via a profile",
        ),
        ("disk", "1GiB", [sized("c1", "100MiB"), volume_subject("v", "def", "900MiB")], ""),
        (
            "disk",
            "1GiB",
            [sized("c1", "200MiB"), volume_subject("v", "def", "900MiB")],
            'Reached maximum aggregate value "1GiB" for "limits.disk" in project "p"',
        ),
        (
            "disk",
            "1GiB",
            [volume_subject("v", "def", "")],
            limits.USAGE + 'Custom volume "v" in project "p" has no "size" config set',
        ),
        ("disk.pool.fast", "1GiB", [sized("c1", "2GiB"), volume_subject("v", "fast", "900MiB")], ""),
        (
            "disk.pool.fast",
            "1GiB",
            [volume_subject("v", "fast", "2GiB")],
            'Reached maximum aggregate value "1GiB" for "limits.disk.pool.fast" in project "p"',
        ),
        ("memory", "1GiB", [volume_subject("v", "def", "")], ""),
        (
            "disk",
            "1GiB",
            [volume_subject("v", "def", "0")],
            limits.USAGE + 'Custom volume "v" in project "p" has no "size" config set',
        ),
        (
            "disk",
            "1GiB",
            [sized("c1", "0MiB")],
            limits.USAGE
            + 'Instance "c1" in project "p" has no "size" config set on the root device either directly or via a profile',
        ),
        (
            "processes",
            "100",
            [one(limits__processes="-1000000"), one("c2", limits__processes="200")],
            limits.USAGE
            + 'Instance "c1" in project "p" has no "limits.processes" config, either directly or via a profile',
        ),
        ("disk", "6GiB", [copied("400MiB", "auto", "3")], ""),
        (
            "disk",
            "1GiB",
            [copied("400MiB", "copy", "2")],
            'Reached maximum aggregate value "1GiB" for "limits.disk" in project "p"',
        ),
        (
            "disk",
            "1GiB",
            [copied("250MiB", "copy", "1")],  # and what is kept of it on both members
            'Reached maximum aggregate value "1GiB" for "limits.disk" in project "p"',
        ),
        ("disk", "1GiB", [copied("200MiB", "copy", "1")], ""),
        ("disk", "1GiB", [copied("600MiB", "off", "3")], ""),
        (
            "disk",
            "1GiB",
            [sized("c1", "100MiB"), sized("c2", "2GiB")],
            'Reached maximum aggregate value "1GiB" for "limits.disk" in project "p"',
        ),
    ],
)
def test_what_instances_are_given_together(key, limit, subjects, text):
    project = {f"limits.{key}": limit}
    if not text:
        return limits.check_aggregates("p", project, subjects)
    with pytest.raises(MemberError, match=f"^{re.escape(text)}$"):
        limits.check_aggregates("p", project, subjects)
    return None


@pytest.mark.parametrize(("state", "total"), [({}, "564.0MiB"), ({"size.state": "600MiB"}, "664.0MiB")])
def test_a_machine_counts_with_the_room_for_its_memory(state, total):
    """As a real Incus 6.0.4 adds it up."""
    root = {"type": "disk", "path": "/", "pool": "def", "size": "64MiB", **state}
    with pytest.raises(MemberError, match=f'current total is "{total}"'):
        limits.check_new_limits(
            "p", {}, {"limits.disk": "1MiB"}, [Subject("v1", "virtual-machine", {}, {"root": root})]
        )


@pytest.mark.parametrize(
    ("key", "limit", "text"),
    [
        (
            "containers",
            "0",
            (
                'Can\'t change "limits.containers" in project "p": "limits.containers" is too low: there currently are 1'
                ' instances of type container in project "p"'
            ),
        ),
        (
            "instances",
            "0",
            (
                'Can\'t change limits.instances in project "p": "limits.instances" is too low: there currently are 1 total'
                ' instances in project "p"'
            ),
        ),
        ("memory", "256MiB", '"limits.memory" is too low: current total is "512.0MiB"'),
        ("cpu", "1", '"limits.cpu" is too low: current total is "2"'),
        (
            "processes",
            "5",
            'Instance "c1" in project "p" has no "limits.processes" config, either directly or via a profile',
        ),
        ("memory", "512MiB", ""),
        ("virtual-machines", "0", ""),
    ],
)
def test_a_limit_below_what_is_there(key, limit, text):
    present = [one(limits__memory="512MiB", limits__cpu="2")]
    if not text:
        return limits.check_new_limits("p", {}, {f"limits.{key}": limit}, present)
    with pytest.raises(MemberError, match=f"^{re.escape(text)}$"):
        limits.check_new_limits("p", {}, {f"limits.{key}": limit}, present)
    limits.check_new_limits("p", {f"limits.{key}": limit}, {f"limits.{key}": limit}, present)  # it was so before
    return None


def test_volumes_are_no_instances():
    present = [one(), volume_subject("v", "def", "")]
    limits.check_new_limits("p", {}, {"limits.instances": "1"}, present)
    assert [limits.disk_of(subject) for subject in present] == [("def", ""), ("def", "")]
    with pytest.raises(MemberError, match=r'^Custom volume "v" in project "p" has no "size" config set$'):
        limits.check_new_limits("p", {}, {"limits.disk": "1GiB"}, present[1:])
    limits.check_new_limits("p", {}, {"limits.disk.pool.def": "0"}, [sized("c1", "1GiB")])


def test_what_a_change_takes():
    project = {"limits.memory": "10GiB", "limits.instances": "5", "limits.cpu": "9"}
    old, new = one(limits__memory="1GiB", limits__cpu="2"), one(limits__memory="3GiB", limits__cpu="1")
    rest = [one("c2", limits__memory="2GiB", limits__cpu="2")]
    assert limits.growth("p", project, [new], [old], rest) == [Growth("limits.memory", "10GiB", 2 << 30, 5 << 30)]
    assert limits.growth("p", project, [new], [], rest) == [
        Growth("limits.instances", "5", 1, 3),
        Growth("limits.cpu", "9", 1, 6),
        Growth("limits.memory", "10GiB", 3 << 30, 5 << 30),
    ]
    returning = replace(old, becomes=one(limits__memory="9GiB", limits__cpu="1"))
    with pytest.raises(MemberError, match="Reached maximum aggregate value"):
        limits.check_aggregates("p", project, [returning, *rest])


def test_machines_need_no_limit_of_processes() -> None:
    """They can't be given one."""
    limits.check_aggregates("p", {"limits.processes": "9"}, [one(limits__processes="9"), one("v", "virtual-machine")])
