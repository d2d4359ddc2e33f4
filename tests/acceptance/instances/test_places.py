"""Snapshots, copies and moves of instances with the stock client, from a member that has the instance and one that hasn't."""

from __future__ import annotations

import json

import pytest


def test_snapshots_copies_and_moves(incus, cluster, incus_on) -> None:
    incus("launch", "tiny", "a1", "--target", "m2", "-c", "user.colour=blue")
    incus("exec", "a1", "--", "sh", "-c", "echo 1 >/root-file")
    incus("snapshot", "create", "a1", "s0")
    incus("exec", "a1", "--", "sh", "-c", "echo 2 >/root-file")
    incus("snapshot", "create", "a1", "s0", "--reuse")
    incus("snapshot", "create", "a1")
    incus("snapshot", "rename", "a1", "snap0", "s1")
    assert [row["name"] for row in json.loads(incus("snapshot", "list", "a1", "-f", "json"))] == ["s0", "s1"]
    assert incus("list", "a1", "-f", "csv", "-c", "nsSL").strip() == "a1,RUNNING,2,m2"
    assert "user.colour: blue" in incus("snapshot", "show", "a1", "s1")
    told = incus("info", "a1")
    for part in ("Location: m2", "PID: ", "Started: ", "Processes: ", "Memory (current): ", "127.0.0.1/8", "| s1 "):
        assert part in told
    incus("exec", "a1", "--", "sh", "-c", "echo 3 >/root-file")

    incus("move", "a1", "--target", "m3")
    assert incus("list", "a1", "-f", "csv", "-c", "nsSL").strip() == "a1,RUNNING,2,m3"
    assert incus("exec", "a1", "--", "cat", "/root-file").strip() == "3"
    incus("snapshot", "restore", "a1", "s1")
    assert incus("exec", "a1", "--", "cat", "/root-file").strip() == "2"
    assert "same as current server" in incus.fails("move", "a1", "--target", "m3")

    incus("copy", "a1/s0", "a2", "--target", "m1")
    incus("start", "a2")
    assert incus("exec", "a2", "--", "cat", "/root-file").strip() == "2"
    assert incus("config", "get", "a2", "user.colour").strip() == "blue"
    assert incus("config", "get", "a1", "volatile.uuid") != incus("config", "get", "a2", "volatile.uuid")
    incus("move", "a2", "a3", "--target", "m2")
    assert incus("list", "a3", "-f", "csv", "-c", "nsL").strip() == "a3,RUNNING,m2"


