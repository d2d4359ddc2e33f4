"""Images of other servers: fetched once for a whole cluster, registered as a real Incus does, refused in its words."""

from __future__ import annotations

import asyncio
import hashlib
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest
from instance_kit import Machine, ignore, machines, split, unified, until
from msgspec.structs import replace

from incus_actors.actors.host import PackingTurns
from incus_actors.actors.images import images, keeping
from incus_actors.actors.images.downloads import DOWNLOADS_PATH
from incus_actors.actors.images.keeping import ImageKeeperActor, Look
from incus_actors.actors.runtime.actor import ChildSpec
from incus_actors.drivers.images.base import ImageFiles
from incus_actors.drivers.images.files import ImageFileStore
from incus_actors.drivers.images.unpack import can_unpack_early, unpack
from incus_actors.drivers.images.web import Web
from incus_actors.drivers.storage import path_storage
from incus_actors.errors import ApiError, ForbiddenError
from incus_actors.model.images import ImageAliasName, ImageSource, ImagesPost, ImageUpdateSource
from incus_actors.model.instances import InstanceSource, InstancesPost
from incus_actors.security.certificates import make_certificate
from incus_actors.services.instances.rebuild import RebuildPost
from incus_actors.state.queries.images import ImageRecord
from incus_actors.tasks import spawn
from incus_actors.testing.images.image_server import ImageServer, Product, write_tree

from .remotes_kit import ROOTFS, copied, launch, offer, request

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the kit makes a storage pool: run as root")


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    directory = tmp_path_factory.mktemp("tls")
    for name, text in zip(("crt", "key"), make_certificate("images"), strict=True):
        (directory / name).write_text(text)
    return directory / "crt", directory / "key"


@pytest.fixture
def server(tmp_path: Path, tls: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch) -> Iterator[ImageServer]:
    for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.delenv(name, raising=False)
    root = tmp_path / "server"
    root.mkdir()
    (root / "tree").mkdir()
    with ImageServer(root / "tree", certificate=tls[0], key=tls[1]) as found:
        yield found


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[list[Machine]]:
    async with machines(tmp_path, 3, clustered=True) as found:
        await found[0].keep_copies(1)
        yield found


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with machines(tmp_path) as (found,):
        yield found


