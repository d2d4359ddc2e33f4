"""Volumes that leave while their instance runs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from incus_actors.actors.instances import departures
from incus_actors.actors.instances.departures import Departure
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.base import TAR
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec


async def test_who_holds_a_directory_does_not_keep_the_others_from_leaving(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Two at a time leave a member that is evacuated: it waited a day for what root of an instance never gave."""

    @contextlib.asynccontextmanager
    async def readable(_volume: VolumeSpec, _snapshot: str) -> AsyncIterator[Path]:
        yield tmp_path

    async def held(_path: Path, _notes: Path, *, still: bool) -> AsyncGenerator[bytes, None]:
        yield b"begin"
        await asyncio.Event().wait()

    monkeypatch.setattr(departures, "changes_of", held)
    monkeypatch.setattr(departures, "SILENT_S", 0.01)
    host: Any = SimpleNamespace(storage={"dir": SimpleNamespace(readable=readable)})
    volume = VolumeSpec(PoolSpec("local"), "c1")
    leaving = Departure(host, host, volume, [], None, tmp_path / "notes", lambda _size: None, _form=TAR)
    chunks = leaving._difference("")
    assert await anext(chunks) == b"begin"
    with pytest.raises(DriverError, match="it may hold a directory"):
        await anext(chunks)


async def test_a_move_after_one_that_failed_sends_everything_again(tmp_path: Path) -> None:
    """It went on from the notes of the first: the new place got only what had changed since, and the old one was removed."""
    (tmp_path / "volume").mkdir()
    (tmp_path / "volume/old").write_text("precious")

    @contextlib.asynccontextmanager
    async def readable(_volume: VolumeSpec, _snapshot: str) -> AsyncIterator[Path]:
        yield tmp_path / "volume"

    host: Any = SimpleNamespace(storage={"dir": SimpleNamespace(readable=readable, stream_formats=(TAR,))})
    volume = VolumeSpec(PoolSpec("local"), "c1")
    for _ in range(2):
        leaving = Departure(host, host, volume, [], None, tmp_path / "notes", lambda _size: None)
        assert b"precious" in b"".join([chunk async for chunk in leaving.stream([TAR])])
