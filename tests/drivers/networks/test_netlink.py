from __future__ import annotations

import asyncio
import os
import subprocess
import threading
from pathlib import Path

import pytest

from incus_actors.drivers.networks import netlink
from incus_actors.drivers.networks.netlink import NamespaceNetwork, in_namespace, in_thread_with_others

pytestmark = pytest.mark.real


def test_our_own_interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also after a look that ended before all was told: a container may have millions."""
    network = NamespaceNetwork(os.getpid())
    try:
        with monkeypatch.context() as few:
            few.setattr(netlink, "INTERFACES_MAX", 0)
            few.setattr(netlink, "ADDRESSES_MAX", 0)
            assert network.interfaces() == {}
        found = network.interfaces()
    finally:
        network.close()
    assert set(found) == {entry.name for entry in Path("/sys/class/net").iterdir()}
    assert found["lo"].type == "loopback"
    assert found["lo"].counters["bytes_received"] >= 0


def test_another_namespace_and_the_way_back() -> None:
    before = os.readlink("/proc/self/ns/net")
    sleeper = subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "ip link set lo name 'l\x1bo' up; echo up; sleep 60"], stdout=subprocess.PIPE
    )
    try:
        assert sleeper.stdout is not None
        sleeper.stdout.readline()
        network = NamespaceNetwork(sleeper.pid)
        found = network.interfaces()
        network.close()
        sleeper.stdout.close()
    finally:
        sleeper.kill()
        sleeper.wait()
    assert list(found) == ["l?o"]  # root inside names them, and operators' terminals show that
    assert found["l?o"].addresses[0].address == "127.0.0.1"
    assert os.readlink("/proc/self/ns/net") == before
    assert os.readlink("/proc/thread-self/ns/net") == before


def test_a_process_that_is_gone() -> None:
    with pytest.raises(OSError, match="No such file"):
        NamespaceNetwork(4_000_000)
    with pytest.raises(OSError, match=r"Invalid argument|not permitted"):
        in_namespace("/proc/self/ns/uts", 0x40000000, lambda: 0)


async def test_who_ask_together_go_to_a_thread_together_and_fail_alone() -> None:
    def fails() -> int:
        raise ProcessLookupError

    asks = (threading.get_ident, fails, *[threading.get_ident] * 8)
    first, failed, *others = await asyncio.gather(*map(in_thread_with_others, asks), return_exceptions=True)
    assert isinstance(failed, ProcessLookupError)
    assert set(others) == {first} != {threading.get_ident()}
