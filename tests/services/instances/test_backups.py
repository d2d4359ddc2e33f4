"""Instances to files and back: ours, those of a real Incus, damaged and hostile ones."""

from __future__ import annotations

import asyncio
import io
import os
import tarfile
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml
from instance_kit import Machine, ignore, machines, until

from incus_actors.drivers.storage import arriving_backup, backup_files
from incus_actors.drivers.storage.backup_files import Archive
from incus_actors.errors import ApiError, BadRequestError
from incus_actors.model.instances import InstanceBackupsPost, InstanceSnapshotsPost
from incus_actors.services.instances.backups import imports
from incus_actors.services.instances.backups.backup_index import InstanceIndex
from incus_actors.services.instances.backups.imports import _items
from incus_actors.state.queries import plans as plan_queries
from incus_actors.tasks import spawn

from .backups_kit import assert_nothing_left, changed, content, export, nothing, take_in, take_in_passing

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the kit makes a storage pool: run as root")
OF_INCUS = Path(__file__).with_name("exported-by-incus-6.0.4.tar.gz")


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with machines(tmp_path) as (found,):
        await found.add_image()
        await found.create("c1", config={"user.note": 'ü "x"', "limits.cpu": "1"}, description="d")
        content(found, "c1").write_text("1")
        await found.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s0"))
        content(found, "c1").write_text("2")
        found.events.clear()
        yield found


async def test_there_and_back(machine: Machine) -> None:
    whole = await export(machine)
    alone = await export(machine, instance_only=True, expires_at="2030-01-01T00:00:00Z")
    shown = machine.instances.backups.all_of("default", "c1")
    assert [(one.name, one.instance_only, one.expires_at[:4]) for one in shown] == [
        ("backup0", False, "0001"),
        ("backup1", True, "2030"),
    ]
    assert [one.name for one in (await machine.instances.life.get_full("default", "c1")).backups or ()] == [
        "backup0",
        "backup1",
    ]
    await take_in(machine, whole, "c2")
    await take_in(machine, alone, "c3")
    old, new = (machine.instances.life.get("default", name) for name in ("c1", "c2"))
    own = {key: new.config[key] for key in ("volatile.uuid", "volatile.uuid.generation")}  # as c1 is still there
    assert (new.config, new.description, new.profiles) == (old.config | own, "d", ["default"])
    assert content(machine, "c2").read_text() == content(machine, "c3").read_text() == "2"
    assert content(machine, "c2", "s0").read_text() == "1"
    assert [one.name for one in machine.instances.snapshots.all_of("default", "c2")] == ["s0"]
    assert machine.instances.snapshots.all_of("default", "c3") == []
    assert machine.actions == [
        *("instance-backup-created", "instance-backup-retrieved") * 2,
        *("instance-created", "instance-snapshot-created", "instance-created"),
    ]
    await machine.instances.snapshots.restore("default", "c2", "s0")
    assert content(machine, "c2").read_text() == "1"


async def test_an_archive_that_is_kept_nowhere(machine: Machine) -> None:
    wish = machine.instances.backups.check_new("default", "c1", InstanceBackupsPost(compression_algorithm="zstd"))
    data = b"".join([chunk async for chunk in await machine.instances.backups.stream("default", "c1", wish)])
    assert list((machine.server.directory / "backups/custom").iterdir()) == []
    await take_in(machine, data, "c2")
    assert content(machine, "c2", "s0").read_text() == "1"


async def test_what_a_real_incus_has_exported(machine: Machine) -> None:
    await take_in(machine, OF_INCUS.read_bytes())
    found = machine.instances.life.get("default", "e1")
    config = found.config or {}
    assert config["user.note"] == 'ü "x"'
    assert config["volatile.base_image"].startswith("ea984cead9ee")
    assert found.devices == {"d1": {"type": "none"}}
    assert found.created_at == machine.instances.life.get("default", "e1").created_at
    assert (machine.volume("e1") / "rootfs/etc/f").read_text() == "2\n"
    assert sorted(path.name for path in machine.volume("e1").iterdir()) == ["apply-template", "metadata.yaml", "rootfs"]
    snapshot = machine.instances.snapshots.get("default", "e1", "s0")
    assert (snapshot.created_at, snapshot.devices) == ("2026-12-19T22:36:07.102822315Z", {})


