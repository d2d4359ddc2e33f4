"""A state file on disk with the schema and a first member, to try transactions and queries on."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from incus_actors.model.transaction import Outcome, Statement, Transaction, Value
from incus_actors.state.apply import Applier
from incus_actors.state.codec import encode_transaction
from incus_actors.state.database import Database
from incus_actors.state.lint import check_transaction
from incus_actors.state.migrations.m0006_usage import sums_over
from incus_actors.state.reader import Reader
from incus_actors.state.schema import initial_rows, pending_migrations

NOW = "2026-01-01T00:00:00Z"
_START_MS = 1_700_000_000_000
_states: dict[tuple[Transaction, ...], bytes] = {}  #: what these have made: the schema takes longer than most tests


@dataclass(frozen=True)
class _Record:
    index: int
    term: int
    kind: int
    timestamp_ms: int
    proposal_id: bytes
    body: bytes
    chain: bytes


def miscounted(database: Reader) -> list[tuple[Value, ...]]:
    """Return the projects whose rows are more or less than their triggers have counted: none, whatever was done."""
    sums = sums_over("r.project_id = p.id")
    sql = (
        f"SELECT p.name, {', '.join(f'u.{column}' for column in sums)}, {', '.join(sums.values())}"
        " FROM projects p JOIN projects_usage u ON u.project_id = p.id"
    )
    rows = [tuple(row) for row in database.query(sql)]
    return [row for row in rows if row[1 : 1 + len(sums)] != row[1 + len(sums) :]]


class ScratchState:
    """`run` applies a transaction as a replica does (lint, guards, statements); `database` reads."""

    def __init__(self, directory: Path) -> None:
        path = directory / "state.db"
        first = (*pending_migrations(0, NOW), initial_rows(NOW, architecture=2, api_extensions=1))
        if first not in _states:
            self._applier = Applier(path)
            assert all(self.run(one).applied for one in first)
            self._applier.close()
            _states[first] = path.read_bytes()
        path.write_bytes(_states[first])
        self._applier = Applier(path)
        self.database = Database(path)

    def run(self, transaction: Transaction) -> Outcome:
        """Apply one transaction; return its outcome."""
        check_transaction(transaction)
        index = self._applier.position.index + 1
        proposal_id = _START_MS.to_bytes(6, "big") + index.to_bytes(10, "big")
        body = encode_transaction(transaction)
        kind = 3 if transaction.schema else 2
        chain = index.to_bytes(8, "little")
        batch = self._applier.apply((_Record(index, 1, kind, _START_MS + index, proposal_id, body, chain),))
        outcome = batch.results[0][1]
        assert isinstance(outcome, Outcome)
        return outcome

    def sql(self, sql: str, *parameters: Value) -> None:
        """Apply one statement that must work."""
        outcome = self.run(Transaction((Statement(sql, parameters),)))
        assert outcome.applied, outcome

    def close(self) -> None:
        """Close the file."""
        self.database.close()
        self._applier.close()
