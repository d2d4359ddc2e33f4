"""Custom volumes: the texts of a real Incus 6.0.4, nothing half-made left, and repairs after a crash."""

from __future__ import annotations

import os

import pytest
from instance_kit import machines, until

from incus_actors.drivers.base import RunStatus
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    MemberError,
    NotFoundError,
    PreconditionFailedError,
)
from incus_actors.model.instances import InstanceSnapshotsPost
from incus_actors.model.volumes import SnapshotsPost, VolumePost, VolumePut, VolumesPost
from incus_actors.services.storage.volume_rules import check_new_name
from incus_actors.services.storage.volume_tools import VolumeAddress
from incus_actors.services.storage.volumes import editable
from incus_actors.state.database import Snapshot
from incus_actors.state.transactions import volumes as transactions
from incus_actors.state.transactions.storage import define_pool_on_member

from .volumes_kit import at, listed, make, on_disk

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="volumes belong to root")


async def test_a_volume_as_incus_shows_it(machine):
    await make(machine, size="10MiB", user_a="b")
    shown = machine.volumes.life.get(at("v1"))
    assert shown.created_at
    shown.created_at = ""
    assert vars_of(shown) == {
        "config": {"size": "10MiB", "user.a": "b"},
        "description": "",
        "name": "v1",
        "type": "custom",
        "used_by": [],
        "location": "none",
        "content_type": "filesystem",
        "project": "default",
        "created_at": "",
    }
    assert on_disk(machine) == ["custom/default_v1"]
    (machine.server.directory / "storage-pools/local/custom/default_v1/f").write_bytes(b"x" * 8192)
    usage = (await machine.volumes.life.state(at("v1"))).usage
    assert usage is not None
    assert usage.used >= 8192
    assert [v.name for v in listed(machine.volumes.life, "local", "default")] == ["v1"]
    assert machine.actions == ["storage-volume-created"]
    await machine.volumes.life.delete(at("v1"))
    assert on_disk(machine) == []
    with pytest.raises(NotFoundError, match=r"^Storage pool volume not found$"):
        machine.volumes.life.get(at("v1"))


def vars_of(struct) -> dict:
    return {name: getattr(struct, name) for name in struct.__struct_fields__}


@pytest.mark.parametrize(
    ("post", "type_", "error", "text"),
    [
        (VolumesPost(), "custom", BadRequestError, "No name provided"),
        (VolumesPost(name="x"), "foo", BadRequestError, "Invalid storage volume type name"),
        (
            VolumesPost(name="x"),
            "container",
            BadRequestError,
            'Currently not allowed to create storage volumes of type "container"',
        ),
        (VolumesPost(name="a/b"), "custom", BadRequestError, "Storage volume names may not contain slashes"),
        (VolumesPost(name=".."), "custom", BadRequestError, "Invalid storage volume name '..'"),
        (VolumesPost(name="x\n"), "custom", BadRequestError, "Invalid storage volume name 'x\\n'"),
        (VolumesPost(name="x" * 129), "custom", BadRequestError, f"Invalid storage volume name '{'x' * 129}'"),
        (VolumesPost(name="x", content_type="y"), "custom", BadRequestError, "Invalid volume content type name"),
        (VolumesPost(name="x", content_type="iso"), "custom", MemberError, "Size cannot be zero"),
        (
            VolumesPost(name="x", config={"initial.mode": "99"}),
            "custom",
            MemberError,
            'strconv.ParseInt: parsing "99": invalid syntax',
        ),
        (
            VolumesPost(name="x", config={"foo": "1"}),
            "custom",
            MemberError,
            'Invalid option for volume "x" option "foo"',
        ),
        (
            VolumesPost(name="x", config={"volatile.actors.lost": "1"}),
            "custom",
            MemberError,
            'Invalid option for volume "x" option "volatile.actors.lost"',
        ),
        (
            VolumesPost(name="x", config={"size": "zz"}),
            "custom",
            MemberError,
            'Invalid value for volume "x" option "size": Invalid value: zz',
        ),
    ],
)
async def test_what_a_volume_cannot_be(machine, post, type_, error, text):
    async def attempt() -> None:
        machine.volumes.life.check_new("local", type_, post)
        await machine.volumes.life.create("local", "default", post)

    with pytest.raises(error) as caught:
        await attempt()
    assert str(caught.value) == text
    assert on_disk(machine) == []
    assert listed(machine.volumes.life, "local", "default") == []


