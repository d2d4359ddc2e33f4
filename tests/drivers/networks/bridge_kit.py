"""A network as the tests ask for it, and what the kernel shows of it."""

from __future__ import annotations

import json
import subprocess

from netns_kit import ip

from incus_actors.drivers.networks.bridge import NetworkSpec

CONFIG = {"ipv4.address": "10.99.1.1/24", "ipv4.nat": "true", "ipv6.address": "fd42:99::1/64", "ipv6.nat": "true"}
HWADDR = "10:66:6a:aa:bb:cc"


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
