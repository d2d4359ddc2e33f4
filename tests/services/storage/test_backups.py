"""Backups of volumes, and volumes out of backups and ISO images."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import tarfile
import threading
from unittest.mock import Mock

import pytest
from drivers_kit import stream
from instance_kit import machines, until
from msgspec.structs import replace

from incus_actors.actors.host import PACKING_MAX
from incus_actors.drivers.commands import Within
from incus_actors.drivers.storage import backup_files
from incus_actors.errors import ApiError, BadRequestError, ConflictError, ForbiddenError, MemberError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.volumes import BackupsPost, SnapshotsPost, VolumePost, VolumesPost
from incus_actors.services.storage.backup_index import load_index
from incus_actors.state.queries import plans
from incus_actors.tasks import spawn

from .volumes_kit import at, listed

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        post = VolumesPost(name="v1", config={"user.a": "b", "size": "10MiB"}, description="d")
        await one.volumes.life.create("local", "default", post)
        place(one, "v1").joinpath("f1").write_text("1")
        await one.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s1", description="first"))
        place(one, "v1").joinpath("f2").write_text("2")
        yield one


def place(machine, name: str):
    return machine.server.directory / f"storage-pools/local/custom/default_{name}"


async def backup(machine, volume="v1", name="", **more) -> str:
    post = BackupsPost(name=name, **more)
    machine.volumes.backups.check_new(at(volume), post)
    await machine.volumes.backups.create(at(volume), post)
    return post.name


async def take_in(machine, data: bytes, name: str = "v2") -> None:
    upload = await machine.volumes.backups.save_upload(stream(data), "default")
    try:
        await machine.volumes.backups.import_backup("local", "default", name, upload)
    finally:
        upload.unlink()


@pytest.mark.parametrize("algorithm", ["", "none", "zstd"])
async def test_there_and_back(machine, algorithm):
    backups = machine.volumes.backups
    assert await backup(machine, compression_algorithm=algorithm) == "backup0"
    assert await backup(machine, volume_only=True, expires_at="2030-01-01T00:00:00Z") == "backup1"
    shown = backups.all_of(at("v1"))
    assert [(b.name, b.volume_only, b.expires_at[:4]) for b in shown] == [
        ("backup0", False, "0001"),
        ("backup1", True, "2030"),
    ]
    data = backups.file(at("v1"), "backup0").read_bytes()
    await take_in(machine, data)
    copied = machine.volumes.life.get(at("v2"))
    assert (copied.config, copied.description) == ({"size": "10MiB", "user.a": "b"}, "d")
    assert sorted(p.name for p in place(machine, "v2").iterdir()) == ["f1", "f2"]
    snapshot = machine.volumes.snapshots.get(at("v2"), "s1")
    assert (snapshot.description, snapshot.created_at) == (
        "first",
        machine.volumes.snapshots.get(at("v1"), "s1").created_at,
    )
    await take_in(machine, backups.file(at("v1"), "backup1").read_bytes(), "v3")
    assert machine.volumes.snapshots.all_of(at("v3")) == []
    with pytest.raises(
        ConflictError, match=r'^Create custom volume from backup: Volume "v1" already exists in pool "l'
    ):
        await take_in(machine, data, "")
    await backups.rename(at("v1"), "backup0", "mine")
    assert backups.get(at("v1"), "mine").name == "mine"
    await backups.delete(at("v1"), "mine")
    await backups.delete(at("v1"), "backup1")
    assert list((machine.server.directory / "backups/custom").iterdir()) == []
    for work in (backups.get, backups.file):
        with pytest.raises(NotFoundError, match=r"^Storage volume backup not found$"):
            work(at("v1"), "mine")


async def test_disks_and_images(machine):
    await machine.volumes.life.create(
        "local", "default", VolumesPost(name="disk", content_type="block", config={"size": "3MiB"})
    )
    with (place(machine, "disk") / "root.img").open("r+b") as file:
        file.seek(1 << 20)
        file.write(b"data")
    name = await backup(machine, "disk")
    await take_in(machine, machine.volumes.backups.file(at("disk"), name).read_bytes())
    assert machine.volumes.life.get(at("v2")).content_type == "block"
    assert (place(machine, "v2") / "root.img").read_bytes() == (place(machine, "disk") / "root.img").read_bytes()

    upload = await machine.volumes.backups.save_upload(stream(b"iso" * 1000), "default")
    await machine.volumes.backups.import_iso("local", "default", "image", upload)
    upload.unlink()
    shown = machine.volumes.life.get(at("image"))
    assert (shown.content_type, shown.config) == ("iso", {"size": "3000"})
    assert (place(machine, "image") / "root.img").read_bytes() == b"iso" * 1000
    with pytest.raises(MemberError, match='Volume of content type "iso" cannot be backed up'):
        await backup(machine, "image")
    upload = await machine.volumes.backups.save_upload(stream(b""), "default")
    with pytest.raises(MemberError, match=r"^Size cannot be zero$"):
        await machine.volumes.backups.import_iso("local", "default", "empty", upload)


@pytest.mark.parametrize(
    ("post", "error", "text"),
    [
        (BackupsPost(name="a/b"), BadRequestError, "Backup names may not contain slashes"),
        (BackupsPost(name="taken"), ConflictError, 'Backup "taken" already exists'),
        (
            BackupsPost(compression_algorithm="foo"),
            BadRequestError,
            'Compression algorithm "foo" isn\'t currently supp',
        ),
        (BackupsPost(expires_at="nonsense"), BadRequestError, 'parsing time "nonsense"'),
    ],
)
async def test_what_a_backup_cannot_be(machine, post, error, text):
    await backup(machine, name="taken")
    with pytest.raises(error) as caught:
        machine.volumes.backups.check_new(at("v1"), post)
    assert str(caught.value).startswith(text)


async def test_a_backup_that_fails_leaves_nothing(machine, monkeypatch):
    async def full(*_arguments, **_more):
        raise MemberError("No space left on device")

    monkeypatch.setattr("incus_actors.drivers.storage.backup_files.write_archive", full)
    with pytest.raises(MemberError, match="No space"):
        await backup(machine)
    assert machine.volumes.backups.all_of(at("v1")) == []


async def test_a_backup_that_is_deleted_while_it_is_made_leaves_nothing(machine, monkeypatch):
    """Its file stayed, where nobody could see or delete it."""
    write = backup_files.write_archive

    async def slow(*arguments):
        await machine.volumes.backups.delete(at("v1"), "b1")
        await write(*arguments)

    monkeypatch.setattr(backup_files, "write_archive", slow)
    with pytest.raises(ConflictError, match=r'^Backup "b1" was deleted while it was made$'):
        await backup(machine, name="b1")
    assert list((machine.server.directory / "backups/custom").iterdir()) == []


async def test_a_damaged_upload_leaves_nothing(machine):
    name = await backup(machine, compression_algorithm="none")
    data = machine.volumes.backups.file(at("v1"), name).read_bytes()
    index_at = data.index(b"backend: dir")
    for damaged in (
        data[: len(data) // 2],
        data[:512],
        b"junk" * 1000,
        data[:index_at] + b"{{{{{{{{{{{{" + data[index_at + 12 :],
    ):
        with pytest.raises(ApiError):
            await take_in(machine, damaged)
    assert [v.name for v in listed(machine.volumes.life, "local", "default")] == ["v1", "v1/s1"]
    root = machine.server.directory / "storage-pools/local"
    assert [p.name for p in (root / "custom").iterdir()] == ["default_v1"]
    assert [p.name for p in (root / "custom-snapshots").iterdir()] == ["default_v1"]


async def test_a_backup_is_a_plan_that_is_undone_when_it_is_cancelled(machine, monkeypatch):
    database, write = machine.volumes.tools.host.database(), backup_files.write_archive

    async def never_over(*given) -> None:
        await write(*given)
        await asyncio.Event().wait()

    monkeypatch.setattr(backup_files, "write_archive", never_over)
    job = machine.volumes.requests.back_up(at("v1"), BackupsPost(name="b"), Caller("unix", "root", "@", trusted=True))
    assert job.may_cancel
    making = spawn(job.run(Mock()), name="backup")
    await until(lambda: list(machine.server.directory.glob("backups/custom/*/b")))
    assert [plans.title(database, plan) for plan in plans.plans(database)] == ["backup v1/b"]
    making.cancel()
    await asyncio.wait({making})
    assert (plans.plans(database), machine.volumes.backups.all_of(at("v1"))) == ([], [])
    assert not list(machine.server.directory.glob("backups/custom/*"))


async def test_after_a_crash_files_and_rows_find_each_other(machine):
    lost, kept = await backup(machine), await backup(machine)
    base = machine.server.directory / "backups/custom"
    machine.volumes.backups.file(at("v1"), lost).unlink()
    (base / "upload-1").touch()
    own = machine.volumes.backups.file(at("v1"), kept).parent
    (own / "backup9.new").touch()
    (base / "777").mkdir()
    (base / "777/backup0").touch()
    await machine.volumes.backups.store.reconcile()
    assert [b.name for b in machine.volumes.backups.all_of(at("v1"))] == [kept]
    assert [str(p.relative_to(base)) for p in sorted(base.rglob("*"))] == [own.name, f"{own.name}/{kept}"]
    machine.volumes.schedule.start()
    await until(lambda: machine.volumes.schedule._task is not None)
    machine.volumes.schedule.stop()


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "config: []",
        "name: 5",
        "type: container",
        "config: {volume: {content_type: iso}}",
        "config: {volume_snapshots: 3}",
        "config: {volume_snapshots: [{name: 'v/.x'}]}",
        pytest.param(
            "config: {volume_snapshots: [{name: s, created_at: soon}]}", id="a time that ends lists of clients"
        ),
        pytest.param("[" + "1," * 250_000 + "1]", id="so many parts that a thread is busy for minutes"),
        pytest.param(
            "\n".join(["a0: &a0 [x]", *(f"a{n}: &a{n} [{f'*a{n - 1},' * 10}]" for n in range(1, 9))]), id="references"
        ),
        "name: !!python/object/apply:os.system [true]",
        "{{{{",
        "x: !!bool z",
        'x: !!int ""',
        "x: !!timestamp a",
        "{snapshots: [s], config: {volume_snapshots: [{name: s}, {name: s}]}}",
        "[" * 5000,
    ],
)
def test_what_an_index_cannot_be(text):
    if text == "":
        assert load_index(b"").snapshots == ()
        return
    with pytest.raises(BadRequestError):
        load_index(text.encode())


def test_only_the_listed_snapshots_count():
    index = load_index(
        b"name: v\nbackend: btrfs\nsnapshots: [s1]\nconfig:\n  volume: {config: {size: 5}, created_at: 2026-11-21T03:45:25Z}\n"
        b"  volume_snapshots:\n  - {name: v/s1, expires_at: 0001-01-01T00:00:00Z, created_at: 2026-11-21T03:45:25.4Z}\n"
        b"  - {name: s2}\n"
    )
    assert (index.name, index.backend, index.content, index.config) == ("v", "btrfs", "filesystem", {"size": "5"})
    assert [(s.name, s.expires_at, s.created_at) for s in index.snapshots] == [("s1", "", "2026-11-21T03:45:25.4Z")]


async def test_what_an_archive_says_of_its_snapshots_has_an_end(machine):
    """A hundred thousand keys held up everybody."""
    await machine.execute(
        "INSERT INTO projects_config (project_id, key, value)"
        " VALUES (1, 'restricted', 'true'), (1, 'restricted.snapshots', 'allow')"
    )
    keys = ", ".join(f"user.{number}: x" for number in range(2000))
    index = (
        "name: v\nbackend: dir\nsnapshots: [s1]\ntype: custom\nconfig:\n  volume: {config: {size: 1MiB}}\n"
        f"  volume_snapshots:\n  - {{name: s1, config: {{{keys}}}}}\n"
    ).encode()
    with pytest.raises(MemberError, match=r'^The configuration of snapshot "s1" of project "default" is too large'):
        await take_in(machine, packed({"backup/index.yaml": index}))
    assert [v.name for v in listed(machine.volumes.life, "local", "default")] == ["v1", "v1/s1"]


def packed(files: dict[str, bytes]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, data in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    return archive.getvalue()


async def test_a_stream_of_orders_is_taken_from_administrators_only(machine, tmp_path):
    """`btrfs receive` follows the links that the stream itself has made."""
    index = b"name: ev\nbackend: dir\noptimized: true\ntype: custom\nconfig: {volume: {content_type: filesystem}}\n"
    upload = await machine.volumes.backups.save_upload(stream(packed({"backup/index.yaml": index})), "default")
    with pytest.raises(ForbiddenError, match="Optimized backups can only be imported by administrators"):
        await machine.volumes.backups.import_backup("local", "default", "ev", upload, limited=True)
    assert machine.database.scalar("SELECT COUNT(*) FROM storage_volumes WHERE name = 'ev'") == 0


async def test_programs_let_others_go_first_for_tenants_only(machine):
    tenant = Caller("tls", "ab12", "10.0.0.9", projects=frozenset({"p1"}), trusted=True)
    found = []
    for turn in (
        machine.host.packing.turn(tenant),
        machine.host.packing.turn(Caller("unix", "root", "")),
        machine.host.packing.image("p1"),
        machine.host.packing.image(None),
    ):
        async with turn:
            found.append("--patient" in Within(patient=True).around(["tar"]))
    assert found == [True, False, True, False]
    assert "--patient" in Within(patient=True).around(["tar"])


async def test_a_tenant_has_few_archives_read_at_a_time(machine):
    """Each keeps programs of the host busy for as long as its maker likes."""
    entered = []
    tenant = Caller("tls", "ab12", "10.0.0.9", projects=frozenset({"p1"}), trusted=True)
    other = replace(tenant, username="cd34")
    leave = asyncio.Event()

    async def read(caller, number):
        async with machine.host.packing.turn(caller):
            entered.append(number)
            await leave.wait()

    reading = [spawn(read(tenant, number), name="a tenant's import") for number in range(PACKING_MAX + 2)]
    reading.append(spawn(read(other, "other"), name="another tenant's import"))
    reading.append(spawn(read(None, "member"), name="a member's import"))
    await until(lambda: "member" in entered)
    assert sorted(map(str, entered)) == [*map(str, range(PACKING_MAX)), "member", "other"]
    leave.set()
    await asyncio.gather(*reading)
    assert len(entered) == PACKING_MAX + 4


async def waiting(machine, turns: contextlib.AsyncExitStack, volume: str):
    """Return the task of the backup "b", which waits until a tenant gives up his turns."""
    tenant = Caller("tls", "ab12", "10.0.0.9", projects=frozenset({"default"}), trusted=True)
    for _ in range(PACKING_MAX):
        await turns.enter_async_context(machine.host.packing.turn(tenant))
    making = asyncio.gather(machine.volumes.backups.create(at(volume), BackupsPost(name="b"), tenant))
    await until(lambda: any(one.name == "b" for one in machine.volumes.backups.all_of(at(volume))))
    return making


async def test_a_backup_that_has_waited_reads_no_other_volume_of_that_name(machine):
    """It was to read a disk, and followed the tenant's link to a file of the host."""
    life = machine.volumes.life
    await life.create("local", "default", VolumesPost(name="x", content_type="block", config={"size": "1MiB"}))
    async with contextlib.AsyncExitStack() as turns:
        making = await waiting(machine, turns, "x")
        await life.rename(at("x"), VolumePost(name="y"))
        await life.create("local", "default", VolumesPost(name="x"))
        place(machine, "x").joinpath("root.img").symlink_to("/etc/passwd")
    with pytest.raises(ConflictError, match="Another volume"):
        await making
    assert machine.volumes.backups.all_of(at("y")) == []


async def test_no_backup_takes_the_file_of_another(machine):
    """Neither one that was deleted while it waited, nor one whose unfinished file was called like the other."""
    backups = machine.volumes.backups
    await backup(machine, name="b.new")
    async with contextlib.AsyncExitStack() as turns:
        making = await waiting(machine, turns, "v1")
        await backups.delete(at("v1"), "b")
        await backup(machine, name="b")
    with pytest.raises(ApiError):
        await making
    assert all(backups.file(at("v1"), name).is_file() for name in ("b", "b.new"))


async def test_an_index_that_was_cancelled_keeps_its_turn(machine):
    """Begun and cancelled in a loop, they were so many threads that the member lost its lease."""
    store, begun, over = machine.volumes.backups.store, threading.Event(), threading.Event()
    first = spawn(store.on_index(lambda: (begun.set(), over.wait(30))), name="index")
    await asyncio.to_thread(begun.wait, 30)
    first.cancel()
    second = spawn(store.on_index(over.is_set), name="index")
    await asyncio.wait([second], timeout=0.05)
    over.set()
    assert await second
