"""Networks over three members with the stock client: DHCP, DNS and NAT are real, nics come and go while containers run."""

from __future__ import annotations

import json
import re
import subprocess
import time

import pytest

from incus_actors.testing.lab.cluster import LabCluster, wait_for

DHCP = "udhcpc -i eth0 -n -q -t 8 -T 1 -s /etc/udhcpc.sh"
SCRIPT = """#!/bin/sh
[ "$1" = bound ] || exit 0
ip addr flush dev $interface
ip addr add $ip/$mask dev $interface
ip route replace default via $router dev $interface
: > /etc/resolv.conf
for d in $dns; do echo nameserver $d >> /etc/resolv.conf; done
[ -z "$domain" ] || echo search $domain >> /etc/resolv.conf
"""
#: liblxc, borrowed from the host, runs the tiny image inside a container.
NESTED = """
export PATH=$PATH:/host/bin LD_LIBRARY_PATH=/host/lib/$(uname -m)-linux-gnu
mkdir -p /var/lib/lxc/inner /root/mounted; cd /var/lib/lxc/inner; tar -xzf /root/tiny.tar.gz
printf 'lxc.%s\\n' rootfs.path=$PWD/rootfs rootfs.mount=/root/mounted net.0.type=empty mount.auto=proc apparmor.profile=unchanged >config
lxc-start inner; lxc-attach inner -- /bin/cat /proc/1/comm; lxc-stop -k inner
"""
SERVICE = """
cd /etc/systemd/system
printf '[Socket]\\nListenStream=79\\nAccept=yes\\n[Install]\\nWantedBy=sockets.target\\n' >who.socket
printf '[Service]\\nExecStart=/bin/hostname\\nStandardInput=socket\\n' >who@.service
systemctl enable --now who.socket
"""
OUTSIDE = "198.51.100.1"  #: on the lab's bridge, reached only through NAT; others rely on nobody having 192.0.2.1


@pytest.fixture(scope="module")
def lab():
    found = LabCluster.in_namespaces(3, prefix="anw")
    try:
        found.form()
        found.wait_until_healthy()
        assert found.network is not None
        gateway = f"{found.network.subnet}.254"
        subprocess.run(["ip", "addr", "add", f"{OUTSIDE}/32", "dev", found.network.bridge], check=True)
        for number in range(1, 4):
            enter = found.network.enter(number)
            subprocess.run([*enter, "ip", "route", "add", "default", "via", gateway], check=True)
        yield found
    finally:
        try:
            for member in found.online():
                for instance in member.client.get("/1.0/instances"):
                    subprocess.run(
                        ["incus", "delete", "-f", instance.rsplit("/", 1)[1]],
                        env={"INCUS_DIR": str(member.directory), "PATH": "/usr/bin:/bin", "HOME": "/root"},
                        check=False,
                        capture_output=True,
                    )
                break
        finally:
            found.destroy()


@pytest.fixture(scope="module")
def incus(lab, incus_on, unified):
    client = incus_on(lab.members[0])
    client("image", "import", str(unified), "--alias", "tiny")
    begin = time.monotonic()
    client("network", "create", "br0", "ipv4.address=10.140.0.1/24", "ipv4.nat=true", "ipv6.address=none")
    print(f"network over three members made in {time.monotonic() - begin:.2f} s (the goal is 0.5)")
    client("network", "attach-profile", "br0", "default", "eth0")
    return client


def dressed(incus, name: str) -> None:
    """Give a container the script that udhcpc needs, and an address."""
    incus("exec", name, "--", "sh", "-c", "cat > /etc/udhcpc.sh; chmod +x /etc/udhcpc.sh", input=SCRIPT)
    said = incus("exec", name, "--", "sh", "-c", f"{DHCP} 2>&1")
    assert "obtained" in said


def address(incus, name: str) -> str:
    state = json.loads(incus("query", f"/1.0/instances/{name}/state"))
    found = [a["address"] for a in state["network"]["eth0"]["addresses"] if a["family"] == "inet"]
    return found[0] if found else ""


@pytest.fixture(scope="module")
def pairs(incus, lab) -> None:
    """Two containers on each member, with addresses: n1a, n1b, n2a ..."""
    for number, member in enumerate(lab.members, 1):
        for part in "ab":
            incus("launch", "tiny", f"n{number}{part}", "--target", member.name)
            dressed(incus, f"n{number}{part}")


