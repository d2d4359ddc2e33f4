"""Tells the switches of a network behind which port a MAC address is now, as QEMU does after a migration.

Owns the frame (a RARP request, RFC 903) and when it is sent; called when an instance has come from another member. Without it frames for
an instance that says nothing by itself go to its old server until the switch forgets, for minutes. This host itself asks only once a
second for an address that it is waiting for, so the instance is asked for those, too. Must never hold up a start.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from incus_actors.drivers.networks.netlink import in_thread

_log = logging.getLogger(__name__)

PAUSES_S: Final = (0.0, 0.1, 0.2, 0.7)  #: before each of them: one frame may be lost, or come before the address
ARP: Final = 0x0806
RARP: Final = 0x8035
_FRAME_BYTES_MIN: Final = 60
_PROBES_MAX: Final = 64  #: somebody may be scanning the network


def frame(hwaddr: str) -> bytes:
    """Return the broadcast in which a station asks for its own address: nobody answers, and every switch learns where it is."""
    station = bytes.fromhex(hwaddr.replace(":", ""))
    request = struct.pack("!HHBBH6s4x6s4x", 1, 0x0800, 6, 4, 3, station, station)
    return (b"\xff" * 6 + station + struct.pack("!H", RARP) + request).ljust(_FRAME_BYTES_MIN, b"\0")


def probe(hwaddr: str, own: bytes, address: str) -> bytes:
    """Return the question to one station whether it has an IPv4 address (RFC 5227); the kernel takes its answer for the one it waits for."""
    request = struct.pack("!HHBBH6s4x6x4s", 1, 0x0800, 6, 4, 1, own, socket.inet_aton(address))
    return (bytes.fromhex(hwaddr.replace(":", "")) + own + struct.pack("!H", ARP) + request).ljust(
        _FRAME_BYTES_MIN, b"\0"
    )


def _awaited(interface: str) -> list[str]:
    """Return the IPv4 addresses behind an interface for which the kernel has asked in vain. Raises OSError."""
    rows = (line.split() for line in Path("/proc/thread-self/net/arp").read_text().splitlines()[1:])
    return [row[0] for row in rows if row[2] == "0x0" and row[-1] == interface][:_PROBES_MAX]


async def announce(stations: Sequence[tuple[str, str]]) -> None:
    """Announce (interface of the host, MAC address behind it) four times within a second. What can't be sent is logged."""
    for pause_s in PAUSES_S:
        await asyncio.sleep(pause_s)
        await in_thread(partial(_send, stations))  # closing such a socket waits for the kernel


def _send(stations: Sequence[tuple[str, str]]) -> None:
    for interface, hwaddr in stations:
        try:
            with socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK) as raw:
                raw.bind((interface, 0))
                raw.sendto(frame(hwaddr), (interface, RARP))
                for address in _awaited(interface):
                    raw.sendto(probe(hwaddr, raw.getsockname()[4], address), (interface, ARP))
        except OSError as error:
            _log.warning("%s can't be announced on %s: %s", hwaddr, interface, error)
