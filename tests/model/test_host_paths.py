"""Tenants read no paths of the host, and all of their own."""

from __future__ import annotations

from pathlib import Path

import pytest

from incus_actors.errors import MemberError
from incus_actors.gateway.events.hub import EventHub
from incus_actors.gateway.operations import Operation, Operations
from incus_actors.model.caller import Caller
from incus_actors.model.host_paths import told_to

TENANT = Caller("tls", "ab12", "", projects=frozenset({"blue"}), trusted=True)
HERE = Path("/srv/one")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("[Errno 28] No space: '/srv/one/images/tmp1'", "[Errno 28] No space: '.../tmp1'"),
        ("tar -C /other/storage-pools/p/custom/blue_v: exit status 2", "tar -C .../blue_v: exit status 2"),
        ("left: /sys/fs/cgroup/cpu/incus-actors-1f/c-a, /srv/one/", "left: .../c-a, .../one"),
        ("Bad time \x1b[2J\r\x9b\nof ä", "Bad time ?[2J??\nof ä"),
        ("/sys/fs/cgroup/pids/pids.max: permission denied", ""),
        ('/srv/one2/x, "/1.0/storage-pools/p/volumes", https://example.org/incus-actors/x', ""),
    ],
)
def test_what_is_left_out(text: str, shown: str) -> None:
    assert told_to(TENANT, text, HERE) == (shown or text)
    assert told_to(Caller("unix", "root", "@", trusted=True), text, HERE) == text


async def test_nor_do_operations_tell() -> None:
    async def fail(_operation: Operation) -> None:
        raise MemberError("/srv/one/backups/7 is full")

    operations = Operations(EventHub(location=str), member_id=lambda: 1, location=str, directory=HERE)
    operation = operations.create(kind="task", description="", project="blue", run=fail, caller=TENANT)
    await operation.wait()
    assert operation.err == ".../7 is full"
