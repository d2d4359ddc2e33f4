"""The commands of a live migration."""

from __future__ import annotations

from typing import Any

import pytest

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.qemu.live import transfer


async def test_a_machine_that_outruns_its_move_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A boot sector had 2 GB sent of its 64 MiB, and there was no end."""
    passes = iter(range(100))

    async def ask(*_given: object) -> object:
        count = next(passes)
        return {"status": "active", "ram": {"dirty-sync-count": count}, "cpu-throttle-percentage": min(10 * count, 99)}

    monkeypatch.setattr(transfer, "SLOWEST_S", 0)
    monkeypatch.setattr(transfer.Transfer, "_ask", ask)
    nobody: Any = None
    with pytest.raises(DriverError, match="faster than that can be sent"):
        await transfer.Transfer(nobody, "v1")._until_migration("pre-switchover")
    assert next(passes) > 10 + transfer.SLOWEST_PASSES
