"""A daemon imports the release that it was started with, whatever is on the disk by then."""

from __future__ import annotations

import compileall
import shutil
import sys
from importlib import import_module, invalidate_caches
from pathlib import Path

import pytest

from incus_actors.daemon import kept_code


@pytest.mark.parametrize("compiled", ["yes", "no", "stale"])
def test_an_upgrade_on_the_disk_changes_nothing(compiled: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"kept_{compiled}"
    package = tmp_path / name
    (package / "room").mkdir(parents=True)
    files = [
        package / one for one in ("__init__.py", "changed.py", Path("room", "__init__.py"), Path("room", "removed.py"))
    ]
    for file in files:
        file.write_text("RELEASE = 'older'" if compiled == "stale" else "RELEASE = 1")
    if compiled != "no":
        compileall.compile_dir(package, quiet=1)
    if compiled == "stale":
        for file in files:
            file.write_text("RELEASE = 1")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))

    kept_code.keep(import_module(name))
    (package / "changed.py").write_text("RELEASE = 'the next'")
    shutil.rmtree(package / "room")
    invalidate_caches()

    assert import_module(f"{name}.changed").RELEASE == 1
    assert import_module(f"{name}.room.removed").RELEASE == 1
