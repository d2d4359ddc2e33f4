"""log.db: what survives, what is noticed, what is refused."""

from __future__ import annotations

import errno
import os
import sqlite3
from pathlib import Path

import pytest

from incus_actors.consensus.core.effects import WriteLog
from incus_actors.consensus.core.types import (
    EntryKind,
    HardState,
    SnapshotMark,
)
from incus_actors.consensus.storage import log_format as fmt
from incus_actors.consensus.storage.bootstrap import (
    NotEmptyError,
    create_standalone,
)
from incus_actors.consensus.storage.log_files import (
    AmnesiaError,
    LogFileDamagedError,
    LogFullError,
    LogIOError,
)
from incus_actors.consensus.storage.log_store import LogStore
from incus_actors.consensus.storage.log_tail import TailRecord

from .log_kit import OTHERS, Log, after, crash, crash_image, no_space, reopened


def test_a_standalone_log_begins_with_its_configuration(directory: Path) -> None:
    store = LogStore(directory)
    state = store.durable_state(0)
    store.close()
    assert (state.member_id, state.epoch, state.hard) == (1, 1, HardState(1, 0))
    assert [(e.index, e.term, e.kind) for e in state.entries] == [(1, 1, EntryKind.CONFIG)]
    assert state.incarnation != 0
    with pytest.raises(NotEmptyError):
        create_standalone(directory, address="again")


def test_writes_survive_a_crash(directory: Path) -> None:
    log = Log(directory)
    log.grow(5)
    log.write(hard=HardState(4, 2))
    copy = crash(directory, log)
    store = LogStore(copy)
    assert store.durable_state(0).entries == tuple(log.entries)
    assert store.hard == HardState(4, 2)
    store.close()


def test_truncation_and_a_crash_right_after_it_are_no_amnesia(directory: Path) -> None:
    log = Log(directory)
    log.grow(10)
    kept = log.entries[4]
    log.write(*after(kept.chain, 6, 2, term=2), truncate=6, hard=HardState(2, 0))
    copy = crash(directory, log)
    assert [e.term for e in reopened(copy)] == [1, 1, 1, 1, 1, 2, 2]


