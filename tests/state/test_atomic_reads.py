"""Entries are applied by another thread, also between two queries: nothing is read half."""

from __future__ import annotations

import ast
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from instance_kit import machines

from incus_actors.state import queries
from incus_actors.state.database import Database, Snapshot
from incus_actors.state.queries import instances


def reads_of(function: ast.FunctionDef) -> int:
    """How many calls use `db`, other than to ask whether a table is there."""
    return sum(
        any(getattr(one, "id", "") == "db" for one in (*call.args, getattr(call.func, "value", None)))
        for call in ast.walk(function)
        if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] not in ("has_table", "there")
    )


def test_each_function_with_several_queries_is_atomic() -> None:
    others = {
        function.name
        for path in Path(queries.__file__).parent.glob("*.py")
        for function in ast.parse(path.read_text()).body
        if isinstance(function, ast.FunctionDef) and reads_of(function) > 1
        if "atomic" not in map(ast.unparse, function.decorator_list)
    }
    assert others == {"with_nics"}  # a generator, each of whose portions is


async def test_an_instance_that_goes_meanwhile_is_read_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(sqlite3.connect(tmp_path / "copy.db")) as writer, closing(Database(tmp_path / "copy.db")) as database:
        async with machines(tmp_path, 1) as (machine,):
            await machine.add_image()
            await machine.create(config={"limits.cpu": "1"})
            with closing(sqlite3.connect(machine.database.path)) as state:
                state.backup(writer)
        query = Snapshot.query

        def then_deleted(snapshot: Snapshot, sql: str, params: tuple[str, ...] = ()) -> list[sqlite3.Row]:
            if rows := query(snapshot, sql, params):
                writer.executescript("PRAGMA foreign_keys=ON; DELETE FROM instances")
            return rows

        monkeypatch.setattr(Snapshot, "query", then_deleted)
        assert [(one.config.get("limits.cpu"), one.profiles) for one in instances.all_of(database)] == [
            ("1", ("default",))
        ]
        assert instances.all_of(database) == []
