"""Reads about instances, their profiles, projects and pools."""

from __future__ import annotations

from typing import Any

import pytest
from gateway_kit import ScratchDatabase
from state_kit import NOW, ScratchState

from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.projects import owner_id, owners


@pytest.fixture
def state(tmp_path):
    found = ScratchState(tmp_path)
    found.sql("INSERT INTO nodes (name, address, schema, api_extensions) VALUES ('n2', 'a:1', 1, 1)")
    found.sql("INSERT INTO projects (name) VALUES ('own'), ('shared')")
    found.sql("INSERT INTO projects_config (project_id, key, value) VALUES (2, 'features.profiles', 'true')")
    found.sql("INSERT INTO profiles (name, project_id) VALUES ('p2', 1), ('default', 2)")
    found.sql("INSERT INTO profiles_config (profile_id, key, value) VALUES (1, 'user.a', '1'), (2, 'user.a', '2')")
    found.sql("INSERT INTO profiles_devices (profile_id, name, type) VALUES (1, 'root', 2)")
    found.sql("INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (1, 'path', '/')")
    for number, (name, project, node) in enumerate([("b", 1, 1), ("a", 1, 2), ("x", 2, 1)], start=1):
        found.sql(
            "INSERT INTO instances (node_id, name, architecture, type, creation_date, project_id)"
            " VALUES (?, ?, 2, 0, ?, ?)",
            node,
            name,
            NOW,
            project,
        )
        found.sql("INSERT INTO instances_profiles (instance_id, profile_id, apply_order) VALUES (?, 1, 2)", number)
        found.sql("INSERT INTO instances_profiles (instance_id, profile_id, apply_order) VALUES (?, 2, 1)", number)
    yield found
    found.close()


def test_lists_are_sorted_and_narrowed(state):
    db = state.database

    def names(**what):
        return [(r.project, r.name) for r in queries.all_of(db, **what)]

    assert names() == [("default", "a"), ("default", "b"), ("own", "x")]
    assert names(projects={"own"}) == [("own", "x")]
    assert names(projects=set()) == []
    assert names(node_id=1) == [("default", "b"), ("own", "x")]
    assert names(projects={"default"}, node_id=2) == [("default", "a")]
    assert queries.names(db, "default") == ["a", "b"]
    assert queries.ids_on(db, 2) == [2]


def test_one_instance_has_its_profiles_in_order(state):
    found = queries.find(state.database, "default", "b")
    assert found.profiles == ("p2", "default")
    assert found.expanded_config == {"user.a": "1"}
    assert found.expanded_devices == {"root": {"path": "/", "type": "disk"}}
    assert found.location == "none"
    assert queries.find(state.database, "own", "b") is None
    assert queries.location_of(state.database, "default", "a") == queries.InstanceLocation(2, 2)
    assert queries.by_id(state.database, 99) is None


def test_projects_share_profiles_unless_they_have_their_own(state):
    db = state.database
    assert [owner_id(db, name, "profiles") for name in ("own", "shared", "nope")] == [2, 1, 0]
    assert owners(db, "profiles") == {1: 1, 2: 2, 3: 1}
    assert queries.profile_ids(db, "own", {"default", "p2"}) == {"default": 3}
    assert queries.profile_ids(db, "shared", {"default", "p2"}) == {"default": 1, "p2": 2}
    assert queries.profile_ids(db, "shared", set()) == {}


def test_who_uses_a_profile(state):
    assert queries.using_profile(state.database, 1) == [("default", "a"), ("default", "b"), ("own", "x")]
    assert queries.using_profile(state.database, 3) == []


def test_pools_as_one_member_sees_them(state):
    state.sql("INSERT INTO storage_pools (name, driver, state) VALUES ('local', 'dir', 1)")
    state.sql("INSERT INTO storage_pools_nodes (storage_pool_id, node_id, state) VALUES (1, 1, 1), (1, 2, 0)")
    state.sql(
        "INSERT INTO storage_pools_config (storage_pool_id, node_id, key, value) VALUES"
        " (1, 1, 'source', '/one'), (1, 2, 'source', '/two'), (1, NULL, 'user.x', 'y')"
    )
    here, there = queries.pool(state.database, "local", 1), queries.pool(state.database, "local", 2)
    assert (here.usable, here.config) == (True, {"source": "/one", "user.x": "y"})
    assert (there.usable, there.config) == (False, {"source": "/two", "user.x": "y"})
    assert queries.pool(state.database, "nope", 1) is None