async def test_what_a_real_lxd_has_exported(machine: Machine) -> None:
    await take_in(machine, OF_INCUS.with_name("exported-by-lxd-5.0.2.tar.gz").read_bytes())
    for config in (machine.config("l1"), machine.instances.snapshots.get("default", "l1", "s0").config):
        assert (config["user.note"], config["security.guestapi"]) == ("lxd", "false")
    file = machine.volume("l1") / "rootfs/root/f"
    assert (file.read_text(), file.stat().st_uid) == ("2\n", 1001000)
    assert (machine.volume("l1") / "idmap").read_text() == "1000000 1000000\n"


async def test_older_archives_have_their_index_in_the_volume(machine: Machine) -> None:
    await take_in(machine, changed(OF_INCUS.read_bytes(), lambda index: index.pop("config")), "old")
    assert machine.config("old")["limits.cpu"] == "1"


async def test_owners_on_disk_come_along(machine: Machine) -> None:
    """Of a machine without idmapped mounts: the files belong to the ids of the host, and the archive says to which."""
    idmap = (
        '[{"Isuid":true,"Isgid":false,"Hostid":1000000,"Nsid":0,"Maprange":65536},'
        '{"Isuid":false,"Isgid":true,"Hostid":2000000,"Nsid":0,"Maprange":65536}]'
    )

    def shifted(index: dict[str, Any]) -> None:
        index["config"]["container"]["config"]["volatile.last_state.idmap"] = idmap

    await take_in(machine, changed(OF_INCUS.read_bytes(), shifted))
    assert (machine.volume("e1") / "idmap").read_text() == "1000000 2000000\n"
    data = await export(machine, "e1")
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        index = yaml.safe_load(archive.extractfile("backup/index.yaml"))  # type: ignore[arg-type]
    told = index["config"]["container"]["config"]["volatile.last_state.idmap"]
    assert '"Hostid":1000000,"Nsid":0' in told
    assert '"Hostid":2000000,"Nsid":0' in told


