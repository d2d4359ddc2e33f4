"""Ids are given once."""

from __future__ import annotations

import re
from pathlib import Path

from state_kit import ScratchState

from incus_actors.state.migrations.m0011_ids import TABLES
from incus_actors.state.transactions import rows


def test_nor_that_of_a_row_which_went_with_its_parent(tmp_path):
    state, seen = ScratchState(tmp_path), []
    for _ in range(3):
        state.sql(f"INSERT INTO projects (id, name) VALUES ({rows.new_id('projects')}, 'p')")
        state.sql(
            f"INSERT INTO profiles (id, name, project_id) SELECT {rows.new_id('profiles')}, 'x', MAX(id) FROM projects ORDER BY 1"
        )
        seen.append(tuple(state.database.one("SELECT id, project_id FROM profiles WHERE name = 'x'")))
        state.sql("DELETE FROM projects WHERE name = 'p'")
    state.close()
    assert seen == [(2, 2), (3, 3), (4, 4)]


def test_no_statement_leaves_the_id_to_sqlite():
    text = "".join(path.read_text() for path in Path(rows.__file__).parent.glob("*.py"))
    for table in TABLES:
        assert 0 < len(re.findall(rf"INTO {table} ", text)) == text.count(f"new_id('{table}')"), table
