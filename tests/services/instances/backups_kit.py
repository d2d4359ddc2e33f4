"""Exports and imports of instances, and archives that were tampered with."""

from __future__ import annotations

import io
import re
import tarfile
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import yaml
from instance_kit import Machine, chunks, ignore

from incus_actors.model.instances import InstanceBackupsPost


def content(machine: Machine, name: str, snapshot: str = "") -> Path:
    root = machine.volume(name)
    return (root.parent.parent / "containers-snapshots" / name / snapshot if snapshot else root) / "rootfs/etc/content"


async def export(machine: Machine, of: str = "c1", **fields: Any) -> bytes:
    backups, told = machine.instances.backups, list[str]()
    wish = backups.check_new("default", of, InstanceBackupsPost(**fields))
    await backups.create(
        "default", of, wish, None, lambda stage, _percent, _speed, text: told.append(f"{stage} {text}")
    )
    assert re.match(r"create_backup \d", told[-1]), "the client says what it is"
    return backups.file("default", of, wish.name).read_bytes()


async def take_in(machine: Machine, data: bytes, name: str = "", pool: str = "", *, limited: bool = False) -> None:
    imports = machine.instances.imports
    upload = await imports.save_upload(chunks(data, 100_000), "default")
    try:
        await imports.restore("default", name, pool, upload, ignore, limited=limited)
    finally:
        upload.unlink()


async def take_in_passing(machine: Machine, data: bytes, name: str = "", *, limited: bool = False) -> None:
    """As a request brings it: all has come before the operation begins."""
    imports, come = machine.instances.imports, list[bytes]()

    async def body() -> AsyncIterator[bytes]:
        async for chunk in chunks(data, 100_000):
            come.append(chunk)
            yield chunk

    run = await imports.take(body(), partial(imports.restore, "default", name, "", limited=limited), "default")
    assert sum(map(len, come)) == len(data)
    await run(ignore)


def changed(data: bytes, change: Callable[[dict[str, Any]], object], *more: tarfile.TarInfo) -> bytes:
    """The archive with another index.yaml, and more entries at its end."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(data)) as old, tarfile.open(fileobj=buffer, mode="w") as new:
        for entry in old:
            file = old.extractfile(entry) if entry.isreg() else None
            if entry.name == "backup/index.yaml" and file is not None:
                index = yaml.safe_load(file)
                change(index)
                text = yaml.safe_dump(index).encode()
                entry.size, file = len(text), io.BytesIO(text)  # type: ignore[assignment]
            new.addfile(entry, file)
        for entry in more:
            new.addfile(entry)
    return buffer.getvalue()


def nothing(_index: dict[str, Any]) -> None:
    """Leave the index as it is."""


def assert_nothing_left(machine: Machine, *names: str) -> None:
    rows = machine.database.query("SELECT name FROM instances UNION SELECT name FROM storage_volumes WHERE type = 0")
    assert sorted(row[0] for row in rows) == sorted(names)
    assert sorted(path.name for path in machine.volume("c1").parent.iterdir()) == sorted(names)
