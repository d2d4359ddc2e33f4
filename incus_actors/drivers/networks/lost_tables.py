"""Brings back the nftables tables of nics and proxies, from the files that say what running instances have.

Called by drivers/networks/bridge.py. Must never wait for an instance: its root decides how long a change of its nics takes, and has
no filters meanwhile.
"""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Collection, Sequence
from pathlib import Path

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.lxc import device_notes
from incus_actors.drivers.networks import nft
from incus_actors.drivers.networks.netlink import in_thread
from incus_actors.drivers.networks.nic_tables import IFB, nic_rules

log = logging.getLogger(__name__)

_MADE = re.compile(r"^table (\S+ \S+) \{$", re.MULTILINE)


async def restore(files: Sequence[Path], there: Collection[str]) -> list[str]:
    """Load what these files (`nics.json`, `nat.nft`) want and is not among the tables `there`; return what has failed."""
    wanted = await in_thread(lambda: {path: _text(path) for path in files})
    lost = {path: text for path, text in wanted.items() if any(one not in there for one in _MADE.findall(text))}
    if not lost:
        return []
    try:
        await nft.load("".join(lost.values()))  # all at once: each transaction takes its time
        together = True
    except DriverError as error:
        log.info("tables of instances are loaded one by one: %s", error)
        together = False
    problems = []
    for path, text in lost.items():
        try:
            await _follow(path, text if together else "")
        except DriverError as error:
            problems.append(f"{path.parent.name}: {error}")
    return problems


async def _follow(path: Path, loaded: str) -> None:
    """Load until that is what is wanted: it may have been changed or removed just before we loaded it. Raises DriverError."""
    while (text := _text(path)) != loaded:
        gone = "".join(f"table {one} {{}}\ndelete table {one}\n" for one in _MADE.findall(loaded))
        await nft.load(gone + text)
        loaded = text


def _text(path: Path) -> str:
    if path.suffix == ".json":
        return "".join(nic_rules(nic) for nic in device_notes.read(path).values() if _has_end(nic))
    try:
        return path.read_text()
    except FileNotFoundError:  # it has stopped
        return ""


def _has_end(nic: dict[str, str]) -> bool:
    """Return whether a nic has its interfaces on the host: notes are written first, and outlive a crash of the machine."""
    try:
        socket.if_nametoindex(nic["host_name"])
        socket.if_nametoindex(nic.get(IFB, "lo"))
    except OSError:
        return False
    return True
