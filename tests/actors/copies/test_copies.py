"""An instance on a local disk outlives its member: a copy follows, begins elsewhere, and the way back is a difference, too."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from copies_kit import Protection, Trees, leader_of, up_to_date
from instance_kit import Machine, ignore, machines, until

from incus_actors.actors.copies import watch
from incus_actors.actors.host import NoGuests
from incus_actors.domain.leases import concerns
from incus_actors.domain.leases.concerns import Concern
from incus_actors.domain.leases.leases import STATE
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.specs import Usage
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.model.instances import InstanceSnapshotsPost, InstanceStatePut
from incus_actors.model.volumes import BackupsPost, SnapshotsPost, VolumesPost
from incus_actors.services.protection.lost import LostVolumes
from incus_actors.services.protection.recovery import RecoveryService
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.state.queries import leases


class Guests(NoGuests):
    """Who has no /dev/incus/sock any more."""

    def __init__(self) -> None:
        self.closed_ones: set[int] = set()

    async def closed(self, instance_id: int) -> None:
        self.closed_ones.add(instance_id)


def content(machine: Machine) -> Path:
    return machine.volume("c1") / "rootfs/etc/content"


def attached(machine: Machine) -> Path:
    """A file on the volume "data", which is attached to c1."""
    return machine.server.directory / "storage-pools/local/custom/default_data/rows"


def generations_of(machine: Machine) -> list[str]:
    return [path.name for path in (machine.server.directory / "storage-pools/local/replicas").iterdir()]


def warned(machine: Machine, member: int) -> dict[int, str]:
    """What stands in the warnings about a member's protection, resolved ones as ""."""
    sql = "SELECT type_code, status, last_message FROM warnings WHERE node_id = ? AND type_code > 10000 ORDER BY id"
    return {row[0]: "" if row[1] == 3 else row[2] for row in machine.database.query(sql, (member,))}


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """People are warned of everything at once."""
    monkeypatch.setattr(watch, "LOOK_S", 0.1)
    for concern in Concern:
        monkeypatch.setitem(concerns.PATIENCE_S, concern, 0.0)


