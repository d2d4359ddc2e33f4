"""How databases begin, are joined with and replaced: a crash in between leaves one that is whole."""

from __future__ import annotations

from pathlib import Path

import pytest

from incus_actors.consensus.storage import log_format as fmt
from incus_actors.consensus.storage.bootstrap import (
    NotEmptyError,
    build_replacement,
    create_joiner,
    create_standalone,
    exists,
    finish_replacement,
    replace_database,
)
from incus_actors.consensus.storage.log_files import LogLockedError
from incus_actors.consensus.storage.log_store import LogStore

from .log_kit import OTHERS


def test_a_joiner_knows_the_cluster_and_is_no_voter(tmp_path: Path) -> None:
    directory = tmp_path / "database"
    with pytest.raises(ValueError, match="must not join as a voter"):
        create_joiner(directory, cluster_id=b"c" * 16, epoch=3, member_id=1, configuration=OTHERS)
    create_joiner(directory, cluster_id=b"c" * 16, epoch=3, member_id=4, configuration=OTHERS)
    store = LogStore(directory)
    state = store.durable_state(0)
    store.close()
    assert (state.cluster_id, state.epoch, state.member_id, state.entries) == (b"c" * 16, 3, 4, ())
    assert state.snapshot.configuration == OTHERS


def replace(directory: Path) -> Path:
    built = build_replacement(directory, cluster_id=b"c" * 16, epoch=1, member_id=4, configuration=OTHERS)
    return replace_database(directory, built)


def member_of(directory: Path) -> int:
    store = LogStore(directory)
    try:
        return store.member_id
    finally:
        store.close()


def test_a_database_is_replaced_and_the_old_one_kept_aside(directory: Path) -> None:
    (directory / "local.db").write_text("mine alone")
    aside = replace(directory)
    assert member_of(directory) == 4
    assert member_of(aside) == 1
    assert (directory / "local.db").read_text() == "mine alone"


def test_a_database_in_use_is_not_replaced(directory: Path) -> None:
    store = LogStore(directory)
    with pytest.raises(LogLockedError):
        replace(directory)
    store.close()
    assert member_of(directory) == 1


@pytest.mark.parametrize("renames", [0, 1, 2])
def test_a_crash_while_replacing_leaves_one_of_the_two(
    directory: Path, renames: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Power is cut after so many renames; the next start finishes what was decided."""
    done = 0
    rename = Path.rename

    def cut(self: Path, target: Path) -> Path:
        nonlocal done
        if done == renames:
            raise OSError("power cut")
        done += 1
        return rename(self, target)

    monkeypatch.setattr(Path, "rename", cut)
    with pytest.raises(OSError, match="power cut"):
        replace(directory)
    monkeypatch.undo()
    assert exists(directory)
    assert member_of(directory) == (1 if renames == 0 else 4)
    assert finish_replacement(directory) is None


def test_a_creation_that_was_cut_short_is_started_over(tmp_path: Path) -> None:
    directory = tmp_path / "database"
    directory.mkdir()
    fmt.open_connection(directory / "log.db").close()
    create_standalone(directory, address="here")
    assert member_of(directory) == 1


def test_a_state_without_a_log_is_never_a_fresh_member(tmp_path: Path) -> None:
    directory = tmp_path / "database"
    directory.mkdir()
    (directory / "global-1.db").write_bytes(b"")
    with pytest.raises(NotEmptyError, match="lost its log"):
        create_standalone(directory, address="here")


def test_a_joiner_keeps_its_ballast(tmp_path: Path) -> None:
    directory = tmp_path / "database"
    create_standalone(directory, address="here")
    (directory / "ballast").write_bytes(b"room")
    aside = replace(directory)
    assert (directory / "ballast").samefile(aside / "ballast")
