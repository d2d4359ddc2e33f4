"""Doors that stand in helpers of their own, tried where nothing of the real host can be hit.

Run as a program, `doors_kit.py DOOR DIRECTORY`, once with all values: they are JSON on standard input, what came of them is JSON on
standard output. `DIRECTORY/rootfs` is an instance's, `DIRECTORY/source` a directory to mount.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import socket
import sys
from pathlib import Path
from typing import Any

HELPERS = Path(__file__).parents[2] / "incus_actors/drivers/helpers"
CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
MS_REC_PRIVATE = 0x4000 | 1 << 18

libc = ctypes.CDLL(None, use_errno=True)


def leave(namespace: int) -> None:
    if libc.unshare(namespace) < 0:
        raise OSError(ctypes.get_errno(), "unshare")


def mount_at_target(directory: Path, values: list[str]) -> list[str]:
    """Mount a directory at each of them, as from inside; return where mounts have come, as the host sees it."""
    import mount_helper

    leave(CLONE_NEWNS)
    if libc.mount(b"none", b"/", None, ctypes.c_ulong(MS_REC_PRIVATE), None) < 0:
        raise OSError(ctypes.get_errno(), "mount")
    request = {"source": str(directory / "source"), "recursive": "", "readonly": "", "idmap": ""}
    trees = [mount_helper.cloned(request, -1)[0] for _ in values]
    before = Path("/proc/self/mountinfo").read_text().splitlines()
    with open("/proc/self/mountinfo") as mounts:
        os.chroot(directory / "rootfs")
        os.chdir("/")
        for tree, value in zip(trees, values, strict=True):
            with contextlib.suppress(mount_helper.Refused, OSError, ValueError):
                mount_helper.mount_at_target(tree, {"target": value}, True)
        return [line.split()[4] for line in mounts.read().splitlines() if line not in before]


def enter(directory: Path, values: list[str]) -> list[str]:
    """Write "x" into each, read it and remove it; return what was read."""
    import files_helper

    files_helper.enter([("users", "host"), ("owner", "single"), ("rootfs", str(directory / "rootfs"))])
    wish = {"type": "file", "write": "overwrite", "owner": "single", **dict.fromkeys(("uid", "gid", "mode"), "")}
    found = []
    for value in values:
        for work in (files_helper.put, files_helper.get, files_helper.delete):
            ours, theirs = socket.socketpair()
            with ours:
                if work is files_helper.put:
                    ours.sendall(b"x")
                ours.shutdown(socket.SHUT_WR)
                with theirs, contextlib.suppress(OSError, ValueError):
                    work(theirs, {**wish, "path": value})
                with contextlib.suppress(ConnectionResetError):  # a refused "x" is left unread
                    while data := ours.recv(1 << 16):
                        found.append(data.decode("latin-1"))
    return found


def host_name(directory: Path, values: list[str]) -> list[list[Any]]:
    """Have nics whose end on the host is called like that, and like what is there; return what was there before and after."""
    leave(CLONE_NEWNET)
    sys.path.insert(0, str(HELPERS / "networks"))
    import network_links
    import network_nics
    from pyroute2 import IPRoute

    def there() -> list[Any]:
        return sorted([link.get_attr("IFLA_IFNAME"), link.get_attr("IFLA_IFALIAS") or ""] for link in ip.get_links())

    with IPRoute() as ip:
        for name in ("eth0", "theirs"):
            ip.link("add", ifname=name, kind="veth", peer={"ifname": f"{name}-peer"})
        ip.link("set", index=ip.link_lookup(ifname="theirs")[0], ifalias="of another nic")
        before, made = there(), 0
        nics = network_nics.Nics(network_links.Links(ip))
        request = {
            "mark": "of this nic",
            "kind": "bridged",
            "parent": "",
            "peer": "peer",
            "temporary": "temporary",
            "name": "eth0",
        }
        request |= {"hwaddr": "", "mtu": 0, "queue": 0, "pid": 0, "rate_bytes": 0, "bridge": "", "routes": []}
        for value in ["harmless", "eth0", "theirs", "lo", *values]:
            for work in (nics.nic_remove, nics.nic_pair, nics.nic_remove):
                with contextlib.suppress(Exception):  # whatever it is refused with: what is there in the end counts
                    work({**request, "host_name": value})
                made += len(there()) > len(before)
        return [before, there(), [made]]


if __name__ == "__main__":
    sys.path.insert(0, str(HELPERS))
    answer = {"mount_at_target": mount_at_target, "enter": enter, "host_name": host_name}[sys.argv[1]](
        Path(sys.argv[2]), json.load(sys.stdin)
    )
    sys.stdout.write(json.dumps(answer))
    sys.stdout.flush()
    os._exit(0)  # nothing may be imported any more
