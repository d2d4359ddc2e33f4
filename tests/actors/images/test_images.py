"""ImagesActor: copies from other members, files in step with rows."""

from __future__ import annotations

import asyncio
import errno
import os

import pytest
from instance_kit import machines, until

from incus_actors.actors import host
from incus_actors.actors.host import IMAGES_PATH
from incus_actors.actors.images import images
from incus_actors.actors.images.images import EnsureImage, FetchImage
from incus_actors.drivers.base import DriverError
from incus_actors.errors import MemberError
from incus_actors.tasks import spawn


@pytest.fixture
async def pair(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as both:
        await both[0].keep_copies(1)
        yield both


def nodes(machine, fingerprint):
    rows = machine.database.query(
        "SELECT node_id FROM images_nodes n JOIN images i ON i.id = n.image_id WHERE fingerprint = ? ORDER BY node_id",
        (fingerprint,),
    )
    return [row[0] for row in rows]


async def test_an_image_is_fetched_once_however_many_ask(pair):
    first, second = pair
    fingerprint = await first.add_image()
    await second.server.consensus.read_barrier()
    ref = second.server.actors.ref(IMAGES_PATH)

    answers = await asyncio.gather(*(ref.ask(FetchImage(fingerprint), deadline_s=10) for _ in range(3)))
    assert {answer.fingerprint for answer in answers} == {fingerprint}
    assert len(second.fetches) == 1
    await first.server.consensus.read_barrier()
    assert nodes(first, fingerprint) == [1, 2]


async def test_import_sends_copies_to_the_members_that_are_online(pair):
    first, second = pair
    await first.keep_copies(3)
    fingerprint = await first.add_image()
    await until(lambda: second.images.get(fingerprint) is not None)
    await until(lambda: nodes(first, fingerprint) == [1, 2])


async def test_bytes_that_are_not_the_image_are_refused(pair):
    first, second = pair
    fingerprint = await first.add_image()
    await second.server.consensus.read_barrier()
    files = first.images.get(fingerprint)
    files.metadata_file.write_bytes(b"something else")
    ref = second.server.actors.ref(IMAGES_PATH)
    with pytest.raises(MemberError, match="Failed getting image"):
        await ref.ask(FetchImage(fingerprint), deadline_s=10)
    assert second.images.get(fingerprint) is None
    assert 2 not in nodes(second, fingerprint)


async def test_what_a_disk_refuses_is_an_answer(pair, monkeypatch):
    """It ended the actor, and with it what it did for everybody else."""
    first = pair[0]
    fingerprint, ref = await first.add_image(), first.server.actors.ref(IMAGES_PATH)
    monkeypatch.setattr(images, "BUSY_AGAIN_S", 0.01)
    refused = []

    def broken(*_):
        refused.append(OSError(errno.EIO, os.strerror(errno.EIO)))
        raise refused[-1]

    async def read_only(_fingerprint):
        broken()

    with monkeypatch.context() as patch:
        patch.setattr(type(first.images), "get", broken)
        with pytest.raises(DriverError, match="Input/output error"):
            await ref.ask(FetchImage(fingerprint), deadline_s=10)
    with monkeypatch.context() as patch:
        patch.setattr(first.images, "delete", read_only)
        refused.clear()
        await first.image_service.delete("default", fingerprint)
        await until(lambda: len(refused) > 1)
    await until(lambda: first.images.get(fingerprint) is None)


async def test_files_go_when_the_image_is_deleted_but_not_while_in_use(pair):
    first, second = pair
    fingerprint = await first.add_image()
    await second.server.consensus.read_barrier()
    await second.server.actors.ref(IMAGES_PATH).ask(EnsureImage(fingerprint), deadline_s=10)
    with second.host.pins.hold(fingerprint):
        await first.image_service.delete("default", fingerprint)
        await until(lambda: first.images.get(fingerprint) is None)
        await second.server.consensus.read_barrier()
        assert second.images.get(fingerprint) is not None


async def test_after_a_start_rows_and_files_agree_again(pair):
    first, _second = pair
    lost, kept = await first.add_image("lost"), await first.add_image("kept", content=b"y")
    stranger = await first.add_image("stranger", content=b"z")
    await first.stop()
    await first.images.delete(lost)
    await first.execute("DELETE FROM images WHERE fingerprint = ?", stranger)
    await first.execute("DELETE FROM images_nodes WHERE image_id = (SELECT id FROM images WHERE fingerprint = ?)", kept)
    await first.start()
    await until(lambda: nodes(first, kept) == [1] and nodes(first, lost) == [])
    await until(lambda: first.images.get(stranger) is None)
    assert first.images.get(kept) is not None


def test_who_makes_several_instances_in_a_row_is_not_done_between_them(monkeypatch):
    launches = host.Launches()
    assert not launches.any()
    for image in "ab":
        with launches.hold(image):
            assert launches.any()
        assert launches.any()
    monkeypatch.setattr(host, "LAUNCHED_S", 0.0)
    assert not launches.any()


async def test_copies_wait_for_the_first_instance(pair, monkeypatch):
    first, second = pair
    monkeypatch.setattr(images, "AGAIN_S", 0.01)
    monkeypatch.setattr(host, "LAUNCHED_S", 0.0)
    with first.host.launches.hold(fingerprint := await first.add_image()):
        await first.keep_copies(2)
        ref = second.server.actors.ref(IMAGES_PATH)
        ensuring = spawn(ref.ask(EnsureImage(fingerprint), deadline_s=10), name="test")
        assert await second.server.actors.ref(IMAGES_PATH, 1).ask(images.Launching(fingerprint), deadline_s=5)
        await second.server.consensus.read_barrier()
        assert second.fetches == []
    await ensuring
    assert len(second.fetches) == 1
