"""Many rows of one table in few statements, and entries that change no row.

Owns how they are put together; used by all that writes configuration down. To apply a statement costs every member several times what one
more row in it does, and all entries wait for that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from incus_actors.model.transaction import Guard, Statement, Transaction, Value

TOGETHER: Final = 64


def new_id(table: str) -> str:
    """Return SQL for an id that no row of a table has ever had. By itself SQLite gives that of the newest one again when it is deleted: work
    that a tenant has kept waiting would go on with whatever somebody else has made next (state/migrations/m0011_ids.py)."""
    deleted = f"(SELECT IFNULL(MAX(value), 0) FROM counters WHERE name = 'ids/{table}')"
    return f"1 + max((SELECT IFNULL(MAX(id), 0) FROM {table}), {deleted})"


def inserts(
    into: str, owner: str, parameters: tuple[Value, ...], rows: Iterable[tuple[Value, ...]]
) -> tuple[Statement, ...]:
    """Return the statements that insert rows `into` a table, "things (thing_id, key, value)". `owner`: SQL for the first column of each, with its
    `parameters`. There are always a power of two together, so that SQLite knows the few texts."""
    given, found, done = list(rows), [], 0
    while done < len(given):
        count = min(TOGETHER, 1 << ((len(given) - done).bit_length() - 1))
        part, done = given[done : done + count], done + count
        row = f"({owner}{', ?' * len(part[0])})"
        values = tuple(value for one in part for value in (*parameters, *one))
        found.append(Statement(f"INSERT INTO {into} VALUES {', '.join([row] * count)}", values))
    return tuple(found)


def note(
    value: Value = 1, *, guards: Sequence[Guard] = (), topics: tuple[str, ...] = (), frees: bool = False
) -> Transaction:
    """Return an entry that changes no row: `value` is remembered as what came of it, if the guards hold."""
    return Transaction((Statement("SELECT ?", (value,)),), tuple(guards), topics, frees=frees)


def options(device: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the options of a device that are rows of their own, sorted: all but its type."""
    return [(option, value) for option, value in sorted(device.items()) if option != "type"]