@pytest.fixture(scope="module")
def static(incus, pairs) -> str:
    """The address that n2b has for itself."""
    incus("config", "device", "override", "n2b", "eth0", "ipv4.address=10.140.0.200")
    incus("exec", "n2b", "--", "sh", "-c", f"{DHCP} 2>&1")
    return "10.140.0.200"


@pytest.mark.usefixtures("pairs")
def test_dhcp_dns_and_nat_on_every_member(incus, lab, incus_on) -> None:
    assert "  eth0:\n    network: br0\n    type: nic\n" in incus("profile", "show", "default")
    for number, member in enumerate(lab.members, 1):
        first, second = f"n{number}a", f"n{number}b"
        assert address(incus, first).startswith("10.140.0.")
        # by name, through the DNS of the network
        assert "1 packets received" in incus("exec", first, "--", "ping", "-c1", "-W20", second)
        # through NAT: the far end has no route back to 10.140.0.0/24
        assert "1 packets received" in incus("exec", first, "--", "ping", "-c1", "-W20", OUTSIDE)
        leases = json.loads(incus_on(member)("network", "list-leases", "br0", "-f", "json"))
        there = {lease["hostname"]: lease["location"] for lease in leases if lease["type"].upper() == "DYNAMIC"}
        assert there[first] == member.name
    rows = json.loads(incus("list", "-f", "json"))
    assert all(row["state"]["network"]["eth0"]["counters"]["bytes_sent"] > 0 for row in rows)
    table = incus("list", "-c", "n4", "-f", "csv")
    assert re.search(r"^n1a,10\.140\.0\.\d+ \(eth0\)$", table, re.MULTILINE)
    config = json.loads(incus("query", "/1.0/instances/n1a"))["config"]
    assert re.fullmatch(r"10:66:6a(:[0-9a-f]{2}){3}", config["volatile.eth0.hwaddr"])
    assert config["volatile.eth0.host_name"].startswith("veth")
    access_lists_decide(incus, lab.members[0].enter)


def access_lists_decide(incus, host: list[str]) -> None:
    """What a list of the bridge allows goes through, what it drops and what it doesn't name doesn't: out of n1a, and into it."""

    def goes(*command: str) -> bool:
        return subprocess.run(command, env=incus.environment, capture_output=True, timeout=60).returncode == 0

    out = ("incus", "exec", "n1a", "--", "ping", "-c1")
    into = (*host, "busybox", "ping", "-c1", "-W20", address(incus, "n1a"))
    assert goes(*into)
    incus("network", "acl", "create", "few")
    try:
        incus("network", "acl", "rule", "add", "few", "egress", "action=allow", f"destination={OUTSIDE}")
        incus("network", "set", "br0", "security.acls=few")
        assert goes(*out, "-W20", OUTSIDE)
        assert not goes(*out, "-W1", "10.140.0.1")
        assert not goes(*into[:-2], "-W1", into[-1])
        incus("network", "acl", "rule", "add", "few", "ingress", "action=allow", "source=10.140.0.1", "protocol=icmp4")
        assert goes(*into)
        incus(
            "network", "acl", "rule", "add", "few", "egress", "action=drop", f"destination={OUTSIDE}", "protocol=icmp4"
        )
        assert not goes(*out, "-W1", OUTSIDE)
        incus("network", "set", "br0", "security.acls.default.egress.action=allow")
        assert goes(*out, "-W20", "10.140.0.1")
    finally:
        incus("network", "unset", "br0", "security.acls.default.egress.action")
        incus("network", "unset", "br0", "security.acls")
        incus("network", "acl", "delete", "few")


