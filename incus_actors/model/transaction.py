"""A decision that must last: guarded SQL statements, replicated as one log entry (docs/design.md D2).

Owns the data that services and domain builders make, consensus carries and state executes. It must be
deterministic: time and ids are parameters chosen by the proposer, never made while it runs.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

from msgspec import Struct, msgpack
from msgspec.structs import replace

Value: TypeAlias = None | int | float | str | bytes


class Statement(Struct, frozen=True):
    """One parametrised statement. Rows of a RETURNING clause come back in Outcome.rows."""

    sql: str
    parameters: tuple[Value, ...] = ()


class Guard(Struct, frozen=True):
    """A query that must give exactly `expected`, or the whole transaction is a no-op everywhere.

    `label` names what went wrong, for the proposer: "exists", "etag", "not_empty" ...
    """

    sql: str
    parameters: tuple[Value, ...]
    expected: tuple[tuple[Value, ...], ...]
    label: str


class Transaction(Struct, frozen=True):
    """Guards run first, then statements, all in one SQLite transaction on every replica.

    `fence_term`: if set, the entry must have been appended in this very term (a deposed leader's work is
    refused). `topics`: what it touches ("members", "config", "instances", ...), told to local subscribers
    after it is applied. `min_schema`: the version of the tables that it was made for, 0 if any will do; on an older
    one it is a conflict labelled "schema" (docs/consensus.md 3.11). `frees`: a first step of a deletion, which is taken on a low disk like the deletion
    itself; that is known by its statements.
    """

    statements: tuple[Statement, ...]
    guards: tuple[Guard, ...] = ()
    topics: tuple[str, ...] = ()
    fence_term: int | None = None
    schema: bool = False  #: True for migrations: may contain DDL
    frees: bool = False
    min_schema: int = 0


NOTHING: Final = Transaction(())


def joined(first: Transaction, *others: Transaction) -> Transaction:
    """Return one transaction that does all of this under all of these guards. Results keep the numbers that they have in `first`."""
    parts = (first, *others)
    return replace(
        first,
        statements=tuple(statement for part in parts for statement in part.statements),
        guards=guards_of(parts),
        topics=tuple(dict.fromkeys(topic for part in parts for topic in part.topics)),
        frees=any(part.frees for part in parts),
    )


def portions(parts: Iterable[Transaction], size_bytes: int = 256 << 10) -> list[Transaction]:
    """Return any number of transactions as few that are small enough for an entry of the log. None is cut: what stays when a later portion fails
    is whole."""
    groups: list[list[Transaction]] = []
    size = 0
    for part in parts:
        own = len(msgpack.encode(part.statements))
        if not groups or size + own > size_bytes:
            groups.append([])
            size = 0
        groups[-1].append(part)
        size += own
    return [joined(*group) for group in groups]


def guards_of(parts: Iterable[Transaction]) -> tuple[Guard, ...]:
    """Return the guards of them all, each once."""
    return tuple(dict.fromkeys(guard for part in parts for guard in part.guards))


class Outcome(Struct, frozen=True):
    """What applying a transaction gave; the same on every replica.

    `status`: "applied", "conflict" (`label` is the failing guard's, or "fence"), "error" (`error` is SQLite's
    text, such as "UNIQUE constraint failed: nodes.name"). `rows[i]` and `changed[i]` belong to statement i.
    """

    status: str
    index: int = 0
    label: str = ""
    error: str = ""
    rows: tuple[tuple[tuple[Value, ...], ...], ...] = ()
    changed: tuple[int, ...] = ()

    @property
    def applied(self) -> bool:
        """Whether the statements took effect."""
        return self.status == "applied"
