"""Images and aliases, with the texts of a real Incus 6.0.4."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections import Counter

import pytest
from instance_kit import chunks, machines, unified, until

from incus_actors.actors.host import IMAGES_MAX, IMAGES_OF_ONE
from incus_actors.drivers.images import archive
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    MemberError,
    NotFoundError,
    OutcomeUnknownError,
)
from incus_actors.model.caller import Caller
from incus_actors.model.images import ImageAliasPatch, ImageAliasPost, ImageAliasPut, ImagePatch, ImagePut
from incus_actors.services.images import images
from incus_actors.services.images.images import Upload, editable
from incus_actors.tasks import spawn

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the kit makes a storage pool: run as root")


@pytest.fixture
async def machine(tmp_path):
    async with machines(tmp_path) as (one,):
        yield one


def upload(data: bytes, **fields) -> Upload:
    return Upload(
        **{"project": "default", "metadata": chunks(data), "rootfs": None, "found": lambda _f, _s: None, **fields}
    )


async def test_an_import_as_incus_shows_it(machine):
    found = []
    data = unified()
    fingerprint = await machine.image_service.add(
        upload(data, found=lambda f, s: found.append((f, s)), filename="t.tar.gz", properties={"a": "b"}, public=True)
    )
    assert found == [(fingerprint, len(data))]
    image = machine.image_service.get("default", fingerprint[:8])
    assert image.fingerprint == fingerprint
    assert image.properties == {"a": "b", "description": "Tiny", "os": "Tiny"}
    assert (image.public, image.filename, image.architecture, image.size) == (True, "t.tar.gz", "x86_64", len(data))
    assert image.created_at == "2026-11-21T00:45:57Z"
    assert image.expires_at == image.last_used_at == "0001-01-01T00:00:00Z"
    assert image.profiles == ["default"]
    assert machine.actions == ["image-created"]


async def test_refused_imports_leave_nothing(machine):
    fingerprint = await machine.add_image()
    cases = [
        (upload(unified()), "Image with same fingerprint already exists"),
        (upload(unified(b"y"), expected_fingerprint="ab"), "fingerprints don't match, got "),
        (upload(b"file content\n"), "Unsupported compression"),
        (upload(unified(b"z", b"creation_date: 1\n")), "Architecture isn't supported: "),
    ]
    for one, text in cases:
        with pytest.raises(ApiError) as refused:
            await machine.image_service.add(one)
        assert str(refused.value).startswith(text)
    assert [image.fingerprint for image in machine.image_service.list_images("default")] == [fingerprint]
    assert [path.name for path in (machine.server.directory / "images").iterdir()] == [fingerprint]


async def test_an_image_whose_project_goes_meanwhile_leaves_nothing(machine):
    """Its file stayed, and nobody could see or delete it."""
    with pytest.raises(NotFoundError, match="Project not found"):
        await machine.image_service.add(upload(unified(), project="gone"))
    assert list((machine.server.directory / "images").iterdir()) == []


async def test_the_files_of_an_image_stay_while_its_row_may_come(machine, monkeypatch):
    """They were removed, and then there was a row without files."""
    directory, fingerprint = machine.server.directory / "images", hashlib.sha256(unified()).hexdigest()
    with machine.host.pins.hold(fingerprint):  # another one makes his row
        with pytest.raises(NotFoundError, match="Project not found"):
            await machine.image_service.add(upload(unified(), project="gone"))
        assert [path.name for path in directory.iterdir()] == [fingerprint]
    for end in (asyncio.CancelledError(), OutcomeUnknownError("no answer in time")):

        async def commit(*_arguments, end=end):
            raise end

        monkeypatch.setattr(images, "commit", commit)
        with pytest.raises(type(end)):
            await machine.image_service.add(upload(unified()))
        assert [path.name for path in directory.iterdir()] == [fingerprint]
    await until(lambda: not any(directory.iterdir()))  # once it is certain that none comes


async def test_few_images_of_tenants_are_read_at_a_time(machine, monkeypatch):
    """Each may want half a GiB of memory, however small it is. Who brings one with a token is a stranger."""
    read, leave = Counter(), asyncio.Event()

    async def validate(*_, **__):
        await leave.wait()
        raise BadRequestError("it was read")

    monkeypatch.setattr(archive, "validate", validate)
    tenant = Caller("tls", "ab12", "10.0.0.9", projects=frozenset({"p1", "p2"}), trusted=True)
    callers = {"p1": tenant, "p2": tenant, "p3": Caller("untrusted", "", "10.0.0.9"), "administrator": None}

    async def add(project, content):
        one = upload(unified(content), project=project, found=lambda _f, _s: read.update([project]))
        with pytest.raises(BadRequestError, match="it was read"):
            await machine.image_service.add(one, callers[project])

    wanted = [project for project in callers for _ in range(IMAGES_OF_ONE + 1)]
    adding = [spawn(add(project, b"%d" % number), name="test") for number, project in enumerate(wanted)]
    await until(lambda: read["administrator"] == IMAGES_OF_ONE + 1 and read.total() > IMAGES_MAX + IMAGES_OF_ONE)
    tenants = read - Counter(administrator=IMAGES_OF_ONE + 1)
    assert (tenants.total(), max(tenants.values())) == (IMAGES_MAX, IMAGES_OF_ONE)
    leave.set()
    await asyncio.gather(*adding)
    assert read == Counter(wanted)


async def test_changes(machine):
    service, fingerprint = machine.image_service, await machine.add_image()
    with pytest.raises(MemberError, match=r"^Profile 'nope' doesn't exist$"):
        await service.update("default", fingerprint, ImagePut(profiles=["nope"]))
    with pytest.raises(BadRequestError, match='parsing time "soon"'):  # no client could list images any more
        await service.update("default", fingerprint, ImagePut(expires_at="soon"))
    put = ImagePut(properties={"a": "b"}, public=True, expires_at="2030-01-01T00:00:00Z", profiles=[])
    await service.update("default", fingerprint, put)
    await service.patch("default", fingerprint[:6], ImagePatch(properties={"c": "d"}))
    image = service.get("default", fingerprint)
    assert editable(image) == {
        "auto_update": False,
        "properties": {"a": "b", "c": "d"},
        "public": True,
        "expires_at": "2030-01-01T00:00:00Z",
        "profiles": [],
    }
    for text, call in [
        ('Image "zz" not found', lambda: service.get("default", "zz")),
        ('Image "%" not found', lambda: service.get("default", "%")),
        ("Image not found", lambda: service.editable("default", "zz")),
    ]:
        with pytest.raises(NotFoundError) as missing:
            call()
        assert str(missing.value) == text


async def test_aliases(machine):
    service, fingerprint = machine.image_service, await machine.add_image("")
    await service.aliases.create("default", ImageAliasPost(name="t/2", target=fingerprint[:8], description="d"))
    assert service.aliases.get("default", "t/2").target == fingerprint
    assert [a.name for a in service.get("default", fingerprint).aliases] == ["t/2"]
    refused = [
        (ImageAliasPost(name="t/2", target=fingerprint), ConflictError, 'Alias "t/2" already exists'),
        (ImageAliasPost(name="x"), BadRequestError, "name and target are required"),
        (ImageAliasPost(name="x", target="abcd"), NotFoundError, "Image not found"),
    ]
    for post, error, text in refused:
        with pytest.raises(error) as why:
            await service.aliases.create("default", post)
        assert str(why.value) == text
    with pytest.raises(BadRequestError, match=r"^The target field is required$"):
        await service.aliases.update("default", "t/2", ImageAliasPut())
    await service.aliases.patch("default", "t/2", ImageAliasPatch(description="new"))
    await service.aliases.rename("default", "t/2", "t3")
    assert (service.aliases.get("default", "t3").description, service.aliases.get("default", "t3").name) == (
        "new",
        "t3",
    )
    with pytest.raises(NotFoundError, match=r"^Image alias not found$"):
        service.aliases.get("default", "t/2")
    await service.aliases.delete("default", "t3")
    assert service.aliases.all_of("default") == []


async def test_deleting_an_image_that_is_used_is_allowed(machine):
    fingerprint = await machine.add_image()
    await machine.create()
    await machine.image_service.delete("default", fingerprint)
    await until(lambda: machine.images.get(fingerprint) is None)
    assert machine.actions[-2:] == ["image-deleted", "image-alias-deleted"]
    assert machine.image_service.aliases.all_of("default") == []
    assert machine.volume("c1").exists()
    with pytest.raises(NotFoundError, match=r"^Image not found$"):
        await machine.image_service.delete("default", fingerprint)
    assert fingerprint == await machine.add_image()