@pytest.mark.timeout(900)  # the first of a run builds the image
@pytest.mark.usefixtures("pairs")
def test_what_distributions_ship_is_whole_on_the_network_and_has_containers_of_its_own(incus, debian, unified) -> None:
    incus("image", "import", str(debian.unified), "--alias", "debian")
    incus("launch", "debian", "d1", "-c", "security.nesting=true", "--target", "m2", timeout=120)
    try:
        inside = ("exec", "d1", "--")
        wait_for(lambda: incus.run(*inside, "test", "-S", "/run/dbus/system_bus_socket").returncode == 0, "D-Bus")
        assert incus.run(*inside, "systemctl", "is-system-running", "--wait").stdout == "running\n", incus(
            *inside, "systemctl", "--failed"
        )
        wait_for(lambda: address(incus, "d1").startswith("10.140.0."), "systemd-networkd has an address")
        for name in ("n2a", "n2a.incus"):
            wait_for(lambda name=name: incus.run(*inside, "getent", "hosts", name).returncode == 0, f"{name} is found")
        assert "1 received" in incus(*inside, "ping", "-c1", "-W20", "n2a")
        incus("config", "device", "add", "d1", "programs", "disk", "source=/usr", "path=/host", "readonly=true")
        incus("file", "push", str(unified), "d1/root/tiny.tar.gz")
        assert incus(*inside, "sh", "-ec", NESTED) == "init\n"
        incus(*inside, "sh", "-ec", SERVICE)
        mac = incus("config", "get", "d1", "volatile.eth0.hwaddr")
        incus("move", "d1", "--target", "m3", timeout=180)
        asked = (*inside, "bash", "-c", "cat </dev/tcp/127.0.0.1/79")
        wait_for(lambda: incus.run(*asked).stdout == "d1\n", "its service answers on the other member")
        assert incus(*inside, "cat", "/sys/class/net/eth0/address") == mac
        wait_for(lambda: incus.run(*inside, "ping", "-c1", "-W1", "n3a").returncode == 0, "it is on the bridge there")
        incus("stop", "d1", "--timeout", "60", timeout=90)
    finally:
        incus("delete", "-f", "d1")


def test_a_static_address(incus, static) -> None:
    assert address(incus, "n2b") == static
    said = incus.fails("config", "device", "set", "n2b", "eth0", "ipv4.address=10.9.0.1")
    assert said == (
        'Error: Invalid devices: Device validation failed for "eth0": '
        'Device IP address "10.9.0.1" not within network "br0" subnet'
    )
    incus("snapshot", "create", "n2b", "s0")
    incus("copy", "n2b/s0", "same", "--target", "m2")
    try:
        assert incus.fails("start", "same").startswith(
            'Error: Failed start validation for device "eth0": IP address "10.140.0.200" already defined on another NIC'
        )
        assert address(incus, "n2b") == static
        incus("config", "device", "set", "same", "eth0", "ipv4.address=10.140.0.201")
        incus("start", "same")
        for key in ("volatile.eth0.hwaddr", "volatile.uuid"):
            assert incus("config", "get", "same", key) != incus("config", "get", "n2b", key)
    finally:
        incus("delete", "-f", "same")


@pytest.mark.usefixtures("static")
def test_the_kernel_leads_to_a_static_address(incus, lab) -> None:
    server = "(while true; do echo hello | nc -l -p 80; done) >/dev/null 2>&1 &"
    incus("exec", "n2b", "--", "sh", "-c", server)
    device = ("web", "proxy", "listen=tcp:10.140.0.1:8090", "connect=tcp:0.0.0.0:80", "nat=true")
    incus("config", "device", "add", "n2b", *device)
    script = "exec 3<>/dev/tcp/10.140.0.1/8090 && head -1 <&3"
    command = [*lab.members[1].enter, "bash", "-c", script]
    wait_for(lambda: subprocess.run(command, capture_output=True, timeout=60).stdout == b"hello\n", "an answer")
    assert "Instance has no static IPv4 address" in incus.fails("config", "device", "add", "n1a", *device)


def test_a_change_that_is_rolled_back_leaves_no_warning(incus) -> None:
    assert "bad option" in incus.fails("network", "set", "br0", "raw.dnsmasq=nonsense")

    def resolved() -> bool:
        warnings = json.loads(incus("warning", "list", "--all", "-f", "json"))
        return all(one["status"] == "resolved" for one in warnings if one["type"] == "Network unavailable")

    wait_for(resolved, "the warning is resolved")