def test_a_snapshot_sees_one_moment(state):
    with state.database.snapshot() as snapshot:
        before = queries.all_of(snapshot)
        state.sql("DELETE FROM instances")
        assert queries.all_of(snapshot) == before
    assert queries.all_of(state.database) == []


class Counting(ScratchDatabase):
    """How many rows were read."""

    rows = 0

    def query(self, sql: str, params: Any = ()) -> list[Any]:
        found = super().query(sql, params)
        self.rows += len(found)
        return found


def test_what_a_tenant_writes_into_its_instances_costs_nobody_else() -> None:
    """Lists and actors read instances on the event loop: neither others' nor what only the instance itself reads."""
    db = Counting()
    db.add_member(1, "m1", "127.0.0.1:1")
    for number in range(40):
        db.add_instance(f"c{number:02}", 1, "big")
        (id_,) = db.one("SELECT MAX(id) FROM instances") or (0,)
        kinds = ("user.", "image.", "limits.kernel.", "linux.sysctl.a", "smbios11.")
        keys = [*(f"{kind}{n}" for n in range(60) for kind in kinds), "environment.A", "limits.cpu", "user.actors.ha"]
        for key in keys:
            db.execute("INSERT INTO instances_config (instance_id, key, value) VALUES (?, ?, '1')", (id_, key))
        db.execute("INSERT INTO instances_devices (id, instance_id, name, type) VALUES (?, ?, 'eth0', 1)", (id_, id_))
        for option in ("network", *(f"user.{n}" for n in range(60))):
            sql = "INSERT INTO instances_devices_config (instance_device_id, key, value) VALUES (?, ?, 'x')"
            db.execute(sql, (id_, option))
    db.add_instance("a", 1, "small")
    db.add_instance("b", 1, "small")
    db.rows = 0
    assert [one.name for one in queries.all_of(db, projects=["small"])] == ["a", "b"]
    assert db.rows < 10
    first = queries.all_of(db, node_id=1)[0]
    assert list(first.config) == ["limits.cpu", "user.actors.ha"]
    assert first.devices == {"eth0": {"network": "x", "type": "nic"}}
    assert db.rows < 10 + 42 * 5
    names = []
    for portion, _ in queries.portions(db, ["big"]):
        db.rows = 0
        names += [one.name for one in queries.by_ids(db, portion).values() if len(one.config) == 303]
        assert db.rows < 2600
    assert sorted(names) == [f"c{number:02}" for number in range(40)]
    assert len([one for portion, _ in queries.portions(db, None) for one in portion]) == 42


def test_a_large_profile_that_very_many_have_is_not_read_for_each() -> None:
    """It would be there as often as it has instances: a megabyte becomes gigabytes."""
    db = ScratchDatabase()
    db.add_member(1, "m1", "127.0.0.1:1")
    db.execute("INSERT INTO profiles (id, name, project_id) VALUES (9, 'large', 1)")
    db.execute("INSERT INTO profiles_config (profile_id, key, value) VALUES (9, 'user.x', ?)", ("x" * (1 << 20),))
    db.execute("INSERT INTO profiles_config (profile_id, key, value) VALUES (9, 'limits.cpu', '1')")
    for number in range(70):
        db.add_instance(f"c{number:02}", 1, "few" if number < 3 else "many")
        db.execute("INSERT INTO instances_profiles (instance_id, profile_id) SELECT MAX(id), 9 FROM instances")
    for project, keys in (("few", ["limits.cpu", "user.x"]), ("many", ["limits.cpu"])):
        ((ids, whole),) = queries.portions(db, [project])
        assert {tuple(one.expanded_config) for one in queries.by_ids(db, ids, whole=whole).values()} == {tuple(keys)}


def test_networks_read_nothing_that_tenants_write_in_masses(state):
    """They look at every change of any instance: with ten full projects on a member each look took two seconds."""
    keys = {"volatile.eth0.hwaddr": "10:66:6a:00:00:01", "security.nesting": "true", "user.a": "1"}
    for key, value in keys.items():
        state.sql("INSERT INTO instances_config (instance_id, key, value) VALUES (1, ?, ?)", key, value)
    ((first, second),) = queries.with_nics(state.database, 1)
    assert (first.name, second.name) == ("b", "x")
    assert first.expanded_config == {"volatile.eth0.hwaddr": "10:66:6a:00:00:01"}
    assert first.expanded_devices == {"root": {"path": "/", "type": "disk"}}
    assert [(one.project, one.name) for one in queries.called(state.database, "x", 1)] == [("own", "x")]
    assert queries.called(state.database, "x", 2) == []
