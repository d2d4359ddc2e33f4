"""What a change of a profile asks of the database, however many instances have it."""

from __future__ import annotations

from typing import Any

import pytest
from gateway_kit import ScratchDatabase
from instance_kit import machines

from incus_actors.domain.instances import ProfileLayer
from incus_actors.domain.project_rules import CONFIG_MAX, Subject
from incus_actors.errors import ApiError, MemberError
from incus_actors.model.instances import InstancePatch, InstancePost
from incus_actors.services.projects import guard
from incus_actors.state.transactions.profiles import create_profile


class Counting(ScratchDatabase):
    """How often it was asked."""

    asked = 0

    def query(self, sql: str, params: Any = ()) -> list[Any]:
        self.asked += 1
        return super().query(sql, params)

    def one(self, sql: str, params: Any = ()) -> Any:
        self.asked += 1
        return super().one(sql, params)


def test_a_profile_is_checked_for_all_its_instances_at_once() -> None:
    """On the event loop: with a question for each, a hundred instances and a large profile would stop it for seconds."""
    db = Counting()
    db.add_member(1, "m1", "127.0.0.1:1")
    db.execute("INSERT INTO projects (id, name) VALUES (7, 'p')")
    for key, value in (("restricted", "true"), ("features.profiles", "true")):
        db.execute("INSERT INTO projects_config (project_id, key, value) VALUES (7, ?, ?)", (key, value))
    db.execute("INSERT INTO profiles (id, name, project_id) VALUES (9, 'large', 7)")
    for number in range(100):
        db.add_instance(f"c{number}", 1, "p")
        db.execute("INSERT INTO instances_profiles (instance_id, profile_id) SELECT MAX(id), 9 FROM instances")
    db.execute(
        "INSERT INTO instances_config (instance_id, key, value) SELECT MAX(id), 'user.x', ? FROM instances",
        ("x" * (CONFIG_MAX // 2),),
    )
    db.asked = 0
    guard.check_profile(db, "p", 9, ProfileLayer("large", {"user.y": "y" * (CONFIG_MAX // 3)}, {}))
    assert db.asked < 30
    with pytest.raises(MemberError, match='container "c99" of project "p" is too large'):
        guard.check_profile(db, "p", 9, ProfileLayer("large", {"user.y": "y" * (CONFIG_MAX // 2)}, {}))
    with pytest.raises(MemberError, match="forbidden"):
        guard.check_profile(db, "p", 9, ProfileLayer("large", {"security.privileged": "true"}, {}))


def test_a_profile_gives_no_hundred_thousand_devices() -> None:
    """900 in a profile of 200 instances kept their member from answering anybody for 20 s."""
    db = ScratchDatabase()
    db.add_member(1, "m1", "127.0.0.1:1")
    db.execute("INSERT INTO projects (id, name) VALUES (7, 'p')")
    for key, value in (("restricted", "true"), ("features.profiles", "true")):
        db.execute("INSERT INTO projects_config (project_id, key, value) VALUES (7, ?, ?)", (key, value))
    db.execute("INSERT INTO profiles (id, name, project_id) VALUES (9, 'wide', 7)")
    for number in range(20):
        db.add_instance(f"c{number}", 1, "p")
        db.execute("INSERT INTO instances_profiles (instance_id, profile_id) SELECT MAX(id), 9 FROM instances")

    def devices(count: int) -> dict[str, dict[str, str]]:
        return {f"d{number}": {"type": "none"} for number in range(count)}

    with pytest.raises(MemberError, match="too many devices: 8192 may be together"):
        guard.check_profile(db, "p", 9, ProfileLayer("wide", {}, devices(900)))
    guard.check_profile(db, "p", 9, ProfileLayer("wide", {}, devices(400)))
    new = Subject("new", "container", {}, devices(400))
    (meanwhile,) = guard.check_creation(db, "p", new, {}).guards
    assert db.one(meanwhile.sql, meanwhile.parameters)[0] == 1
    for name in devices(400):
        db.execute("INSERT INTO profiles_devices (profile_id, name, type) VALUES (9, ?, 0)", (name,))
    assert db.one(meanwhile.sql, meanwhile.parameters)[0] == 0, "who was checked before that is refused with his entry"
    with pytest.raises(MemberError, match="too many devices"):
        guard.check_creation(db, "p", new, {})
    assert guard.check_creation(db, "p", Subject("new", "container", {}, devices(8)), {}).guards == ()


async def test_profiles_hide_no_thousands_of_devices_from_each_other(tmp_path) -> None:
    """They counted as 900, and each change of their instance held its member for a second."""
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')")
        devices = {f"d{number}": {"type": "none"} for number in range(600)}
        for name in "abcd":
            await machine.host.commit(create_profile(1, name, "", {}, {} if name == "d" else devices))
        await machine.create("c1", profiles=["default", "a", "b", "d"])
        many, instances = ["default", "a", "b", "c"], machine.instances
        with pytest.raises(ApiError, match="replace more than 1000"):
            await machine.create("c2", profiles=many)
        with pytest.raises(ApiError, match="replace more than 1000"):
            await instances.life.patch("default", "c1", InstancePatch(profiles=many))
        with pytest.raises(ApiError, match="replace more than 1000"):
            instances.moves._change(machine.host.record(1), InstancePost(profiles=many), "default", "local")
        with pytest.raises(ApiError, match="replace more than 1000"):
            guard.check_profile(machine.database, "default", 5, ProfileLayer("d", {}, devices))