@pytest.mark.usefixtures("pairs")
def test_nics_come_and_go_while_it_runs(incus) -> None:
    def inside() -> str:
        return incus("exec", "n1a", "--", "ip", "-o", "link")

    assert incus.fails("network", "attach", "br0", "n1a", "more", "eth7") == (
        'Error: Failed add validation for device "more": Instance DNS name "n1a" conflict between "more" and "eth0"'
        " because both are connected to same network"
    )
    incus("network", "create", "br2", "ipv4.address=none", "ipv6.address=none")
    incus("network", "attach", "br2", "n1a", "more", "eth7")
    assert "eth7" in inside()
    incus("config", "device", "set", "n1a", "more", "limits.max=8Mbit")
    incus("network", "detach", "br2", "n1a", "more")
    assert "eth7" not in inside()
    incus("network", "delete", "br2")
    incus("config", "device", "add", "n1a", "p", "nic", "nictype=p2p", "name=p0")
    assert "p0" in inside()
    config = json.loads(incus("query", "/1.0/instances/n1a"))["config"]
    assert config["volatile.p.host_name"]
    incus("config", "device", "remove", "n1a", "p")
    config = json.loads(incus("query", "/1.0/instances/n1a"))["config"]
    assert not [key for key in config if key.startswith(("volatile.p.", "volatile.more."))]
    assert "1 packets received" in incus("exec", "n1a", "--", "ping", "-c1", "-W20", "10.140.0.1")


@pytest.mark.usefixtures("pairs")
def test_a_restart_of_the_daemon_interrupts_no_traffic(incus, lab, incus_on) -> None:
    member = lab.members[1]
    command = ["incus", "exec", "n2a", "--", "sh", "-c", "ping -i 0.2 -c 40 -W 1 n2b > /tmp/pings 2>&1 &"]
    subprocess.run(command, env=incus_on(member).environment, check=True, timeout=60, stdin=subprocess.DEVNULL)
    member.kill()
    member.start()
    member.wait_until_ready()
    wait_for(lambda: "packets transmitted" in incus_on(member)("exec", "n2a", "--", "cat", "/tmp/pings"), "40 pings")
    assert "40 packets transmitted, 40 packets received" in incus_on(member)("exec", "n2a", "--", "cat", "/tmp/pings")
    lab.wait_until_healthy()
    incus("exec", "n2a", "--", "sh", "-c", f"{DHCP} 2>&1")  # and DHCP still answers
    incus("restart", "n2a", "-f")
    dressed(incus, "n2a")


@pytest.mark.usefixtures("pairs")
def test_what_is_used_stays_and_bad_input_changes_nothing(incus) -> None:
    assert incus.fails("network", "delete", "br0") == "Error: The network is currently in use"
    used = json.loads(incus("query", "/1.0/networks/br0"))["used_by"]
    assert "/1.0/profiles/default" in used
    assert "/1.0/instances/n1a" in used
    before = incus("network", "list", "-f", "csv")
    for arguments in (
        ("br1", "ipv4.address=10.140.0.1/24"),
        ("br1", "ipv4.address=bogus"),
        ("a/b",),
        ("abcdefghijklmnop",),
        ("br1", "--type", "nope"),
        ("br1", "foo=bar"),
        ("br1", "bridge.external_interfaces=eth5"),
    ):
        assert incus.fails("network", "create", *arguments).startswith("Error: "), arguments
    assert incus("network", "list", "-f", "csv") == before
    assert "Network not found" in incus.fails("launch", "tiny", "bad", "-n", "nope")
    for device in ("nictype=bridged", "network=nope", "network=br0 mtu=x", "network=br0 nope=1"):
        assert incus.fails("config", "device", "add", "n1a", "x", "nic", *device.split()).startswith("Error: "), device


@pytest.mark.usefixtures("pairs")
def test_gone_without_a_trace(incus, lab) -> None:
    names = [f"n{number}{part}" for number in (1, 2, 3) for part in "ab"]
    incus("delete", "-f", *names)
    incus("profile", "device", "remove", "default", "eth0")
    incus("network", "delete", "br0")
    assert lab.network is not None
    for number in range(1, 4):
        enter = lab.network.enter(number)
        links = subprocess.run([*enter, "ip", "-o", "link"], capture_output=True, text=True, check=True).stdout
        assert len(links.splitlines()) == 2, links  # loopback and the uplink
        tables = subprocess.run([*enter, "nft", "list", "tables"], capture_output=True, text=True, check=True).stdout
        assert not tables, tables