@pytest.mark.timeout(300)
def test_to_other_servers_and_back(servers, incus_on, unified, client_configuration) -> None:
    """Two servers that know nothing of each other, and the client's three ways between them."""
    lab = servers(2)
    one, other = (incus_on(member) for member in lab.members)
    for name, member, client in zip("ab", lab.members, (one, other), strict=True):
        member.client.run("PATCH", "/1.0", {"config": {"core.https_address": member.https_address}})
        member.client.run("POST", "/1.0/storage-pools", {"name": "default", "driver": "dir", "config": {}})
        devices = {"root": {"type": "disk", "path": "/", "pool": "default"}}
        member.client.run("PATCH", "/1.0/profiles/default", {"devices": devices})
        token = client("config", "trust", "add", "me", "-q").split()[-1]
        one("remote", "add", name, token, "--accept-certificate")
    try:
        one("image", "import", str(unified), "--alias", "tiny")
        for mode in ("pull", "push", "relay"):
            one("image", "copy", "a:tiny", "b:", "--mode", mode, "--alias", mode)
            assert one("image", "list", "b:", "-f", "csv", "-c", "l").strip() == mode
            one("image", "delete", f"b:{mode}")
        one("init", "a:tiny", "b:from-there")  # a private image: with a secret for it
        one("delete", "b:from-there")
        one("launch", "tiny", "a:c1", "-c", "user.colour=blue")
        one("exec", "a:c1", "--", "sh", "-c", "echo 1 >/root/f; ln /root/f /root/g")
        one("snapshot", "create", "a:c1", "s0")
        assert "CRIU isn't installed" in one.fails("copy", "a:c1", "b:c1")
        for mode in ("pull", "push", "relay"):
            one("copy", "a:c1", f"b:{mode}", "--stateless", "--mode", mode)
        one("exec", "a:c1", "--", "sh", "-c", "echo 2 >/root/f")
        one("copy", "a:c1", "b:pull", "--stateless", "--refresh")
        assert one("list", "b:", "-f", "csv", "-c", "nsS").split() == [
            "pull,STOPPED,1",
            "push,STOPPED,1",
            "relay,STOPPED,1",
        ]
        one("start", "b:pull")
        assert one("exec", "b:pull", "--", "cat", "/root/g").strip() == "2"
        assert "exclusive access" in one.fails("copy", "a:c1", "b:pull", "--stateless", "--refresh")
        one("move", "b:push", "a:home")
        assert one("config", "get", "a:home", "user.colour").strip() == "blue"
        one("storage", "volume", "create", "a:default", "v")
        one("storage", "volume", "copy", "a:default/v", "b:default/v")
        one("storage", "volume", "move", "a:default/v", "b:default/w", "--mode", "push")
        assert one("storage", "volume", "list", "b:default", "type=custom", "-f", "csv", "-c", "n").split() == [
            "v",
            "w",
        ]
    finally:
        for name in "ab":
            for found in one("list", f"{name}:", "-f", "csv", "-c", "n").split():
                one("delete", "-f", f"{name}:{found}")
            one("remote", "remove", name)


def test_to_another_cluster_and_back_through_a_member_that_has_nothing(incus, servers, incus_on) -> None:
    lab = servers(1)
    lab.bootstrap()
    for name, client in (("near", incus), ("far", incus_on(lab.members[0]))):
        incus("remote", "add", name, client("config", "trust", "add", "me", "-q").split()[-1], "--accept-certificate")
    try:
        incus("init", "tiny", "c1", "--target", "m3")
        incus("snapshot", "create", "c1", "s0")
        incus("move", "near:c1", "far:c1", "--mode", "relay")  # only the client reaches both labs
        incus("move", "far:c1", "near:c2", "--target", "m2", "--mode", "relay")
        assert incus("list", "-f", "csv", "-c", "nSL").split() == ["c2,1,m2"]
    finally:
        for name in ("near", "far"):
            incus("remote", "remove", name)
        trusted = dict(row.split(",") for row in incus("config", "trust", "list", "-f", "csv", "-c", "nf").splitlines())
        incus("config", "trust", "remove", trusted["me"])


SCRIPTLET = """
def instance_placement(request, candidate_members):
    if request.name == "never":
        fail("Invalid name")
    memory = [get_cluster_member_state(one.server_name).sysinfo.total_ram for one in candidate_members]
    if len(memory) == 3 and get_cluster_member_resources("m2").cpu.total:
        set_target("m3")
"""


def test_administrators_say_where_instances_go(incus) -> None:
    """Whoever asks: what other members know of themselves is asked for there."""
    key = "instances.placement.scriptlet"
    assert "instance_placement:1:5: Parse error" in incus.fails("config", "set", f"{key}=-", input="def (")
    incus("config", "set", f"{key}=-", input=SCRIPTLET)
    try:
        for number in (1, 2):
            incus("init", "tiny", f"s{number}")
        incus("init", "tiny", "s3", "--target", "m1")
        refused = incus.fails("init", "tiny", "never")
    finally:
        incus("config", "unset", key)
    assert incus("list", "-f", "csv", "-c", "nL").split() == ["s1,m3", "s2,m3", "s3,m1"]
    assert refused.endswith("Failed instance placement scriptlet: Failed to run: fail: Invalid name")
