"""A real dnsmasq on a real bridge: leases, names, and its life."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest
from netns_kit import needs_network, station

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.networks.dnsmasq import Dnsmasq, read_leases

from .bridge_kit import HOSTS, lease_of, lookup, spec

pytestmark = [pytest.mark.real, needs_network]


async def test_the_address_of_a_nic_that_is_gone_is_free(driver, process):
    """A tenant gave his nic one MAC address after the other, and each kept its lease for an hour."""
    assert await driver.serve(process, spec(hosts={**HOSTS, "p_c3.eth0": "10:66:6a:00:00:99,c3"}))
    with station("br0") as first, station("br0", "10:66:6a:00:00:99") as stranger:
        for name in (first, stranger):
            assert "obtained" in lease_of(name).stderr
        for _ in range(2):  # it asks again before it is taken out
            assert "obtained" in lease_of(stranger).stderr
            await driver.serve(process, spec(hosts={**HOSTS, "p_c3.eth0": "10:66:6a:00:00:98,c3"}))
            async with asyncio.timeout(30):
                while [lease.hwaddr for lease in driver.leases("br0")] != ["10:66:6a:00:00:05"]:
                    await asyncio.sleep(0.01)


async def test_leases_and_names(driver, process):
    assert await driver.serve(process, spec(hosts=HOSTS))
    with station("br0") as first:
        done = lease_of(first)
        assert "lease of 10.99.1.77 obtained" in done.stdout + done.stderr
    assert [(x.address, x.hwaddr, x.hostname) for x in driver.leases("br0")] == [
        ("10.99.1.77", "10:66:6a:00:00:05", "c1")
    ]
    assert "10.99.1.77" in lookup("c1.incus")
    assert "10.99.1.1" in lookup("_gateway.incus")
    with station("br0", "10:66:6a:00:00:99") as stranger:
        assert "obtained" in lease_of(stranger).stderr + lease_of(stranger).stdout
        done = lease_of(stranger, "-x", "0x3d:ff0102030405")
        assert "obtained" in done.stderr + done.stdout
    assert len(driver.leases("br0")) == 2, "who says that he is many has one address"


def test_what_is_known_of_leases(tmp_path):
    """As dnsmasq 2.90 writes them, to clients with the three kinds of DUID."""
    (tmp_path / "dnsmasq.leases").write_text(
        "0 10:66:6a:00:00:05 10.9.0.5 c5 01:10:66:6a:00:00:05\n"
        "duid 00:01:00:01:32:ba:dc:f6:26:41:b5:68:49:58\n"
        "0 9 fd42::1 c9 00:01:00:01:00:00:00:01:10:66:6A:00:00:ff\n"
        "0 8 fd42::2 * 00:03:00:01:10:66:6a:00:00:09\n"
        "0 7 fd42::3 * 00:02:00:00:ab:11:31:32:33:34:35:36:37:38\n"
    )
    assert [(one.address, one.hwaddr, one.hostname, one.claimed_hwaddr) for one in read_leases(tmp_path)] == [
        ("10.9.0.5", "10:66:6a:00:00:05", "c5", ""),
        ("fd42::1", "", "c9", "10:66:6a:00:00:ff"),
        ("fd42::2", "", "", "10:66:6a:00:00:09"),
        ("fd42::3", "", "", ""),
    ]


async def test_hosts_follow_without_a_restart(driver, process):
    await driver.serve(process, spec())
    pid = process._identity.pid
    await driver.serve(process, spec(hosts={"default_c1.eth0": "10:66:6a:00:00:05,10.99.1.42,c1"}))
    assert process._identity.pid == pid
    with station("br0") as one:
        done = lease_of(one)
        assert "lease of 10.99.1.42 obtained" in done.stdout + done.stderr
    with pytest.raises(DriverError, match="Unsafe name"):
        await driver.serve(process, spec(hosts={"../x": "y"}))


async def test_the_next_daemon_takes_it_over(driver, process):
    await driver.serve(process, spec())
    pid = process._identity.pid
    process.release()
    again = Dnsmasq(driver.directory_of("br0"))
    await driver.serve(again, spec())
    assert again._identity.pid == pid
    await driver.serve(again, spec(dns__domain="example"))
    assert again._identity.pid != pid
    signal.pidfd_send_signal(again._pidfd, signal.SIGKILL)
    await again.ended()
    assert not again.running
    await driver.serve(again, spec(ipv4__address="none", ipv6__address="none"))
    assert not again.running
    again.release()


async def test_who_finds_a_pid_file_finds_the_pid(driver, process, monkeypatch):
    """dnsmasq makes the file before it writes it: who looked too early could never end the process."""
    real, looks = Path.read_text, []

    def slow(path, *args, **kwargs):
        if path.name == "dnsmasq.pid" and len(looks) < 3:
            looks.append(path)
            return ""
        return real(path, *args, **kwargs)

    monkeypatch.setattr(Path, "read_text", slow)
    await driver.serve(process, spec())
    assert len(looks) == 3
    assert process.pid > 0


async def test_removal_ends_a_process_of_an_earlier_daemon(driver, process):
    await driver.serve(process, spec())
    await driver.remove("br0")
    assert not process.running


@pytest.mark.parametrize(("raw", "text"), [("foo=bar", "bad option"), ("dhcp-range=x", "bad dhcp-range")])
async def test_what_dnsmasq_refuses_is_told(driver, process, raw, text):
    with pytest.raises(DriverError, match=f"^The DNS and DHCP service exited prematurely: exit status 1 .*{text}"):
        await driver.serve(process, spec(raw__dnsmasq=raw))
    assert await driver.serve(process, spec())