async def test_other_things_that_are_not_there(machine):
    with pytest.raises(NotFoundError, match=r"^Storage pool not found$"):
        machine.volumes.life.check_new("nope", "custom", VolumesPost(name="x"))
    with pytest.raises(NotFoundError, match=r'^Failed to load project "nope": Project not found$'):
        machine.volumes.life.get(VolumeAddress("local", "nope", "custom", "v1"))
    await make(machine)
    for config in ({}, {"foo": "1"}):  # that comes before its keys
        with pytest.raises(ConflictError, match=r"^Volume by that name already exists$"):
            await make(machine, **config)
    with pytest.raises(NotFoundError, match=r"^Storage volume not found$"):
        machine.volumes.life.get(at("nope", member_id=machine.host.member_id()))
    assert machine.volumes.life.get(at("v1")).name == "v1"
    for work in (machine.volumes.life.delete, machine.volumes.life.state):
        with pytest.raises(NotFoundError, match=r"^Storage pool volume not found$"):
            await work(at("nope"))
    with pytest.raises(BadRequestError, match='type "container" cannot be deleted with the storage API'):
        await machine.volumes.life.delete(VolumeAddress("local", "default", "container", "c1"))


async def test_a_snapshot_is_shown_as_a_volume_too(machine):
    await make(machine, user_a="b")
    post = SnapshotsPost(name="s1", description="d")
    await machine.volumes.snapshots.create(at("v1"), post)
    shown = machine.volumes.life.get(at("v1/s1"))
    assert (shown.name, shown.type, shown.config, shown.description) == ("v1/s1", "custom", {"user.a": "b"}, "d")
    assert (await machine.volumes.life.state(at("v1/s1"))).usage is None
    assert machine.volumes.life.locate(at("v1/s1")) == machine.volumes.life.locate(at("v1"))
    for name in ("v1/s2", "v2/s1"):
        with pytest.raises(NotFoundError, match=r"^Storage pool volume not found$"):
            machine.volumes.life.get(at(name))


async def test_what_an_instances_volume_may_be_given(machine):
    await machine.add_image()
    await machine.create()
    root = VolumeAddress("local", "default", "container", "c1")
    await machine.volumes.life.update(root, VolumePut(config={"user.x": "1", "snapshots.expiry": "1d"}), patch=True)
    assert machine.volumes.life.get(root).config == {"snapshots.expiry": "1d", "user.x": "1"}
    for key, value, text in (
        ("size", "1GiB", 'Volume "size" property is not valid for volume type'),
        ("security.shifted", "true", 'Invalid option for volume "c1" option "security.shifted"'),
        ("foo", "", 'Invalid option for volume "c1" option "foo"'),
        (
            "snapshots.expiry",
            "x",
            'Invalid value for volume "c1" option "snapshots.expiry": Invalid expiry expression',
        ),
    ):
        with pytest.raises(MemberError) as refused:
            await machine.volumes.life.update(root, VolumePut(config={key: value}), patch=True)
        assert str(refused.value) == text


async def test_snapshots_of_instances_are_no_business_of_the_volumes_api(machine):
    """Its volume knows neither the size that the instance's disk may have, nor whether it runs."""
    await machine.add_image()
    await machine.create()
    await machine.instances.snapshots.create("default", "c1", InstanceSnapshotsPost(name="s1"))
    content = machine.volume("c1") / "rootfs/etc/content"
    content.write_text("now")
    root, volumes = VolumeAddress("local", "default", "container", "c1"), machine.volumes

    async def check() -> None:
        volumes.snapshots.check_delete(root, "s1")

    for doing in (
        volumes.life.update(root, VolumePut(restore="s1")),
        volumes.snapshots.rename(root, "s1", "s2"),
        check(),
        volumes.snapshots.delete(root, "s1"),
    ):
        with pytest.raises(BadRequestError, match=r'^Invalid storage volume type "container"$'):
            await doing
    assert content.read_text() == "now"
    assert [one.name for one in machine.instances.snapshots.all_of("default", "c1")] == ["s1"]


async def test_only_keys_that_exist_are_unset(machine):
    await make(machine, user_a="b")
    with pytest.raises(MemberError, match=r'^Invalid option for volume "default_v1" option "nokey"$'):
        await machine.volumes.life.update(at("v1"), VolumePut(config={"user.a": "b", "nokey": ""}))
    await machine.volumes.life.update(at("v1"), VolumePut(config={"user.a": "", "size": ""}), patch=True)
    assert machine.volumes.life.get(at("v1")).config == {}


async def test_a_volume_is_shifted_or_not_mapped_at_all(machine):
    text = r"^security.unmapped and security.shifted are mutually exclusive$"
    with pytest.raises(MemberError, match=text):
        await make(machine, security_unmapped="true", security_shifted="true")
    await make(machine, security_unmapped="true")
    with pytest.raises(MemberError, match=text):
        await machine.volumes.life.update(at("v1"), VolumePut(config={"security.shifted": "true"}), patch=True)


