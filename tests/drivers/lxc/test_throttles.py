"""How fast a container may use a disk. What the kernel makes of it: test_settings.py."""

from __future__ import annotations

import pytest

from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.lxc import throttles


@pytest.mark.parametrize(
    ("text", "everywhere", "restricted"),
    [
        ("1B", ("bps", 1), ("bps", 1 << 20)),
        ("10MB", ("bps", 10_000_000), ("bps", 10_000_000)),
        ("1iops", ("iops", 1), ("iops", 100)),
        ("0B", ("bps", 0), ("bps", 0)),  # no limit
    ],
)
def test_nobody_waits_for_ever_in_a_restricted_project(
    text: str, everywhere: tuple[str, int], restricted: tuple[str, int]
) -> None:
    """Who waits for a page of memory may have locks of the kernel that others need."""
    assert throttles.parsed(text, restricted=False) == everywhere
    assert throttles.parsed(text, restricted=True) == restricted


def test_no_limit_on_one_disk_does_not_lift_that_of_another(tmp_path, monkeypatch):
    monkeypatch.setattr(throttles, "_block_device", lambda _: "8:0")
    devices = {rate: {"type": "disk", "source": str(tmp_path), "limits.read": rate} for rate in ("0B", "5MB")}
    spec = InstanceSpec("c", "default", tmp_path, tmp_path, tmp_path, config={}, devices=devices)
    assert throttles.wanted(spec) == {("8:0", "read", "bps"): 5_000_000}
