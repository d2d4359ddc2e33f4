"""What is said of an instance with all its snapshots is never in memory as a whole."""

from __future__ import annotations

import json
import os
import tarfile

import pytest
import yaml
from instance_kit import ignore, machines

from incus_actors.actors import host as hosts
from incus_actors.drivers.helpers import bounded_yaml
from incus_actors.drivers.storage import backup_files
from incus_actors.errors import ApiError, BadRequestError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceSnapshotsPost, InstanceSource, InstancesPost
from incus_actors.model.volumes import BackupsPost
from incus_actors.services.instances.backups import notes
from incus_actors.services.storage import backup_index
from incus_actors.services.storage.backup_index import OneByOne, json_parts, yaml_parts


def test_parts_are_the_whole():
    def document(listed):
        inner = {"a": {"b": "x\n\ny " * 40}, "one": listed([{"n": 1}, {"n": "2"}]), "two": listed([3]), "z": ""}
        return {"name": "c1", "config": inner, "none": listed([]), "last": None}

    whole, later = document(list), document(lambda items: OneByOne([lambda one=one: one for one in items]))
    assert b"".join(write() for write in yaml_parts(later)) == bounded_yaml.dump(whole)
    assert json.loads(b"".join(json_parts(later))) == whole


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_snapshots_are_written_one_by_one(tmp_path, monkeypatch):
    sizes, dump, long = [], bounded_yaml.dump, "x" * 50_000
    monkeypatch.setattr(bounded_yaml, "dump", lambda value: sizes.append(len(text := dump(value))) or text)
    monkeypatch.setattr(notes, "BYTES_MAX", 3 * len(long))
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create("c1", config={"user.long": long})
        backups = machine.instances.backups
        for name in "st":
            await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name=name))
        await backups.create("default", "c1", BackupsPost(name="b", compression_algorithm="none"))
        assert 0 < max(sizes) < 3 * len(long)
        with tarfile.open(backups.file("default", "c1", "b")) as archive:
            own, of_snapshot = (
                yaml.load(archive.extractfile(f"backup/{name}/backup.yaml"), yaml.CSafeLoader)
                for name in ("container", "snapshots/s")
            )
        assert [one["config"]["user.long"] for one in own["snapshots"]] == [long, long]
        assert "snapshots" not in of_snapshot

        await notes.InstanceNotes(machine.host, backups).write(machine.instances.life.record("default", "c1"))
        written = (machine.volume("c1") / "backup.yaml").read_bytes()
        assert len(written) <= notes.BYTES_MAX, "who recovers reads no longer one"
        assert [one["name"] for one in json.loads(written)["snapshots"]] == ["s", "t"]


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_no_backup_is_made_that_could_not_be_imported(tmp_path, monkeypatch):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create("c1")
        backups = machine.instances.backups
        await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s"))
        await backups.create("default", "c1", BackupsPost(name="b", compression_algorithm="none"))
        with tarfile.open(backups.file("default", "c1", "b")) as archive:
            index = archive.extractfile(backup_files.INDEX).read()
        limits = (backup_files, "INDEX_BYTES_MAX", len(index)), (backup_index, "PARTS_MAX", len([*yaml.parse(index)]))
        for module, name, needed in limits:
            with monkeypatch.context() as smaller:
                smaller.setattr(module, name, needed - 1)
                with pytest.raises(ApiError, match="could not be imported"):
                    await backups.create("default", "c1", BackupsPost(name="whole"))
                await backups.create("default", "c1", BackupsPost(name=name, volume_only=True))


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_snapshots_may_say_more_than_one_entry_of_the_log_takes(tmp_path):
    """Such an instance was exported well, and could be neither imported nor copied, and no copy be refreshed."""
    long = "x" * 350_000
    async with machines(tmp_path) as (machine,):
        await machine.create("c1", source=InstanceSource(type="none"), config={"user.long": long})
        for name in "stu":
            await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name=name))
        post = InstancesPost(name="c2", source=InstanceSource(type="copy", source="c1"))
        await machine.instances.copies.copy(machine.instances.creator.check("default", post), ignore)
        copied = machine.instances.snapshots.all_of("default", "c2")
        assert [(one.name, one.config["user.long"]) for one in copied] == [(name, long) for name in "stu"]

        await machine.create("c3", source=InstanceSource(type="none"))
        target = machine.instances.life.record("default", "c3")
        await machine.instances.refreshes.from_copy("default", target, post, ignore)
        refreshed = machine.instances.snapshots.all_of("default", "c3")
        assert [(one.name, one.config["user.long"]) for one in refreshed] == [(name, long) for name in "stu"]


async def test_few_wait_for_their_turn(monkeypatch):
    monkeypatch.setattr(hosts, "WAITING_MAX", 1)
    turns, caller = hosts.PackingTurns(), Caller("tls", "a", "@", projects=frozenset({"p1"}), trusted=True)
    for _ in range(2):
        async with turns.turn(caller):
            with pytest.raises(BadRequestError, match="under way"):
                await turns.turn(caller).__aenter__()