async def test_an_iso_image_has_no_snapshots(machine):
    await make(machine, content="iso", size="1MiB")
    with pytest.raises(BadRequestError, match=r'^Volume of content type "iso" does not support snapshots$'):
        machine.volumes.snapshots.check_new(at("v1"), SnapshotsPost(name="s"))


async def test_a_pool_that_is_only_defined_has_no_volumes(machine):
    await machine.server.consensus.propose(define_pool_on_member("later", "dir", "", machine.host.member_id(), {}))
    with pytest.raises(MemberError, match=r"^Specified pool is not fully created$"):
        machine.volumes.life.check_new("later", "custom", VolumesPost(name="x"))


@pytest.mark.parametrize(
    ("type_", "post", "text"),
    [
        ("custom", VolumePost(), "No name provided"),
        ("custom", VolumePost(name="a/b"), "Storage volume names may not contain slashes"),
        ("container", VolumePost(name="x"), 'Renaming storage volumes of type "container" is not allowed'),
    ],
)
def test_names_that_no_volume_gets(type_, post, text):
    with pytest.raises(ApiError) as refused:
        check_new_name(type_, post)
    assert str(refused.value) == text


async def test_the_pool_gives_defaults(machine):
    for key, value in (
        ("volume.size", "20MiB"),
        ("volume.snapshots.expiry", "1d"),
        ("volume.security.shifted", "true"),
    ):
        await machine.execute(
            "INSERT INTO storage_pools_config (storage_pool_id, node_id, key, value) VALUES (1, NULL, ?, ?)", key, value
        )
    await make(machine)
    assert machine.volumes.life.get(at("v1")).config == {
        "security.shifted": "true",
        "size": "20MiB",
        "snapshots.expiry": "1d",
    }
    await make(machine, "disk", content="block", size="1MiB")
    assert machine.volumes.life.get(at("disk")).config == {"size": "1MiB", "snapshots.expiry": "1d"}
    root = machine.server.directory / "storage-pools/local"
    assert (root / "custom/default_disk/root.img").stat().st_size == 1 << 20


async def test_changes(machine):
    life = machine.volumes.life
    await make(machine, size="10MiB")
    await life.update(at("v1"), VolumePut(config={"user.a": "b"}, description="d"))
    assert (life.get(at("v1")).config, life.get(at("v1")).description) == ({"user.a": "b"}, "d")
    await life.update(at("v1"), VolumePut(config={"user.c": "d", "user.a": ""}), patch=True)
    assert (life.get(at("v1")).config, life.get(at("v1")).description) == ({"user.c": "d"}, "d")
    with pytest.raises(MemberError, match=r'^Invalid option for volume "default_v1" option "nope"$'):
        await life.update(at("v1"), VolumePut(config={"nope": "1"}))
    seen = editable(life.get(at("v1")))

    def expect(current):
        if current != seen:
            raise PreconditionFailedError("ETag doesn't match")

    await life.update(at("v1"), VolumePut(config={}), expect=expect)
    with pytest.raises(PreconditionFailedError):
        await life.update(at("v1"), VolumePut(config={}), expect=expect)
    await make(machine, "disk", content="block", size="2MiB")
    with pytest.raises(MemberError, match=r"^Block volumes cannot be shrunk: Cannot be shrunk$"):
        await life.update(at("disk"), VolumePut(config={"size": "1MiB"}))
    await life.update(at("disk"), VolumePut(config={"size": "4MiB"}))
    await make(machine, "image", content="iso", size="1MiB")
    with pytest.raises(MemberError, match=r"^Custom ISO volume config cannot be changed$"):
        await life.update(at("image"), VolumePut(config={"size": "2MiB"}))
    await life.update(at("image"), VolumePut(config={"size": "1MiB"}, description="ok"))


async def profile_with_v1(machine):
    await machine.execute("INSERT INTO profiles (id, name, project_id) VALUES (9, 'p9', 1)")
    await machine.execute("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (90, 9, 'd', 2)")
    for pair in (("pool", "local"), ("source", "v1"), ("path", "/mnt")):
        await machine.execute(
            "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (90, ?, ?)", *pair
        )


