"""A station that has come, on a real pair of interfaces between two namespaces."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces: run as root")

HOST = """
import asyncio, socket, subprocess, time
from incus_actors.drivers.networks import announcements

def sh(command):
    return subprocess.check_output(command, shell=True, text=True)

guest = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
guest.stdout.readline()
inside = f"nsenter --net=/proc/{guest.pid}/ns/net"
sh(f"ip link add br0 type veth peer eth0 address 10:66:6a:00:00:07 netns {guest.pid}; {inside} ip link set eth0 up")
sh("ip link set br0 up; ip address add 10.50.1.1/24 dev br0; ip ntable change name arp_cache dev br0 retrans 60000")
socket.socket(type=socket.SOCK_DGRAM).sendto(b"", ("10.50.1.7", 9))
time.sleep(0.05)
sh(f"{inside} ip address add 10.50.1.7/24 dev eth0")
print(sh("ip -4 neighbour"))
announcements.PAUSES_S = (0, 0.1)
asyncio.run(announcements.announce([("br0", "10:66:6a:00:00:07")]))
print(sh("ip -4 neighbour"))
"""


def test_who_was_asked_for_before_it_came_is_found_at_once() -> None:
    """The kernel would ask again after a second (here: a minute), which was added to the stop of a moved container."""
    said = subprocess.check_output(["unshare", "--net", sys.executable, "-c", HOST], text=True, timeout=30)
    before, after = said.strip().split("\n\n")
    assert "INCOMPLETE" in before
    assert "lladdr 10:66:6a:00:00:07" in after
