from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.real

#: A gateway and a neighbour of each family that don't answer, one that is known, and one that nobody asks about
SETUP = """set -e
ip link add e0 type veth peer name e1
ip address add 10.9.0.1/24 dev e0
ip address add fd09::1/64 dev e0 nodad
ip link set e0 up
ip link set e1 up
sysctl -qw net.ipv4.neigh.e0.retrans_time_ms=60000 net.ipv6.neigh.e0.retrans_time_ms=60000
ip route add 10.8.0.0/24 via 10.9.0.254
ip neighbour add 10.9.0.3 lladdr 02:00:00:00:00:03 dev e0
exec "$@"
"""
TRY = """
import socket, subprocess
from incus_actors.drivers.networks.neighbours import forget_unresolved

def known():
    lines = subprocess.check_output(["ip", "neighbour"], text=True).splitlines()
    print(*sorted(line.split()[0] for line in lines if not line.startswith("fe80")))

for host in ("10.9.0.2", "10.9.0.4", "10.8.0.5", "fd09::2"):
    socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM).sendto(b"", (host, 9))
known()
forget_unresolved(["m2.example", "192.0.2.1", "10.9.0.77", "10.9.0.2", "10.9.0.3", "10.8.0.5", "fd09::2"])
known()
"""


def test_only_unanswered_entries_on_the_way_to_the_hosts_are_forgotten() -> None:
    command = ["unshare", "--net", "sh", "-c", SETUP, "sh", sys.executable, "-c", TRY]
    before, after = subprocess.check_output(command, text=True).splitlines()
    assert before == "10.9.0.2 10.9.0.254 10.9.0.3 10.9.0.4 fd09::2"
    assert after == "10.9.0.3 10.9.0.4"
