"""log.db: damage is noticed, told apart from a bad moment of the disk, and never repaired silently."""

from __future__ import annotations

import random
import sqlite3
from pathlib import Path

import pytest

from incus_actors.consensus.core.types import (
    HardState,
    SnapshotMark,
)
from incus_actors.consensus.storage import log_format as fmt
from incus_actors.consensus.storage.log_files import (
    AmnesiaError,
    LogFileDamagedError,
    LogLockedError,
)
from incus_actors.consensus.storage.log_store import LogStore

from .log_kit import OTHERS, Log, after, change_meta, reopened


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        ("UPDATE entries SET body = x'00' WHERE idx = 3", "entry 3 is damaged"),
        ("DELETE FROM entries WHERE idx = 3", "entry 3 is missing"),
        ("DELETE FROM entries WHERE idx > 3", "ends at 3, but 6 was durable"),
        ("UPDATE entries SET kind = 99 WHERE idx = 3", "entry 3 is damaged"),
        ("UPDATE hard SET vote = 3", "term and vote in log.db is damaged"),
        ("DELETE FROM hard", "term and vote in log.db is damaged"),
        ("DELETE FROM configs", "recorded differently"),
        ("INSERT INTO configs VALUES (5, 1, x'00')", "not in the log"),
    ],
)
def test_damage_is_never_repaired_silently(directory: Path, damage: str, message: str) -> None:
    log = Log(directory)
    log.grow(5)
    log.store.close()
    connection = sqlite3.connect(directory / "log.db")
    connection.execute(damage)
    connection.commit()
    connection.close()
    with pytest.raises(AmnesiaError, match=message):
        LogStore(directory)


def test_a_missing_or_garbled_tail_record_is_amnesia(directory: Path) -> None:
    log = Log(directory)
    log.grow(1)
    log.store.close()
    tail_record = directory / fmt.TAIL_RECORD_NAME
    saved = tail_record.read_bytes()
    tail_record.write_bytes(b"\0" * 128)
    with pytest.raises(AmnesiaError, match=r"tail\.wit is damaged"):
        LogStore(directory)
    tail_record.unlink()
    with pytest.raises(AmnesiaError, match="missing"):
        LogStore(directory)
    tail_record.write_bytes(saved)
    assert len(reopened(directory)) == 2


def test_one_torn_slot_of_the_tail_record_leaves_the_other(directory: Path) -> None:
    log = Log(directory)
    log.grow(1)
    log.grow(1)
    log.store.close()
    tail_record = directory / fmt.TAIL_RECORD_NAME
    data = bytearray(tail_record.read_bytes())
    data[3] ^= 0xFF
    tail_record.write_bytes(data)
    assert len(reopened(directory)) == 3


def test_the_state_must_fit_the_log(directory: Path) -> None:
    store = LogStore(directory)
    with pytest.raises(AmnesiaError, match="applied 9, but the log ends at 1"):
        store.durable_state(9)
    store.close()


def test_a_second_opener_is_refused(directory: Path) -> None:
    store = LogStore(directory)
    with pytest.raises(LogLockedError):
        LogStore(directory)
    store.close()
    LogStore(directory).close()


def test_a_newer_format_and_an_empty_directory_are_refused(directory: Path, tmp_path: Path) -> None:
    with pytest.raises(LogFileDamagedError, match="no database"):
        LogStore(tmp_path)
    connection = sqlite3.connect(directory / "log.db")
    connection.execute("UPDATE meta SET value = 2 WHERE key = 'format'")
    connection.commit()
    connection.close()
    with pytest.raises(LogFileDamagedError, match="format 2"):
        LogStore(directory)


def test_a_log_that_is_no_database_any_more_is_amnesia(directory: Path) -> None:
    (directory / "log.db").write_bytes(b"garbage" * 1000)
    with pytest.raises(AmnesiaError, match="can't be read: file is not a database"):
        LogStore(directory)


@pytest.mark.parametrize("table", ["meta", "hard", "entries", "configs"])
def test_a_damaged_page_of_the_log_is_amnesia(directory: Path, table: str) -> None:
    path = directory / "log.db"
    connection = sqlite3.connect(path)
    root = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (table,)).fetchone()[0]
    connection.close()
    with path.open("r+b") as file:
        file.seek((root - 1) * 4096)
        file.write(b"\xff" * 4096)
    with pytest.raises(AmnesiaError, match="can't be read: database disk image is malformed"):
        LogStore(directory)


def test_no_flipped_bit_of_the_log_is_left_to_an_operator(directory: Path) -> None:
    """Each is amnesia, which mends itself, or hits bytes that mean nothing: never a member that just stays down."""
    log = Log(directory)
    log.grow(5)
    log.store.close()
    before = reopened(directory)
    path = directory / "log.db"
    content = path.read_bytes()
    rng = random.Random(7)
    amnesia = 0
    for bit in [*range(0, 800, 7), *(rng.randrange(len(content) * 8) for _ in range(100))]:
        damaged = bytearray(content)
        damaged[bit // 8] ^= 1 << bit % 8
        path.write_bytes(damaged)
        try:
            assert reopened(directory) == before
        except AmnesiaError:
            amnesia += 1
    assert amnesia > 20


@pytest.mark.parametrize("code", [sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_BUSY])
def test_a_log_that_the_disk_does_not_give_is_no_amnesia(
    directory: Path, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(_path: Path) -> sqlite3.Connection:
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = code
        raise error

    monkeypatch.setattr(fmt, "open_connection", fails)
    with pytest.raises(LogFileDamagedError, match="can't be read: disk I/O error") as caught:
        LogStore(directory)
    assert not isinstance(caught.value, AmnesiaError)


IDENTITIES = [("member_id", 3), ("epoch", 2), ("cluster_id", b"d" * 16), ("state_gen", 2), ("snap_config_idx", 1)]


@pytest.mark.parametrize(("key", "value"), IDENTITIES)
def test_a_changed_identity_is_amnesia(directory: Path, key: str, value: int | bytes) -> None:
    change_meta(directory, "UPDATE meta SET value = ? WHERE key = ?", value, key)
    with pytest.raises(AmnesiaError, match=r"what log\.db says about itself is damaged"):
        LogStore(directory)


def test_the_seal_of_an_identity_follows_every_change_that_is_meant(directory: Path) -> None:
    log = Log(directory)
    log.grow(5)  # with a new commit index, which the seal leaves out
    log.store.compact(3)
    log.store.begin_epoch(2, HardState(5, 0), after(log.store.last_chain, 7, 1, term=5), ())
    log.store.install(SnapshotMark(9, 5, b"another!", OTHERS, 2), 2, keep_suffix=False)
    log.store.close()
    store = LogStore(directory)
    assert (store.epoch, store.generation, store.snapshot.index) == (2, 2, 9)
    store.close()


def test_a_log_of_an_earlier_release_gets_its_seal_when_it_is_opened(directory: Path) -> None:
    change_meta(directory, "DELETE FROM meta WHERE key = 'seal'")
    LogStore(directory).close()
    change_meta(directory, "UPDATE meta SET value = 3 WHERE key = 'member_id'")
    with pytest.raises(AmnesiaError, match=r"what log\.db says about itself is damaged"):
        LogStore(directory)
