"""What rsync may take when a tenant says who sends."""

from __future__ import annotations

import subprocess
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from incus_actors.drivers import rsync


async def test_its_memory_has_an_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rsync, "_converse", converse := AsyncMock())
    await rsync.receive(tmp_path, AsyncMock(), whole=True, of_tenant=True)
    _wire, *command = converse.call_args.args
    asked = [*command[: command.index("--server") - 1], "sh", "-c", "ulimit -d"]
    assert int(subprocess.check_output(asked)) << 10 == rsync.TENANT_MEMORY_BYTES
    assert converse.call_args.kwargs["within"].patient
