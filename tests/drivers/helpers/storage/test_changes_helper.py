"""What has changed in a tenant's tree, however that looks."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from incus_actors.drivers.helpers.storage import changes_helper
from incus_actors.drivers.helpers.storage.changes_helper import FAILED, main, write_down


def test_a_list_that_is_not_whole_is_none(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Ten thousand directories within each other made one of 12 GiB in the host's memory. What a killed program had not listed by then was
    taken for gone, also in the copy."""
    tree, notes = tmp_path / "tree", tmp_path / "notes"
    notes.mkdir()
    (tree / ("x" * 200)).mkdir(parents=True)
    monkeypatch.setattr(sys, "argv", ["", str(tree), str(notes), "0"])
    assert main() == 0
    assert capfd.readouterr().out == "changed"
    monkeypatch.setattr(changes_helper, "LISTING_BYTES_MAX", 100)
    assert main() == 0
    assert capfd.readouterr().out == "changed", "else a volume with such a list could never be removed"
    monkeypatch.setattr(sys, "argv", ["", str(tree), str(notes), "0", "--", "true"])
    assert main() == FAILED
    assert "too long, or too many" in capfd.readouterr().err


def test_who_was_killed_has_not_written_everything_down() -> None:
    assert write_down(["sh", "-c", "kill -9 $$"], [b"file"], runs=True) == (FAILED, [])


def test_a_directory_that_was_away_while_it_was_to_be_read_comes_the_next_time(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    """Its files counted as copied, and were missing in every copy until somebody changed them."""
    tree, notes = tmp_path / "tree", tmp_path / "notes"
    notes.mkdir()
    (tree / "site").mkdir(parents=True)
    (tree / "site/page").write_text("welcome")
    (tree / "other").write_text("as it was")
    tar = "tar --create --file=- --no-recursion --null --files-from=-"

    def written(command: str) -> bytes:
        monkeypatch.setattr(sys, "argv", ["", str(tree), str(notes), "0", "--", "sh", "-c", f"cd {tree}; {command}"])
        assert main() == 0
        return capfdbinary.readouterr().out

    assert b"welcome" not in written(f"mv site away; {tar}; mv away site; exit 2")
    rest = written(tar)
    assert (b"welcome" in rest, b"as it was" in rest) == (True, False)