async def test_a_rename_takes_no_profile_from_the_volume_of_another_member(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (one, two):
        await make(two)
        await make(one)
        await profile_with_v1(one)
        with pytest.raises(BadRequestError, match="still in use"):
            await one.volumes.life.rename(at("v1"), VolumePost(name="v2"))


async def test_a_renamed_volume_takes_its_disks_along(machine):
    await machine.add_image()
    await make(machine)
    await make(machine, "taken")
    await machine.volumes.snapshots.create(at("v1"), SnapshotsPost(name="s1"))
    disk = {"type": "disk", "pool": "local", "source": "v1", "path": "/mnt"}
    await profile_with_v1(machine)
    await machine.create("c1", devices={"data": disk})
    life = machine.volumes.life
    assert life.get(at("v1")).used_by == ["/1.0/instances/c1", "/1.0/profiles/p9"]
    with pytest.raises(BadRequestError, match=r"^The storage volume is still in use$"):
        await life.delete(at("v1"))
    machine.driver.running["c1"] = RunStatus.RUNNING
    with pytest.raises(MemberError, match=r"^Volume is still in use by running instances$"):
        await life.rename(at("v1"), VolumePost(name="v2"))
    with pytest.raises(MemberError, match=r"^Cannot restore custom volume used by running instances$"):
        await life.update(at("v1"), VolumePut(restore="s1"))
    with pytest.raises(MemberError, match=r"^Cannot modify shifting with running instances using the volume$"):
        await life.update(at("v1"), VolumePut(config={"security.shifted": "true"}))
    await life.update(at("v1"), VolumePut(config={"user.a": "b"}))
    del machine.driver.running["c1"]
    for name, error, text in (
        ("", BadRequestError, "No name provided"),
        ("a/b", BadRequestError, "Storage volume names may not contain slashes"),
        ("taken", ConflictError, "Volume by that name already exists"),
    ):
        with pytest.raises(error, match=f"^{text}$"):
            await life.rename(at("v1"), VolumePost(name=name))
    await life.rename(at("v1"), VolumePost(name="v2"))
    assert on_disk(machine) == [
        "custom-snapshots/default_v2",
        "custom-snapshots/default_v2/s1",
        "custom/default_taken",
        "custom/default_v2",
    ]
    assert life.get(at("v2")).used_by == ["/1.0/instances/c1", "/1.0/profiles/p9"]
    assert machine.instances.life.get("default", "c1").devices["data"]["source"] == "v2"


async def test_the_same_name_on_several_members(tmp_path):
    async with machines(tmp_path, 2, clustered=True) as (one, two):
        for machine in (one, two):
            await make(machine)
        await until(lambda: len(listed(one.volumes.life, "local", "default")) == 2)
        assert [v.location for v in listed(one.volumes.life, "local", "default")] == ["node1", "node2"]
        with pytest.raises(MemberError) as caught:
            one.volumes.life.get(at("v1"))
        assert str(caught.value) == (
            'More than one cluster member has a volume named "v1". Please target a specific member'
        )
        own = two.server.consensus.member_id
        assert one.volumes.life.get(at("v1", member_id=own)).location == "node2"
        assert one.volumes.life.locate(at("v1", member_id=own)) == own
        await two.volumes.life.delete(at("v1"))
        await until(lambda: len(listed(one.volumes.life, "local", "default")) == 1)
        assert one.volumes.life.get(at("v1")).location == "node1"
        assert on_disk(one) == ["custom/default_v1"]
        assert on_disk(two) == []


async def test_five_hundred_volumes_are_listed_at_once(machine, monkeypatch):
    for number in range(500):
        new = transactions.NewVolume(
            f"v{number}", 1, 1, 1, 2, 0, "", "2026-01-01T00:00:00Z", {"size": "1MiB", "user.x": "y"}
        )
        await machine.server.consensus.propose(transactions.create(new))
    asked = []
    for name in ("query", "one"):
        real = getattr(Snapshot, name)
        monkeypatch.setattr(
            Snapshot, name, lambda self, *a, _real=real, **k: (asked.append(a), _real(self, *a, **k))[1]
        )
    assert len(listed(machine.volumes.life, "local", "default")) == 500
    assert 0 < len(asked) < 60, "some for each portion, not for each volume"


async def test_an_owner_that_can_not_be_costs_nobody_else(machine):
    """The storage actor crashed, and all work on volumes with it."""
    with pytest.raises(ApiError, match="uint32"):
        await make(machine, "v1", initial_uid="-5")
    path = machine.server.actors.find("storage")
    await make(machine, "v2", initial_uid="5")
    assert path is not None
    assert path.restarts == 0


async def test_the_state_of_a_block_volume_has_its_size(machine):
    post = VolumesPost(name="b1", content_type="block", config={"size": "16MiB"})
    await machine.volumes.life.create("local", "default", post)
    assert (await machine.volumes.life.state(at("b1"))).usage.total == 16 << 20