@pytest.mark.timeout(120)
async def test_a_copy_follows_begins_elsewhere_and_is_followed_by_the_old_one(tmp_path: Path, hasty: None) -> None:
    async with machines(tmp_path, 3, clustered=True) as everybody:
        await until(lambda: all(len(m.server.consensus.status().configuration.voters()) == 3 for m in everybody))
        for machine in everybody:
            machine.storage.generations = Trees(machine.storage)
        protections = {machine.server.consensus.member_id: Protection(machine) for machine in everybody}
        for protection in protections.values():
            await protection.start()
        await up_to_date(everybody)
        leader = await leader_of(everybody)
        machine_of = {member: protection.machine for member, protection in protections.items()}
        first = min(member for member, machine in machine_of.items() if machine is not leader)
        owner = machine_of[first]
        owner.host.guests = guests = Guests()
        await owner.add_image()
        root = {"type": "disk", "path": "/", "pool": "local", "size": "1GiB"}
        await owner.volumes.life.create("local", "default", VolumesPost(name="data"))
        attached(owner).write_text("1")
        await owner.volumes.life.create("local", "default", VolumesPost(name="for-now"))
        (attached(owner).parent.with_name("default_for-now") / "rows").write_text("0")
        data = {"type": "disk", "path": "/data", "pool": "local", "source": "data"}
        devices = {"root": root, "data": data, "for-now": {**data, "source": "for-now", "path": "/for-now"}}
        await owner.create("c1", config={"user.actors.ha": "auto"}, devices=devices)
        await owner.instances.life.change_state("default", "c1", InstanceStatePut(action="start"))
        device = {"null": {"type": "unix-char", "path": "/dev/null"}}
        await owner.create("tied", config={"user.actors.ha": "auto"}, devices=device)

        def holder() -> int:
            """Who has a current copy."""
            rows = leases.copies(leader.database)
            return next((row.member_id for row in rows if row.state == "current" and not row.given), 0)

        def follows(member: int) -> bool:
            """Whether a member has what the volume holds now."""
            place = machine_of[member].server.directory / "storage-pools/local/replicas"
            return "new" in [path.read_text() for path in place.glob("*/rootfs/etc/content")]

        await until(holder)
        second = holder()
        shown = {one.name: one for one in await leader.instances.life.list_instances(None, full=False)}
        assert shown["c1"].expanded_config[STATE] == f"protected: {machine_of[second].server.identity.location}"
        assert shown["tied"].expanded_config[STATE].startswith("unprotected: Device")
        assert STATE not in shown["c1"].config
        with pytest.MonkeyPatch.context() as patch:  # tenants read it, whichever driver has said it
            patch.setattr(watch, "columns", lambda *_: {STATE: f"behind: {content(owner)} is too long"})
            assert leader.host.protection()[1] == {STATE: "behind: .../content is too long"}
        content(owner).write_text("new")
        await until(lambda: follows(second))
        sent = owner.storage.generations.sent
        assert [before for _, before in sent] == ["", sent[0][0]], "nothing travels while nothing changes"
        await until(lambda: protections[first].sender.status().confirmed() == ((1, second, sent[1][0]),))

        target = leader.server.identity.location
        seldom = {"user.actors.ha": "copy", "user.actors.ha.targets": f"{target}, @none", "user.actors.ha.aim": "1h"}
        await owner.create("c2", config=seldom)
        await owner.instances.life.change_state("default", "c2", InstanceStatePut(action="start"))
        number = leader.database.scalar("SELECT id FROM instances WHERE name = 'c2'")
        await owner.create("brief", config={"user.actors.ha": "auto"})
        await owner.instances.life.change_state("default", "brief", InstanceStatePut(action="start"))
        brief = leader.database.scalar("SELECT id FROM instances WHERE name = 'brief'")
        others = [machine for machine in everybody if machine is not owner]
        await until(lambda: any(name.startswith(f"{number}-") for other in others for name in generations_of(other)))
        assert any(name.startswith(f"{number}-") for name in generations_of(leader)), "where it is to be"
        by_hand = "SELECT state FROM ha_copies WHERE instance_id = ?"
        await until(lambda: leader.database.scalar(by_hand, (number,)) == "kept")
        await until(lambda: leader.database.scalar(by_hand, (brief,)) == "current")
        (owner.volume("c2") / "rootfs/etc/content").write_text("lost, too")
        recovery = RecoveryService(leader.host, leader.server.actors, leader.server.heartbeats)
        with pytest.raises(BadRequestError, match='"incus move c2 --target MEMBER" takes it elsewhere'):
            await recovery.outlook("default", "c2")
        reason = 'Device "null" ties it to its member'
        await until(lambda: warned(leader, first).get(Concern.UNPROTECTED) == f"tied: {reason}")

        await owner.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="kept"))
        at = VolumeAddress("local", "default", "custom", "data")
        await owner.volumes.snapshots.create(at, SnapshotsPost(name="before"))
        await until(lambda: any("@s" in name for name in generations_of(machine_of[second])))
        await until(lambda: any("@v" in name for name in generations_of(machine_of[second])))

        content(owner).write_text("lost")
        attached(owner).write_text("lost as well")
        machine_of[second].driver.fail["start"] = DriverError("too busy")
        owner.server.cut_off()
        await leader.execute(
            "INSERT INTO instances_snapshots (instance_id, name, creation_date) VALUES (1, 'late', '2026')"
        )
        await until(lambda: "c1" in machine_of[second].driver.running, 60)
        assert protections[first].groups.says("c1") == "FROZEN"
        held = f"tied: its server is silent, and {reason}"
        await until(lambda: warned(leader, first).get(Concern.HELD, "").endswith(f"; {held}"), 60)
        assert content(machine_of[second]).read_text() == "new"
        assert attached(machine_of[second]).read_text() == "1"
        kept_there = attached(machine_of[second]).parents[2] / "custom-snapshots/default_data/before/rows"
        assert kept_there.read_text() == "1"
        assert leader.database.scalar("SELECT node_id FROM storage_volumes WHERE name = 'data'") == second
        assert content(owner).read_text() == "lost", "nobody has touched it"
        assert [row[0] for row in leader.database.query("SELECT name FROM instances_snapshots")] == ["kept"]
        assert (machine_of[second].volume("c1").parent.with_name("containers-snapshots") / "c1/kept/rootfs").is_dir()

        await leader.execute(
            "DELETE FROM instances_devices WHERE name = 'for-now'"
        )  # it is detached while its old server is away
        await until(lambda: any("brief" in machine.driver.running for machine in others))
        life = next(machine for machine in others if "brief" in machine.driver.running).instances.life
        await life.change_state("default", "brief", InstanceStatePut(action="stop", force=True))
        await life.delete("default", "brief")
        assert owner.volume("brief").exists()
        me = leader.server.consensus.member_id
        await until(lambda: leader.server.heartbeats.sighting(first, me).age_s > 4)
        with pytest.raises(BadRequestError, match="lacks an unknown time"):
            await recovery.recover("default", "c2")
        with pytest.raises(MemberError, match="Other members have copies of its instances, which would be removed"):
            await leader.server.cases.removal.remove(owner.server.identity.location, force=True)
        found = await recovery.recover("default", "c2", accept_loss=True)
        new = next(m for m in others if m.server.identity.location == found.goes_to)
        assert "c2" in new.driver.running
        text = (new.volume("c2") / "rootfs/etc/content").read_text()
        assert text != "lost, too", "the copy follows once an hour, as asked for"

        owner.server.cut_off(False)
        await until(lambda: "c2" not in owner.driver.running, 60)  # nobody had frozen it
        await until(lambda: "c1" not in owner.driver.running, 60)
        await until(lambda: guests.closed_ones == {1, number, brief})
        await until(lambda: not owner.volume("brief").exists())
        await until(lambda: holder() == first, 60)
        lost = owner.database.one("SELECT name, description FROM storage_volumes WHERE type = 2 AND name LIKE 'c1%'")
        assert lost["name"].startswith("c1.lost-")
        size = owner.database.scalar("SELECT value FROM storage_volumes_config WHERE key = 'size'")
        assert size == "1GiB", "limits of projects count it, and take no volume without a size"
        kept = tmp_path.glob(f"*/storage-pools/local/custom/default_{lost['name']}/rootfs/etc/content")
        assert [path.read_text() for path in kept] == ["lost"]
        await until(lambda: warned(leader, first).get(Concern.HELD) == "", 60)
        await until(lambda: warned(leader, first).get(Concern.FROZEN) == "", 60)  # told when somebody could be told
        back = machine_of[second].storage.generations.sent
        assert all(before for _, before in back), "the way back is a difference, too"

        volumes = LostVolumes(owner.host, owner.server.actors, owner.instances.creator)
        await until(lambda: {one.instance for one in volumes.all_of()} == {"c1", "c1/data", "c2"}, 60)
        kept_of_data = next(one for one in volumes.all_of() if one.instance == "c1/data")
        assert not attached(owner).parent.with_name("default_for-now").exists()
        place = attached(owner).parent.with_name(f"default_{kept_of_data.name}")
        assert (place / "rows").read_text() == "lost as well"
        with pytest.raises(BadRequestError, match="incus storage volume attach"):
            await volumes.restore(kept_of_data.id, "data")
        kept_of_c2 = next(one for one in volumes.all_of() if one.instance == "c2")
        assert volumes.member_of(kept_of_c2.id) == first
        assert "rootfs/etc/content" in [one.path for one in await volumes.files(kept_of_c2.id)]
        assert await volumes.restore(kept_of_c2.id, "again") == "again"
        assert (owner.volume("again") / "rootfs/etc/content").read_text() == "lost, too"
        assert owner.config("again")["user.actors.ha"] == "copy"

        await machine_of[second].instances.backups.create(
            "default", "c1", BackupsPost(name="kept", compression_algorithm="none")
        )
        content(machine_of[second]).write_text("at home")
        attached(machine_of[second]).write_text("at home, too")
        moves = machine_of[second].instances.moves
        await moves.move(moves.to_member(1, first), ignore)
        assert "c1" in owner.driver.running
        assert "c1" not in machine_of[second].driver.running
        assert content(owner).read_text() == "at home"
        assert attached(owner).read_text() == "at home, too"
        assert owner.instances.backups.file("default", "c1", "kept").is_file()
        assert all(before for _, before in back), "who moves to its copy needs only the last difference"
        await until(lambda: not machine_of[second].volume("c1").exists(), 60)
        assert not attached(machine_of[second]).exists()
        await until(lambda: holder() == second, 60)
        for protection in protections.values():
            protection.close()


