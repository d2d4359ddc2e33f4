"""Modules and folders stay small enough to be read at a glance."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import incus_actors

MODULES = [path for path in Path(incus_actors.__file__).parent.rglob("*.py") if path.name != "__init__.py"]
TESTS = list(Path(__file__).parent.rglob("*.py"))
LINES_MAX = 450
MODULES_MAX = 25


def test_no_module_is_too_long() -> None:
    assert not {str(path): lines for path in MODULES + TESTS if (lines := path.read_text().count("\n")) > LINES_MAX}


def test_no_folder_is_too_full() -> None:
    counts = Counter(str(path.parent) for path in MODULES)
    assert not {folder: count for folder, count in counts.items() if count > MODULES_MAX}
