"""A network as the tests ask for it, and what the kernel shows of it."""

from __future__ import annotations

import json
import shutil
import subprocess

from netns_kit import inside, ip

from incus_actors.drivers.networks.bridge import NetworkSpec

CONFIG = {"ipv4.address": "10.99.1.1/24", "ipv4.nat": "true", "ipv6.address": "fd42:99::1/64", "ipv6.nat": "true"}
HWADDR = "10:66:6a:aa:bb:cc"

HOSTS = {"default_c1.eth0": "10:66:6a:00:00:05,10.99.1.77,c1", "default_c2.eth0": "10:66:6a:00:00:06,10.99.1.78,c2"}


def spec(name: str = "br0", kind: str = "bridge", hosts: dict[str, str] | None = None, **changes: str) -> NetworkSpec:
    config = {**(CONFIG if kind == "bridge" else {}), **{k.replace("__", "."): v for k, v in changes.items()}}
    return NetworkSpec(name, kind, {k: v for k, v in config.items() if v}, HWADDR, hosts or {})


def link(name: str) -> dict:
    found = json.loads(ip("-d", "-j", "addr", "show", name, check=False) or "[]")
    return found[0] if found else {}


def addresses(name: str) -> set[str]:
    return {f"{a['local']}/{a['prefixlen']}" for a in link(name)["addr_info"] if a["scope"] == "global"}


def rules() -> str:
    return subprocess.run(["nft", "list", "ruleset"], check=True, capture_output=True, text=True).stdout


def lease_of(name: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Ask for a lease as busybox in an instance does, without taking it."""
    busybox = shutil.which("busybox")
    return inside(name, busybox, "udhcpc", "-i", "eth0", "-n", "-q", "-t", "5", "-s", "/bin/true", *options)


def lookup(name: str, server: str = "10.99.1.1") -> str:
    return subprocess.run(
        [shutil.which("busybox"), "nslookup", name, server], capture_output=True, text=True, timeout=60, check=False
    ).stdout