async def test_a_member_that_has_never_bound_anything_moves_by_copies_too(tmp_path: Path) -> None:
    """It had no token to give an instance away with: all of it travelled, and attached volumes could not go at all."""
    async with machines(tmp_path, 2, clustered=True) as everybody:
        for machine in everybody:
            machine.storage.generations = Trees(machine.storage)
        protections = [Protection(machine) for machine in everybody]
        for protection in protections:
            await protection.start()
        await up_to_date(everybody)
        owner, other = everybody
        await owner.add_image()
        await owner.volumes.life.create("local", "default", VolumesPost(name="data"))
        attached(owner).write_text("1")
        data = {"type": "disk", "path": "/data", "pool": "local", "source": "data"}
        await owner.create("c1", config={"user.actors.ha": "copy"}, devices={"data": data}, start=True)
        await until(lambda: leases.followers(owner.database, 1))
        moves = owner.instances.moves
        await moves.move(moves.to_member(1, other.server.consensus.member_id), ignore)
        assert "c1" in other.driver.running
        assert attached(other).read_text() == "1"
        for protection in protections:
            protection.close()


async def test_what_has_grown_on_its_way_is_not_taken_from_a_tenant(tmp_path: Path, monkeypatch: Any) -> None:
    """Neither in a move nor as a copy; nor does he get around the end of deleted disks that he keeps open by moving to and fro."""
    async with machines(tmp_path, 2, clustered=True) as everybody:
        (owner, other), held, weighed = everybody, [1 << 30], list[str]()

        async def weight(_pool: object, name: str) -> int:
            weighed.append(name)
            return held[0]

        async def measured(_pool: object, _path: Path) -> Usage:
            return Usage(held[0], 0)

        for machine in everybody:
            machine.storage.generations = Trees(machine.storage)
        monkeypatch.setattr(other.storage.generations, "weight", weight, raising=False)
        protections = [Protection(machine) for machine in everybody]
        for protection in protections:
            await protection.start()
        await up_to_date(everybody)
        await owner.add_image()
        root = {"root": {"type": "disk", "path": "/", "pool": "local", "size": "64MiB"}}
        await owner.create("moved", devices=root)
        for key, value in (("restricted", "true"), ("limits.disk", "1GiB")):
            await owner.execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, ?, ?)", key, value)
        monkeypatch.setattr(other.storage, "measured", measured)
        moves, there = owner.instances.moves, other.server.consensus.member_id
        with pytest.raises(MemberError, match="1024 MiB are in it"):
            await moves.move(moves.to_member(1, there), ignore)
        await owner.create("copied", config={"user.actors.ha": "copy"}, devices=root, start=True)
        await until(lambda: weighed and weighed[0] not in generations_of(other))
        assert not protections[0].sender.status().confirmed()

        held[0] = 64 << 20
        await other.execute("INSERT INTO counters (name, value) VALUES ('remains/1/1/1/256', ?)", 2 << 30)
        with pytest.raises(MemberError, match="still take more space"):
            await moves.move(moves.to_member(1, there), ignore)
        await other.execute("DELETE FROM counters WHERE name = 'remains/1/1/1/256'")
        await moves.move(moves.to_member(1, there), ignore)
        await until(lambda: protections[0].sender.status().confirmed())
        for protection in protections:
            protection.close()