async def test_a_damaged_archive_leaves_nothing(machine: Machine) -> None:
    data = await export(machine, compression_algorithm="none")
    packed = OF_INCUS.read_bytes()
    for half in (data[: len(data) * 2 // 3], data[:3000], packed[: len(packed) * 2 // 3], packed[:100], b"junk", b""):
        with pytest.raises(ApiError):
            await take_in(machine, half, "c2")
        assert_nothing_left(machine, "c1")
    with pytest.raises(ApiError, match="Backup is damaged: "):
        await take_in(machine, packed[:100], "c2")
    for half in (data[: len(data) // 2 + 1], packed[: len(packed) * 2 // 3]):
        with pytest.raises(BadRequestError, match="Backup is damaged: "):
            await take_in(machine, half, "c2")


@pytest.fixture
def nothing_kept(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also small archives are unpacked while they come."""

    async def refuse(_chunks: object, _project: str) -> Path:
        raise AssertionError("an archive is kept on the disk")

    monkeypatch.setattr(arriving_backup, "AHEAD_BYTES", 1)
    monkeypatch.setattr(machine.instances.imports._store, "save_upload", refuse)


@pytest.mark.usefixtures("nothing_kept")
async def test_an_archive_is_unpacked_while_it_comes(machine: Machine) -> None:
    """It needed its own room beside that of the instance."""
    await take_in_passing(machine, await export(machine), "c2")
    await take_in_passing(machine, await export(machine, instance_only=True, compression_algorithm="none"), "c3")
    await take_in_passing(machine, OF_INCUS.read_bytes())
    assert content(machine, "c2").read_text() == content(machine, "c3").read_text() == "2"
    assert content(machine, "c2", "s0").read_text() == "1"
    assert [one.name for one in machine.instances.snapshots.all_of("default", "c2")] == ["s0"]
    assert (machine.volume("e1") / "rootfs/etc/f").read_text() == "2\n"
    assert (machine.volume("e1") / "apply-template").exists()


async def test_a_refused_archive_is_let_go_at_once(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The collector of garbage closed what read it, all at the same time, and the log had errors of that."""
    made, items = list[Any](), imports._items

    def noted(*given: Any) -> Any:
        made.append(items(*given))
        return made[-1]

    data = await export(machine, compression_algorithm="none")
    monkeypatch.setattr(imports, "_items", noted)
    with pytest.raises(ApiError):
        await take_in(machine, data[: len(data) * 2 // 3], "c2")
    assert [one.ag_frame for one in made] == [None]


@pytest.mark.usefixtures("nothing_kept")
async def test_what_fails_while_it_comes_leaves_nothing(machine: Machine) -> None:
    whole = await export(machine, compression_algorithm="none")
    packed = await export(machine)
    for data, text in (
        (whole[: len(whole) * 2 // 3], ""),
        (packed[: len(packed) * 2 // 3], ""),
        (changed(whole, _with(config={"nonsense": "1"})), f"{RECORD}Unknown configuration key: nonsense"),
    ):
        with pytest.raises(ApiError) as refused:
            await take_in_passing(machine, data, "c2")
        assert str(refused.value).startswith(text)
        assert_nothing_left(machine, "c1")
    with pytest.raises(ApiError, match=r'^Failed importing backup: Entry for instance "c1" already exists'):
        await take_in_passing(machine, whole)


@pytest.mark.usefixtures("nothing_kept")
async def test_a_client_that_goes_while_it_sends_leaves_nothing(
    machine: Machine, caplog: pytest.LogCaptureFixture
) -> None:
    whole = await export(machine, compression_algorithm="none")

    async def broken() -> AsyncIterator[bytes]:
        yield whole[: len(whole) // 2]
        raise ValueError("400, nonsense")

    imports = machine.instances.imports
    run = await imports.take(broken(), partial(imports.restore, "default", "c2", "", limited=False), "default")
    with pytest.raises(ApiError, match=r"^The upload broke off: 400, nonsense$"):
        await run(ignore)
    assert_nothing_left(machine, "c1")
    assert "unexpected" not in caplog.text


async def test_what_must_be_read_more_than_once_is_kept_meanwhile(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arriving_backup, "AHEAD_BYTES", 1)
    await take_in_passing(machine, changed(OF_INCUS.read_bytes(), lambda index: index.pop("config")), "old")
    assert machine.config("old")["limits.cpu"] == "1"
    assert not list((machine.server.directory / "backups/custom").glob("upload-*"))


async def test_a_member_that_dies_during_an_import_has_nothing_of_it_in_its_next_life(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = await export(machine)
    reached, never = asyncio.Event(), asyncio.Event()

    async def halting(archive: Archive, index: InstanceIndex) -> AsyncIterator[tuple[str, AsyncIterator[bytes]]]:
        async for item in _items(archive, index):
            yield item
            reached.set()
            await never.wait()

    monkeypatch.setattr("incus_actors.services.instances.backups.imports._items", halting)
    importing = spawn(take_in(machine, data, "c2"), name="import")
    await reached.wait()
    await machine.stop()
    with pytest.raises(ApiError):
        await importing
    monkeypatch.undo()
    machine.host.incarnation = "next"
    await machine.start()
    await until(lambda: not machine.volume("c2").exists() and not plan_queries.plans(machine.database))
    assert_nothing_left(machine, "c1")
    await take_in(machine, data, "c2")  # and again


def _with(**values: Any) -> Callable[[dict[str, Any]], None]:
    def change(index: dict[str, Any]) -> None:
        index["config"]["container"].update(values)

    return change


RECORD = "Failed importing backup: Failed creating instance record: "
REFUSED: list[tuple[Callable[[dict[str, Any]], object], str]] = [
    (nothing, 'Failed importing backup: Entry for instance "c1" already exists in the database'),
    (
        _with(profiles=["gone"]),
        "Failed importing backup: Failed loading profiles (gone) for instance: Profile not found",
    ),
    (_with(config={"limits.cpu": "many"}), "Failed importing backup: "),
    (_with(config={"nonsense": "1"}), f"{RECORD}Unknown configuration key: nonsense"),
    (_with(devices={"d": {"type": "nonsense"}}), f'{RECORD}Invalid device type "nonsense"'),
    (_with(architecture=""), "Failed importing backup: Invalid backup index: Architecture isn't supported"),
    (_with(devices=[1]), "Invalid backup index"),
    (
        _with(config={"volatile.last_state.idmap": "[]".ljust(100_000)}),
        "Failed importing backup: Invalid id map in the backup: it is too long",
    ),
    (lambda index: index["config"].update(snapshots=[{"name": "s", "created_at": "soon"}]), 'parsing time "soon"'),
    (
        lambda index: index.update(type="virtual-machine"),
        'Instance type "virtual-machine" is not supported on this server',
    ),
    (lambda index: index.update(type="custom"), 'Backup of type "custom" is not one of an instance'),
    (lambda index: index.update(optimized=True), "Optimized backups can only be imported by administrators"),
    (lambda index: index["config"].pop("container"), "Invalid backup index: it has no instance"),
]


async def test_what_is_refused(machine: Machine) -> None:
    whole = await export(machine, compression_algorithm="none")
    for change, text in REFUSED:
        with pytest.raises(ApiError) as refused:
            await take_in(machine, changed(whole, change), "" if change is nothing else "c2", limited=True)
        assert str(refused.value).startswith(text)
        assert_nothing_left(machine, "c1")


async def test_nothing_in_an_archive_leads_to_the_host(machine: Machine, tmp_path: Path) -> None:
    """What the daemon reads and writes in a volume is never a link of somebody's, in the volume and in its snapshots."""
    victim = tmp_path / "victim"
    victim.write_text("mine")
    entries = []
    for prefix in ("backup/container", "backup/container/.", "backup/snapshots/s0"):
        for name in ("idmap", "idmap.new", "metadata.yaml", "apply-template", "templates", "more"):
            info = tarfile.TarInfo(f"{prefix}/{name}")
            info.type, info.linkname = tarfile.SYMTYPE, str(victim)
            entries.append(info)
    await take_in(machine, changed(await export(machine, compression_algorithm="none"), nothing, *entries), "c2")
    for root in (machine.volume("c2"), content(machine, "c2", "s0").parent.parent.parent):
        assert [path.name for path in root.iterdir()] == ["rootfs"]
    link = tarfile.TarInfo("backup/container/rootfs")
    link.type, link.linkname = tarfile.SYMTYPE, "/"
    without = io.BytesIO()
    with (
        tarfile.open(fileobj=io.BytesIO(await export(machine, compression_algorithm="none"))) as old,
        tarfile.open(fileobj=without, mode="w") as new,
    ):
        for entry in old:
            if not entry.name.startswith("backup/container/rootfs"):
                new.addfile(entry, old.extractfile(entry) if entry.isreg() else None)
        new.addfile(link)
    with pytest.raises(ApiError, match="There is no root file system in what has come"):
        await take_in(machine, without.getvalue(), "c3")
    assert victim.read_text() == "mine"


async def test_an_archive_does_not_open_its_volume_to_users_of_the_host(machine: Machine) -> None:
    """With its own word for whose ids the files have, the directory kept mode and owner of the archive: a program that is
    root's and set-uid in there was one for everybody with an account on the host."""
    top, owners = tarfile.TarInfo("backup/container"), tarfile.TarInfo("backup/container/idmap")
    top.type, top.mode, top.uid = tarfile.DIRTYPE, 0o755, 1000
    owners.size = len(b"1000 1000\n")
    data = changed(await export(machine, compression_algorithm="none"), nothing)
    packed = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(data)) as old, tarfile.open(fileobj=packed, mode="w") as new:
        for entry in old:
            if entry.name.rstrip("/") != top.name:
                new.addfile(entry, old.extractfile(entry) if entry.isreg() else None)
        new.addfile(owners, io.BytesIO(b"1000 1000\n"))
        new.addfile(top)
    await take_in(machine, packed.getvalue(), "c2")
    assert (machine.volume("c2") / "idmap").exists()
    found = machine.volume("c2").stat()
    assert (found.st_uid, found.st_gid, found.st_mode & 0o7777) == (0, 0, 0o700)


async def test_backups_get_names_and_go_with_their_instance(machine: Machine) -> None:
    backups = machine.instances.backups
    await export(machine, name="one")
    await export(machine, name="two")
    with pytest.raises(ApiError, match=r'^Create backup: Backup "c1/one" already exists$'):
        await export(machine, name="one")
    with pytest.raises(ApiError, match=r"^Backup names may not contain slashes$"):
        backups.check_rename("default", "c1", "one", "a/b")
    await backups.rename("default", "c1", "one", "three")
    await backups.delete("default", "c1", "two")
    for work in (backups.get, backups.file):
        with pytest.raises(ApiError, match=r"^Instance backup not found$"):
            work("default", "c1", "one")
    assert [one.name for one in backups.all_of("default", "c1")] == ["three"]
    kept = machine.server.directory / "backups/custom"
    assert len(list(kept.iterdir())) == 1
    await machine.instances.life.delete("default", "c1")
    assert list(kept.iterdir()) == []


async def test_a_backup_that_is_still_being_written_is_not_renamed(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    backups, write = machine.instances.backups, backup_files.write_archive

    async def renamed_meanwhile(*arguments: Any) -> None:
        with pytest.raises(ApiError, match='Backup "one" is still being written'):
            await backups.rename("default", "c1", "one", "two")
        await write(*arguments)

    monkeypatch.setattr(backup_files, "write_archive", renamed_meanwhile)
    assert await export(machine, name="one")
    assert [one.name for one in backups.all_of("default", "c1")] == ["one"]


async def test_an_instance_that_moves_takes_no_backup_along_that_is_still_being_made(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The row would go with it, and the file would not."""
    write = backup_files.write_archive

    async def slow(*arguments: Any) -> None:
        await write(*arguments)
        await machine.execute(
            "INSERT INTO nodes (id, name, address, schema, api_extensions) VALUES (2, 'm2', 'a', 1, 1)"
        )
        await machine.execute(  # it is the other one's turn: nobody here goes on with it
            "INSERT INTO plans (kind, node_id, instance_id, claim, step, details, created_at)"
            " VALUES ('instance.move', 2, 1, 'going', 'start', '{}', '')"
        )
        await machine.execute(
            "INSERT INTO storage_volumes (name, storage_pool_id, node_id, type, project_id)"
            " SELECT 'there', storage_pool_id, node_id, 2, project_id FROM storage_volumes ORDER BY id"
        )
        await machine.execute(
            "UPDATE storage_volumes_backups SET storage_volume_id = (SELECT id FROM storage_volumes WHERE name = 'there')"
        )

    monkeypatch.setattr(backup_files, "write_archive", slow)
    with pytest.raises(ApiError, match=r"^Create backup: The instance moves to another place"):
        await export(machine, name="late")
    assert machine.database.query("SELECT name FROM storage_volumes_backups") == []
    assert list((machine.server.directory / "backups/custom").iterdir()) == []


async def test_a_project_may_forbid_backups(machine: Machine) -> None:
    sql = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')"
    await machine.execute(sql, topic="projects")
    with pytest.raises(ApiError, match=r'^Project "default" doesn\'t allow for backup creation$'):
        await export(machine)


async def test_a_backup_goes_when_it_has_expired(machine: Machine) -> None:
    await export(machine, name="old", expires_at="2020-01-01T00:00:00Z")
    await export(machine, name="new", expires_at="2200-01-01T00:00:00Z")
    await machine.volumes.schedule.tick()
    assert [one.name for one in machine.instances.backups.all_of("default", "c1")] == ["new"]
    assert [file.name for file in machine.server.directory.glob("backups/custom/*/*")] == ["new"]


async def test_an_optimized_backup_of_a_full_disk_says_what_to_do(machine: Machine, monkeypatch: Any) -> None:
    def full(*_: object) -> None:
        raise OSError(122, "Disk quota exceeded")

    monkeypatch.setattr("incus_actors.services.instances.backups.backups.write_plain", full)
    with pytest.raises(ApiError, match=r"Disk quota exceeded\. Make room there"):
        await export(machine, optimized_storage=True)