async def test_twelve_launches_at_once_download_once(three: list[Machine], server: ImageServer, tls) -> None:
    fingerprint = offer(server.root.parent)
    launches = [
        launch(three[number % 3], f"c{number}", request(server, tls), at=three[number // 4]) for number in range(12)
    ]
    await asyncio.gather(*launches)
    assert server.requests["GET", ROOTFS] == 1
    assert [one.exists(f"c{number}") for one in three for number in range(12)] == [True] * 36
    (image,) = three[1].image_service.list_images("default")
    assert image.fingerprint == fingerprint
    assert (image.cached, image.auto_update, image.public, image.aliases) == (True, True, False, [])
    assert (image.filename, image.created_at) == ("incus.tar.xz", "2026-01-01T00:00:00Z")
    assert image.properties["description"] == "Debian 12 amd64 (20260101_00:00)"
    assert isinstance(image.update_source, ImageUpdateSource)
    assert (image.update_source.alias, image.update_source.protocol) == ("debian/12", "simplestreams")
    by_properties = InstancesPost(source=InstanceSource(type="image", properties=image.properties))
    assert three[1].instances.creator.sources.image("default", by_properties) is None  # a server says them, not we


@pytest.mark.skipif(not can_unpack_early(), reason="needs FUSE")
async def test_an_image_is_unpacked_once_while_it_arrives(
    three: list[Machine], server: ImageServer, tls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On the member that fetches it from outside, and on one that copies it from there."""
    unpacked: list[bool] = []
    done, publish = asyncio.Semaphore(0), ImageFileStore._publish

    async def recorded(image: ImageFiles, target: Path, progress: object) -> None:
        unpacked.append(image.arrival is not None)
        await unpack(image, target, None)
        done.release()

    async def afterwards(*arguments):
        """One so small may have come before its unpacker has begun, and is then unpacked from the whole file."""
        await asyncio.wait_for(done.acquire(), 60)
        return await publish(*arguments)

    monkeypatch.setattr(path_storage, "unpack", recorded)
    monkeypatch.setattr(ImageFileStore, "_publish", afterwards)
    offer(server.root.parent, content=os.urandom(2 << 20))
    await launch(three[0], "c1", request(server, tls))
    assert (three[0].exists("c1"), unpacked) == (True, [True])
    await launch(three[0], "c2", request(server, tls), at=three[1])
    assert (three[1].exists("c2"), unpacked) == (True, [True, True])
    left = [path.name for one in three[:2] for path in one.volume("c").parent.iterdir()]
    assert sorted(left) == ["c1", "c2"]


async def test_who_fetches_dies_and_another_does(three: list[Machine], server: ImageServer, tls) -> None:
    offer(server.root.parent, content=os.urandom(2 << 20))
    server.faults.slow_s = 0.05
    first = asyncio.create_task(launch(three[0], "c0", request(server, tls)))  # noqa: TID251 - a test's own
    await until(lambda: server.sent_bytes[ROOTFS] > 0)
    second = asyncio.create_task(launch(three[1], "c1", request(server, tls)))  # noqa: TID251
    await asyncio.sleep(0)
    server.faults.slow_s = 0
    await three[0].server.actors.stop_child(DOWNLOADS_PATH)
    with pytest.raises(ApiError, match="interrupted"):
        await first
    await second
    assert three[1].exists("c1")
    assert [path.name for path in (three[0].server.directory / "images").iterdir() if "incoming" in path.name] == []


async def test_an_image_comes_as_long_as_anybody_wants_it(machine: Machine, server: ImageServer, tls) -> None:
    offer(server.root.parent, content=os.urandom(2 << 20))
    files = machine.server.directory / "images"
    for others in (1, 0):
        server.faults.slow_s, before = 0.05, server.sent_bytes[ROOTFS]
        adding = [
            spawn(
                machine.image_service.remotes.add("default", copied(server, tls), ignore, confined=False), name="test"
            )
            for _ in range(1 + others)
        ]
        await until(lambda before=before: server.sent_bytes[ROOTFS] > before)
        adding[0].cancel()
        await asyncio.wait({adding[0]})
        server.faults.slow_s = 0
        if others:
            record = await adding[1]
            await machine.image_service.delete("default", record.image.fingerprint)
        await until(lambda: list(files.iterdir()) == [])
        assert machine.image_service.list_images("default") == []


async def test_images_of_virtual_machines_are_no_containers(machine: Machine, server: ImageServer, tls) -> None:
    files = server.root.parent / "vm"
    files.mkdir()
    (files / "metadata").write_bytes(split()[0])
    (files / "disk").write_bytes(
        b"QFI\xfb" + (3).to_bytes(4, "big") + bytes(16) + (1 << 20).to_bytes(8, "big") + bytes(512)
    )
    product = Product("debian:12:amd64:default", files / "metadata", {"disk-kvm.img": files / "disk"}, ("debian/12",))
    write_tree(server.root, [product])
    with pytest.raises(ApiError, match=r"The requested image couldn't be found"):
        await launch(machine, "c1", request(server, tls))
    post = copied(server, tls)
    post.source.image_type = "virtual-machine"
    record = await machine.image_service.remotes.add("default", post, ignore, confined=False)
    assert (record.image.type, record.image.properties["type"]) == ("virtual-machine", "disk-kvm.img")
    with pytest.raises(ApiError, match="doesn't match instance type"):
        await machine.create("c1", source=InstanceSource(type="image", fingerprint=record.image.fingerprint))
    assert not machine.exists("c1")


async def test_a_server_that_is_away(machine: Machine, server: ImageServer, tls) -> None:
    offer(server.root.parent)
    await launch(machine, "c1", request(server, tls))
    server.faults.answers["/streams/v1/index.json"] = (503, {}, b"")
    await launch(machine, "c2", request(server, tls))  # what is here under that name will do
    with pytest.raises(
        ApiError,
        match=r"^Failed getting remote image info: Failed getting image: Failed parsing stream: .*index.json.*503",
    ):
        await launch(machine, "c3", request(server, tls, "debian/13"))
    (image,) = machine.image_service.list_images("default")
    await machine.image_service.delete("default", image.fingerprint)
    await launch(machine, "c4", request(server, tls))  # its files are still there, and which ones was told before
    other = {**msgspec.structs.asdict(request(server, tls)), "certificate": make_certificate("images")[0]}
    with pytest.raises(
        ApiError, match=r"Failed parsing stream"
    ):  # what one has heard is not for those who trust another server
        await launch(machine, "c5", InstanceSource(**{**other, "alias": "debian/bookworm"}))


async def test_the_catalogue_is_asked_for_again_only_when_it_has_changed(machine: Machine, server, tls) -> None:
    offer(server.root.parent)
    listing = "/streams/v1/images.json"
    await launch(machine, "c1", request(server, tls))
    sent = server.sent_bytes[listing]
    await launch(machine, "c2", request(server, tls))
    assert server.sent_bytes[listing] == sent
    newer = offer(server.root.parent, version="20260201_00:00")
    await launch(machine, "c3", request(server, tls))
    assert machine.config("c3")["volatile.base_image"] == newer != machine.config("c1")["volatile.base_image"]


async def test_an_instance_gets_a_newer_image_from_there(machine: Machine, server: ImageServer, tls) -> None:
    offer(server.root.parent)
    await launch(machine, "c1", request(server, tls))
    newer = offer(server.root.parent, version="20260201_00:00")
    rebuilder, place = machine.instances.rebuilder, ("default", "c1")
    with pytest.raises(ApiError, match="The requested image couldn't be found"):
        await rebuilder.check(*place, RebuildPost(source=request(server, tls, "nope")))
    found = await rebuilder.check(*place, RebuildPost(source=request(server, tls)))
    await rebuilder.rebuild(place, found, ignore)
    assert machine.config("c1")["volatile.base_image"] == newer
    assert newer in {image.fingerprint for image in machine.image_service.list_images("default")}


async def test_refusals_leave_nothing(machine: Machine, server: ImageServer, tls) -> None:
    offer(server.root.parent)
    with pytest.raises(ApiError, match=r"^Failed getting remote image info: .*The requested image couldn't be found$"):
        await launch(machine, "c1", request(server, tls, "nope"))
    server.faults.damaged.add(ROOTFS)
    with pytest.raises(ApiError, match=rf"^Hash mismatch for {server.url}{ROOTFS}: "):
        await launch(machine, "c1", request(server, tls))
    server.faults.damaged.clear()
    server.faults.answers[ROOTFS] = (404, {}, b"")
    with pytest.raises(ApiError, match=rf"^Unable to fetch {server.url}{ROOTFS}: resource not found$"):
        await launch(machine, "c1", request(server, tls))
    server.faults.answers["/streams/v1/index.json"] = (200, {}, b"<html>")
    with pytest.raises(ApiError, match="no JSON"):
        await machine.image_service.remotes.add("default", copied(server, tls, "x"), ignore, confined=False)
    with pytest.raises(ForbiddenError, match="public addresses only"):
        await machine.image_service.remotes.add("default", copied(server, tls), ignore, confined=True)
    asked = server.requests.total()
    with pytest.raises(ApiError, match=r"^Fetch project database object: Project not found$"):
        await machine.image_service.remotes.add("nope", copied(server, tls), ignore, confined=False)
    assert server.requests.total() == asked
    assert machine.image_service.list_images(None) == []
    assert list((machine.server.directory / "images").iterdir()) == []
    assert not machine.exists("c1")


async def test_an_image_that_comes_and_is_refused_leaves_nothing(
    machine: Machine, server: ImageServer, tls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its file stayed, where nobody could see or delete it: a tenant filled the disk with them."""
    monkeypatch.setattr(images, "BUSY_AGAIN_S", 0.05)
    offer(server.root.parent)
    await machine.add_image("deb")
    known = list((machine.server.directory / "images").iterdir())
    wish = copied(server, tls, aliases=[ImageAliasName(name="deb", description="")])
    with pytest.raises(ApiError, match=r"^Alias already exists: deb$"):
        await machine.image_service.remotes.add("default", wish, ignore, confined=False)
    await until(lambda: list((machine.server.directory / "images").iterdir()) == known)


async def test_copies_are_kept_under_names(machine: Machine, server: ImageServer, tls) -> None:
    offer(server.root.parent)
    await launch(machine, "c1", request(server, tls))
    wish = {"auto_update": True, "public": True, "aliases": [ImageAliasName(name="deb", description="d")]}
    before = server.sent_bytes[ROOTFS]
    record = await machine.image_service.remotes.add("default", copied(server, tls, **wish), ignore, confined=False)
    image = record.image
    assert server.sent_bytes[ROOTFS] == before, "its bytes are here"
    assert (image.cached, image.auto_update, image.public) == (False, True, True)
    assert [(alias.name, alias.description) for alias in image.aliases] == [("deb", "d")]
    assert isinstance(image.update_source, ImageUpdateSource)
    assert image.update_source.alias == "debian/12"
    with pytest.raises(ApiError, match=r"^Alias already exists: deb$"):
        await machine.image_service.remotes.add("default", copied(server, tls, **wish), ignore, confined=False)


async def test_what_a_tenant_has_fetched_waits_for_its_turn(machine: Machine, server, tls, monkeypatch) -> None:
    turns, image = [], PackingTurns.image

    def turn(packing: PackingTurns, project: str | None) -> AbstractAsyncContextManager[None]:
        turns.append(project)
        return image(packing, project)

    monkeypatch.setattr(PackingTurns, "image", turn)
    monkeypatch.setattr(Web, "_is_public", lambda _self, _address: True)
    offer(server.root.parent)
    await machine.image_service.remotes.add("default", copied(server, tls), ignore, confined=True)
    assert turns == ["default"]


async def test_an_address_that_answers_with_a_hash(machine: Machine, server: ImageServer, tls) -> None:
    data = unified(b"by address")
    fingerprint = hashlib.sha256(data).hexdigest()
    post = ImagesPost(source=ImageSource(type="url", url=f"{server.url}/i", certificate=tls[0].read_text()))
    add = machine.image_service.remotes.add
    server.faults.answers["/i"] = (200, {}, b"")
    with pytest.raises(ApiError, match=r"^Missing Incus-Image-Hash header$"):
        await add("default", post, ignore, confined=False)
    server.faults.answers["/image"] = (200, {}, data)
    server.faults.answers["/i"] = (200, {"Incus-Image-Hash": "a" * 64, "Incus-Image-URL": f"{server.url}/image"}, b"")
    with pytest.raises(ApiError, match=rf'^Hash mismatch for "{server.url}/image": {fingerprint} != aaa'):
        await add("default", post, ignore, confined=False)
    server.faults.answers["/i"] = (200, {"Incus-Image-Hash": fingerprint, "Incus-Image-URL": "/image"}, b"")
    record = await add("default", post, ignore, confined=False)
    assert (record.image.fingerprint, record.image.cached, record.image.properties["os"]) == (
        fingerprint,
        False,
        "Tiny",
    )


async def test_a_newer_image_takes_the_place_of_the_old_one(machine: Machine, server: ImageServer, tls) -> None:
    old = offer(server.root.parent)
    wish = {"auto_update": True, "public": True, "aliases": [ImageAliasName(name="deb")]}
    await machine.image_service.remotes.add("default", copied(server, tls, **wish), ignore, confined=False)
    await machine.create("c1", source=InstanceSource(type="image", alias="deb"))
    assert not await machine.image_service.refresh("default", old, ignore)
    newer = offer(server.root.parent, version="20260201_00:00")
    assert await machine.image_service.refresh("default", old, ignore)
    (image,) = machine.image_service.list_images("default")
    assert (image.fingerprint, image.auto_update, image.public) == (newer, True, True)
    assert [alias.name for alias in image.aliases] == ["deb"]
    assert machine.config("c1")["volatile.base_image"] == old  # what runs keeps what it has
    with pytest.raises(ApiError, match=r'"default": Image source not found$'):
        await machine.image_service.refresh("default", await machine.add_image(), ignore)


async def test_an_image_whose_source_a_tenant_named_is_renewed_from_public_addresses_only(
    machine: Machine, server: ImageServer, tls
) -> None:
    """Its name may lead into our own network by now. What an administrator named is reached as before, whoever uses the project."""
    old = offer(server.root.parent)
    await machine.image_service.remotes.add("default", copied(server, tls, auto_update=True), ignore, confined=False)
    await machine.execute(
        "INSERT INTO certificates (id, fingerprint, type, name, certificate, restricted) VALUES (7, 'f', 1, 't', '', 1)",
        topic="certificates",
    )
    await machine.execute(
        "INSERT INTO certificates_projects (certificate_id, project_id) SELECT 7, id FROM projects ORDER BY id",
        topic="certificates",
    )
    assert not await machine.image_service.refresh("default", old, ignore)
    asked = sum(server.requests.values())

    async def refused() -> None:
        with pytest.raises(ForbiddenError, match="public addresses only"):
            await machine.image_service.refresh("default", old, ignore)
        assert sum(server.requests.values()) == asked

    await machine.execute("DELETE FROM images_source WHERE protocol = -1", topic="images")  # of an older release
    await refused()
    await machine.execute("DELETE FROM certificates", topic="certificates")
    assert not await machine.image_service.refresh("default", old, ignore)
    asked = sum(server.requests.values())
    await machine.execute(
        "INSERT INTO images_source (image_id, server, protocol, certificate, alias)"
        " SELECT id, '', -1, '', 'limited' FROM images ORDER BY id",
        topic="images",
    )
    await refused()


async def test_time_takes_caches_away_and_brings_newer_images(machine: Machine, server: ImageServer, tls) -> None:
    offer(server.root.parent)
    await launch(machine, "c1", request(server, tls))
    kept = await machine.add_image()
    newer = offer(server.root.parent, version="20260201_00:00")
    now = [datetime.now(UTC)]
    spec = ChildSpec("keeper", lambda: ImageKeeperActor(machine.host, machine.remotes, now=lambda: now[0]))
    ref = await machine.server.actors.start_child(spec)

    def there() -> set[str]:
        return {image.fingerprint for image in machine.image_service.list_images(None)}

    async def later(expected: int, **time: int) -> None:
        """Let time pass, and look at the clock until there are that many images: one look may find the last one at work."""
        now[0] += timedelta(**time)
        async with asyncio.timeout(60):
            while True:
                await ref.ask(Look(), deadline_s=10)
                await asyncio.sleep(0.01)
                if len(there()) == expected:
                    break

    await later(2)
    await later(2, hours=5)
    assert newer not in there()
    now[0] += timedelta(hours=2)
    await ref.ask(Look(), deadline_s=10)
    await until(lambda: newer in there())
    await later(2, days=9)
    await later(1, days=2)
    assert there() == {kept}
    await machine.server.actors.stop_child("keeper")


async def test_a_slow_server_delays_only_the_project_that_named_it(
    machine: Machine, server: ImageServer, tls, monkeypatch: pytest.MonkeyPatch
) -> None:
    offer(server.root.parent)
    await machine.image_service.remotes.add("default", copied(server, tls, auto_update=True), ignore, confined=False)
    (record,) = keeping.queries.all_of(machine.host.database(), None)
    records = [replace(record, image=msgspec.structs.replace(record.image, project=name)) for name in ("slow", "quick")]
    asked = []

    async def refresh(_host: object, _system: object, _remotes: object, one: ImageRecord, *_: object) -> None:
        asked.append(one.image.project)
        if one.image.project == "slow":
            await asyncio.Event().wait()

    monkeypatch.setattr(keeping.queries, "kept_up", lambda *_: records)
    monkeypatch.setattr(keeping, "refresh", refresh)
    now = [datetime.now(UTC)]
    spec = ChildSpec("keeper", lambda: ImageKeeperActor(machine.host, machine.remotes, now=lambda: now[0]))
    ref = await machine.server.actors.start_child(spec)
    async with asyncio.timeout(60):
        while asked.count("quick") < 3:
            await ref.ask(Look(), deadline_s=5)
            await asyncio.sleep(0.01)
            now[0] += timedelta(hours=7)
    assert asked.count("slow") == 1
    await machine.server.actors.stop_child("keeper")


@pytest.mark.real
@pytest.mark.parametrize(("place", "text"), [("images", "Failed to store the image"), ("containers", "No space left")])
async def test_the_disk_is_full_during_a_launch(
    machine: Machine, server: ImageServer, tls, place: str, text: str
) -> None:
    """That of the image files, or the pool's: an error that says so, and nothing is left."""
    offer(server.root.parent, content=os.urandom(3 << 20))
    directory = machine.server.directory / "images" if place == "images" else machine.volume("c1").parent
    directory.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "small", str(directory)], check=True)
    try:
        with pytest.raises(ApiError, match="No space left on device") as refused:
            await launch(machine, "c1", request(server, tls))
        assert text in str(refused.value)
        assert machine.database.scalar("SELECT COUNT(*) FROM instances") == 0
        await until(lambda: list(directory.iterdir()) == [])
    finally:  # what still holds a file open takes its room
        await until(lambda: subprocess.run(["umount", str(directory)], check=False).returncode == 0)
    await launch(machine, "c1", request(server, tls))
    assert machine.exists("c1")