def test_the_tail_record_is_lowered_durably_before_a_truncation(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A crash between the lowering and the commit leaves the old log, which the lowered tail record accepts."""
    log = Log(directory)
    log.grow(10)

    def fail(*_: object) -> None:
        raise sqlite3.OperationalError("power cut")

    monkeypatch.setattr(log.store, "_truncate", fail)
    with pytest.raises(LogIOError):
        log.write(truncate=6)
    copy = crash(directory, log)
    assert len(reopened(copy)) == 11


def test_a_dropped_tail_of_the_write_ahead_log_is_noticed(directory: Path) -> None:
    log = Log(directory)
    log.grow(3)
    short = (directory / "log.db-wal").stat().st_size
    log.grow(3)
    copy = crash(directory, log)
    wal = copy / "log.db-wal"
    with wal.open("r+b") as file:
        file.truncate(short)
    with pytest.raises(AmnesiaError, match="ends at 4, but 7 was durable once"):
        LogStore(copy)


def test_a_bit_flip_in_the_write_ahead_log_is_noticed(directory: Path) -> None:
    log = Log(directory)
    log.grow(3)
    log.grow(3)
    copy = crash(directory, log)
    wal = copy / "log.db-wal"
    data = bytearray(wal.read_bytes())
    data[-200] ^= 1
    wal.write_bytes(data)
    with pytest.raises(AmnesiaError, match="was durable once"):
        LogStore(copy)


def test_a_vote_that_was_rolled_back_is_noticed(directory: Path) -> None:
    log = Log(directory)
    log.write(hard=HardState(5, 2))
    short = (directory / "log.db-wal").stat().st_size
    log.write(hard=HardState(6, 3))
    copy = crash(directory, log)
    with (copy / "log.db-wal").open("r+b") as file:
        file.truncate(short)
    with pytest.raises(AmnesiaError, match="term 5, but 6 was durable once"):
        LogStore(copy)


@pytest.mark.parametrize("call", ["pwrite", "fsync"])
def test_a_tail_record_without_space_lags_until_there_is_some(
    directory: Path, call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writing in place takes new blocks on some file systems. The batch is durable by then, so it counts."""
    log = Log(directory)
    log.grow(1)
    log.store.sync_tail_record()
    monkeypatch.setattr(os, call, no_space)
    log.grow(3)
    log.store.sync_tail_record()
    assert log.store.tail_record_lagged() > 0
    assert not log.store.failed
    lagging = crash_image(directory)
    assert len(reopened(lagging)) == 5
    monkeypatch.undo()
    log.store.sync_tail_record()
    copy = crash(directory, log)
    tail_record = TailRecord(copy / fmt.TAIL_RECORD_NAME)
    assert tail_record.last is not None
    assert tail_record.last.index == 5
    tail_record.close()


def test_a_sync_of_the_tail_record_that_failed_is_not_believed_the_next_time(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failed fsync the page counts as clean: the next fsync alone would say "done" without writing it."""
    log = Log(directory)
    log.grow(1)
    monkeypatch.setattr(os, "fsync", no_space)
    log.store.sync_tail_record()
    monkeypatch.undo()
    calls: list[str] = []
    pwrite, fsync = os.pwrite, os.fsync
    monkeypatch.setattr(os, "pwrite", lambda *given: calls.append("pwrite") or pwrite(*given))
    monkeypatch.setattr(os, "fsync", lambda *given: calls.append("fsync") or fsync(*given))
    log.store.sync_tail_record()
    assert "pwrite" in calls
    assert calls[-1] == "fsync"
    log.store.close()


@pytest.mark.parametrize("call", ["pwrite", "fsync"])
def test_a_truncation_waits_until_the_tail_record_is_lowered(
    directory: Path, call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = Log(directory)
    log.grow(10)
    kept = log.entries[4]
    new = after(kept.chain, 6, 2, term=2)
    monkeypatch.setattr(os, call, no_space)
    for _ in range(2):
        with pytest.raises(LogFullError, match=r"tail\.wit"):
            log.write(*new, truncate=6, hard=HardState(2, 0))
    mark = SnapshotMark(4, 1, b"another!", OTHERS, 2)
    with pytest.raises(LogFullError, match=r"tail\.wit"):
        log.store.install(mark, 2, keep_suffix=False)
    assert not log.store.failed
    assert len(reopened(crash_image(directory))) == 11
    monkeypatch.undo()
    log.write(*new, truncate=6, hard=HardState(2, 0))
    copy = crash(directory, log)
    assert [e.term for e in reopened(copy)] == [1, 1, 1, 1, 1, 2, 2]


def test_a_tail_record_that_fails_otherwise_stops_everything(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(*_: object) -> int:
        raise OSError(errno.EIO, "Input/output error")

    log = Log(directory)
    monkeypatch.setattr(os, "pwrite", fails)
    with pytest.raises(OSError, match="Input/output error"):
        log.grow(1)
    assert log.store.tail_record_lagged() == 0
    monkeypatch.undo()
    monkeypatch.setattr(os, "fsync", fails)
    log.store._record_tail()
    with pytest.raises(OSError, match="Input/output error"):
        log.store.close()
    monkeypatch.undo()
    again = Log(directory)  # it was released all the same
    again.grow(1)
    again.store.failed = True
    monkeypatch.setattr(os, "fsync", fails)
    again.store.close()  # the failure was reported when it happened
    monkeypatch.undo()
    LogStore(directory).close()


def test_a_full_disk_is_a_clean_rollback(directory: Path) -> None:
    log = Log(directory)
    pages = log.store._db.execute("PRAGMA page_count").fetchone()[0]
    log.store._db.execute(f"PRAGMA max_page_count={pages + 2}")
    last = log.entries[-1]
    big = after(last.chain, last.index + 1, 3, size=50_000)
    with pytest.raises(LogFullError):
        log.write(*big)
    assert not log.store.failed
    log.store._db.execute("PRAGMA max_page_count=100000")
    log.write(*big)
    log.store.close()
    assert len(reopened(directory)) == 4


def test_after_an_error_nothing_is_written_any_more(directory: Path) -> None:
    log = Log(directory)
    last = log.entries[-1]
    with pytest.raises(LogIOError, match="can't follow"):
        log.write(*after(last.chain, 7, 1))
    with pytest.raises(LogIOError, match="earlier write failed"):
        log.grow(1)
    log.store.close()


def test_compaction_moves_the_begin_and_keeps_the_configuration(directory: Path) -> None:
    log = Log(directory)
    log.grow(10)
    mark = log.store.compact(6)
    assert (mark.index, mark.configuration_index) == (6, 1)
    assert mark.configuration.old[0].address == "here"
    assert log.store.compact(3) == mark
    log.grow(1)
    log.store.close()
    store = LogStore(directory)
    with pytest.raises(LogFileDamagedError, match="begins after 6"):
        store.durable_state(5)
    assert [e.index for e in store.durable_state(6).entries] == [7, 8, 9, 10, 11, 12]
    store.close()


@pytest.mark.parametrize("same", [True, False])
def test_an_installed_snapshot_keeps_only_a_suffix_that_follows_it(directory: Path, same: bool) -> None:
    log = Log(directory)
    log.grow(5)
    entry = log.entries[3]
    mark = SnapshotMark(4, entry.term, entry.chain if same else b"another!", OTHERS, 2)
    log.store.install(mark, 2, keep_suffix=True)
    copy = crash(directory, log)
    store = LogStore(copy)
    assert store.generation == 2
    assert store.snapshot == mark
    assert [e.index for e in store.durable_state(4).entries] == ([5, 6] if same else [])
    store.close()


def test_who_was_given_its_state_knows_that_until_a_write_says_otherwise(directory: Path) -> None:
    log = Log(directory)
    log.grow(5)
    entry = log.entries[3]
    log.store.install(SnapshotMark(4, entry.term, entry.chain, OTHERS, 2), 2, keep_suffix=True, origin=7)
    store = LogStore(crash(directory, log))
    durable = store.durable_state(4)
    assert (durable.copied_from, durable.copied_at) == (7, 4)
    store.write([WriteLog(1, 0, HardState(9, 0), None, (), 4)])
    store.close()
    store = LogStore(store.directory)
    assert (store.durable_state(4).copied_from, store.copied) == (0, (0, 0))
    store.close()


def test_an_install_that_fails_leaves_the_old_world(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log(directory)
    log.grow(5)

    def fail(*_: object) -> None:
        raise sqlite3.OperationalError("power cut")

    monkeypatch.setattr(fmt, "write_meta", fail)
    with pytest.raises(LogIOError):
        log.store.install(SnapshotMark(4, 1, b"another!", OTHERS, 2), 2, keep_suffix=True)
    monkeypatch.undo()
    copy = crash(directory, log)
    assert len(reopened(copy)) == 6
