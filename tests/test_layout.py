"""Modules and folders stay small enough to be read at a glance, and names say one thing each."""

from __future__ import annotations

import re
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


def defined(pattern: str) -> list[str]:
    return [name for path in MODULES for name in re.findall(pattern, path.read_text(), re.MULTILINE)]


def test_no_two_errors_have_one_name() -> None:
    """Who catches the wrong one of two is told by nobody."""
    assert [name for name, count in Counter(defined(r"^class (\w+Error)\b")).items() if count > 1] == []


def test_public_names_are_words_of_the_field() -> None:
    """These once meant something that nobody would search for; `place` is left to placement."""
    private = re.compile(r"(?:^|_)(?:witness|audience|last_words|making|following|standings?|who|places?)(?:_|$)")
    names = defined(r"^(?:class |(?:    )?(?:async )?def )([A-Za-z]\w*)") + [path.stem for path in MODULES]
    found = {name for name in names if private.search(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower())}
    assert found <= {"place", "place_copy", "PlaceInstance", "in_one_place"}
