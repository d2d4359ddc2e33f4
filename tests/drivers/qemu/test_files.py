"""What a client's SFTP requests become on their way to an agent."""

from __future__ import annotations

import pytest

from incus_actors.drivers.qemu.files import from_root


def request(kind: int, *texts: bytes) -> bytes:
    return bytes([kind, 0, 0, 0, 7]) + b"".join(len(text).to_bytes(4, "big") + text for text in texts)


@pytest.mark.parametrize(
    ("sent", "passed"),
    [
        (request(13, b"root/x"), request(13, b"/root/x")),
        (request(3, b"x") + b"flags", request(3, b"/x") + b"flags"),
        (request(18, b"/a", b"b"), request(18, b"/a", b"/b")),
        (request(20, b"target", b"link"), request(20, b"target", b"/link")),
        (request(6, b"handle", b"data"),) * 2,
        (request(13, b"cut off")[:-1],) * 2,
        (b"\x0d",) * 2,
    ],
    ids=["remove", "open", "rename", "symlink", "write", "too short", "no number"],
)
def test_paths_begin_at_the_root(sent: bytes, passed: bytes) -> None:
    assert from_root(sent) == passed
