"""Starting, stopping, pausing, rebuilding and protecting instances, one and all, with the stock client."""

from __future__ import annotations

import http.client
import json
import socket

import pytest


def states(incus) -> dict[str, str]:
    return dict(line.split(",") for line in incus("list", "-f", "csv", "-c", "ns").split())


def test_all_of_them_at_once_on_every_member(incus) -> None:
    for number in (1, 2, 3):
        incus("init", "tiny", f"a{number}", "--target", f"m{number}")
    incus("start", "--all")
    assert set(states(incus).values()) == {"RUNNING"}
    incus("pause", "--all")
    assert set(states(incus).values()) == {"FROZEN"}
    incus("resume", "--all")
    incus("restart", "--all", "--force")
    assert set(states(incus).values()) == {"RUNNING"}
    incus("stop", "--all", "--timeout", "30")
    assert set(states(incus).values()) == {"STOPPED"}


@pytest.mark.parametrize("place", ["m1", "m2"])
def test_paused_in_the_middle_and_going_on(incus, place) -> None:
    incus("launch", "tiny", "p", "--target", place)
    incus("exec", "p", "--", "sh", "-c", "(while :; do echo x; sleep 0.05; done) >/tmp/log 2>&1 &")
    incus("pause", "p")
    assert incus.fails("exec", "p", "--", "true") == "Error: Instance is frozen"
    assert "already frozen" in incus.fails("pause", "p")
    before = len(incus("file", "pull", "p/tmp/log", "-"))
    assert len(incus("file", "pull", "p/tmp/log", "-")) == before
    incus("start", "p")
    assert states(incus) == {"p": "RUNNING"}


def test_ephemeral_protected_and_rebuilt(incus, unified) -> None:
    incus("launch", "tiny", "short", "--ephemeral")
    incus("stop", "short", "--force")
    incus("launch", "tiny", "safe", "-c", "security.protection.delete=true", "--target", "m3")
    assert states(incus) == {"safe": "RUNNING"}
    assert "protected" in incus.fails("delete", "-f", "safe")
    incus("config", "unset", "safe", "security.protection.delete")
    incus("start", "safe")
    incus("exec", "safe", "--", "touch", "/root/old")
    assert "must be stopped" in incus.fails("rebuild", "tiny", "safe")
    incus("stop", "safe", "--force")
    incus("rebuild", "tiny", "safe")
    assert incus.fails("file", "pull", "safe/root/old", "-") == "Error: file does not exist"
    incus("rename", "safe", "other")
    incus("start", "other")
    assert incus("exec", "other", "--", "hostname") == "other\n"


def test_what_an_instance_is_told_through_its_socket(incus) -> None:
    """Its configuration and nothing of others; asked from the host, through the mount that only it has."""
    incus("launch", "tiny", "guest", "--target", "m2", "-c", "user.colour=red", "-c", "limits.processes=90")
    listing = incus("exec", "guest", "--", "ls", "-l", "/dev/incus/sock")
    assert listing.startswith("srw-rw-rw-")
    state = json.loads(incus("query", "/1.0/instances/guest/state"))
    connection = http.client.HTTPConnection("incus")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(f"/proc/{state['pid']}/root/dev/incus/sock")
    connection.request("GET", "/1.0/config/user.colour")
    assert connection.getresponse().read() == b"red"
    connection.request("GET", "/1.0/config/limits.processes")
    assert connection.getresponse().status == 403


DOCKER = """
config:
  security.nesting: "true"
  security.syscalls.intercept.mknod: "true"
  security.syscalls.intercept.setxattr: "true"
description: Docker
devices: {}
"""
KUBERNETES = """
config:
  boot.autostart: "true"
  limits.memory.swap: "false"
  linux.kernel_modules: ""
  raw.lxc: |
    lxc.apparmor.profile=unconfined
    lxc.mount.auto=proc:rw sys:rw cgroup:rw
    lxc.cgroup.devices.allow=a
    lxc.cap.drop=
  security.nesting: "true"
  security.privileged: "true"
description: Kubernetes
devices:
  kmsg: {path: /dev/kmsg, source: /dev/kmsg, type: unix-char}
  modules: {path: /lib/firmware, source: /usr/lib, readonly: "true", type: disk}
"""


def test_the_profiles_that_people_paste(incus) -> None:
    for name, text in (("docker", DOCKER), ("kubernetes", KUBERNETES)):
        incus("profile", "create", name)
        incus("profile", "edit", name, input=text)
        incus("launch", "tiny", name, "-p", "default", "-p", name)
    assert (
        incus("exec", "docker", "--", "sh", "-c", "mknod /root/null c 1 3 && echo x >/root/null && echo made")
        == "made\n"
    )
    bounds = incus("exec", "kubernetes", "--", "grep", "CapBnd", "/proc/1/status")
    assert int(bounds.split()[1], 16) & 1 << 25, "lxc.cap.drop= should have given sys_time back"
    incus("exec", "kubernetes", "--", "test", "-c", "/dev/kmsg")
    incus("delete", "-f", "docker", "kubernetes")
    incus("profile", "delete", "docker")
    incus("profile", "delete", "kubernetes")
