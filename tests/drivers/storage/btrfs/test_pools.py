"""Pools on real btrfs: made, grown, taken over and removed, whatever interrupts that."""

from __future__ import annotations

import asyncio
import os

import pytest
from drivers_kit import mounts_naming

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage import loop
from incus_actors.drivers.storage.specs import PoolSpec
from incus_actors.errors import BadRequestError, MemberError

from .btrfs_kit import custom, loops_gone, loops_of, run

pytestmark = pytest.mark.real


async def test_a_pool_in_a_file_comes_grows_and_goes(driver, pool, tmp_path):
    file = tmp_path / "disks/p.img"
    assert pool.config == {"size": "256MiB", "source": str(file)}
    usage = await driver.pool_usage(pool)
    assert 0 < usage.used_bytes < usage.total_bytes == 256 << 20
    assert await driver.create_pool(pool) == pool.config  # repeated after a crash
    with pytest.raises(MemberError, match=r"^Pool cannot be shrunk$"):
        await driver.update_pool(PoolSpec("p", "btrfs", {**pool.config, "size": "128MiB"}), pool.config)
    bigger = PoolSpec("p", "btrfs", {**pool.config, "size": "400MiB", "btrfs.mount_options": "noatime"})
    await driver.update_pool(bigger, pool.config)
    assert (await driver.pool_usage(bigger)).total_bytes == 400 << 20
    assert "noatime" in mounts_naming(str(tmp_path))[0]
    run("umount", driver.pool_path(pool))  # the machine was restarted
    await loops_gone(tmp_path)
    await driver.activate_pool(bigger)
    await driver.activate_pool(bigger)
    assert len(mounts_naming(str(tmp_path))) == 1
    await driver.delete_pool(bigger)
    await driver.delete_pool(bigger)
    assert mounts_naming(str(tmp_path)) == []
    await loops_gone(tmp_path)
    assert not file.exists()
    assert not driver.pool_path(pool).exists()


@pytest.fixture(params=["half-made", "complete", "mounted"])
def interrupted(request, driver, tmp_path):
    """What is left of a pool "p" by a daemon that was killed while it made it."""
    file, stage = tmp_path / "disks/p.img", request.param
    loop.make(file.with_suffix(".new") if stage == "half-made" else file, 200 << 20)
    if stage != "half-made":
        run("mkfs.btrfs", "-q", file)
    if stage == "mounted":
        driver.pool_path(PoolSpec("p")).mkdir(parents=True)
        run("mount", "-o", "loop", file, driver.pool_path(PoolSpec("p")))


@pytest.mark.usefixtures("interrupted")
async def test_a_pool_that_was_interrupted_is_removed(driver, tmp_path):
    assert driver.has_traces(PoolSpec("p", "btrfs"))
    await driver.delete_pool(PoolSpec("p", "btrfs"))
    assert not driver.has_traces(PoolSpec("p", "btrfs"))
    assert list((tmp_path / "disks").iterdir()) == []
    assert loops_of(tmp_path) == mounts_naming(str(tmp_path)) == []


@pytest.mark.usefixtures("interrupted")
async def test_a_pool_that_was_interrupted_is_made_again(driver, tmp_path):
    pool = PoolSpec("p", "btrfs", await driver.create_pool(PoolSpec("p", "btrfs", {"size": "256MiB"})))
    assert (await driver.pool_usage(pool)).total_bytes == 256 << 20
    assert len(loops_of(tmp_path)) == len(mounts_naming(str(tmp_path))) == 1
    await driver.create_volume(custom(pool, "v"))
    with pytest.raises(DriverError, match="is not empty: custom/default_v"):
        await driver.create_pool(PoolSpec("p", "btrfs", {"size": "256MiB"}))
    with pytest.raises(DriverError, match="is not empty: custom/default_v"):
        await driver.delete_pool(pool)
    await driver.delete_volume(custom(pool, "v"))
    await driver.delete_pool(pool)


@pytest.mark.parametrize(
    ("config", "error", "reason"),
    [
        ({"size": "10MiB"}, DriverError, "Failed to format sparse file: Failed to run: mkfs.btrfs .* is too small"),
        ({"size": "nonsense"}, BadRequestError, "Invalid value"),
        ({"source": "relative"}, BadRequestError, "Only absolute paths are supported"),
        ({"source": "/x/../y"}, BadRequestError, "Only absolute paths are supported"),
        ({"source": "/dev/nonexistent"}, DriverError, "/dev/nonexistent"),
        ({"source": "ELSEWHERE"}, DriverError, r"^Provided path does not reside on a btrfs filesystem \(detected "),
        ({"source": "FILE"}, DriverError, "neither a block device nor a directory"),
        ({"source": "/sys/nonexistent"}, DriverError, "not a btrfs filesystem"),
    ],
)
async def test_bad_pools_leave_nothing(driver, tmp_path, tmp_path_factory, config, error, reason):
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    (elsewhere / "file").touch()
    given = {
        k: v.replace("ELSEWHERE", str(elsewhere)).replace("FILE", str(elsewhere / "file")) for k, v in config.items()
    }
    with pytest.raises(error, match=reason):
        await driver.create_pool(PoolSpec("bad", "btrfs", given))
    assert not (tmp_path / "storage-pools/bad").exists()
    assert not list(tmp_path.glob("disks/*"))
    assert mounts_naming(str(tmp_path)) == []


async def test_a_block_device_is_never_overwritten_unasked(driver, tmp_path):
    disk = tmp_path / "disk"
    loop.make(disk, 200 << 20)
    run("mkfs.ext4", "-q", disk)
    device = await loop.attach(disk)
    assert await loop.attach(disk) == device
    with pytest.raises(DriverError, match=r"isn't empty \(it holds ext4\): set source.wipe"):
        await driver.create_pool(PoolSpec("d", "btrfs", {"source": device}))
    made = await driver.create_pool(PoolSpec("d", "btrfs", {"source": device, "source.wipe": "true"}))
    assert made["volatile.initial_source"] == device
    assert len(made["source"]) == 36
    pool = PoolSpec("d", "btrfs", made)
    with pytest.raises(DriverError, match="in use: it is mounted at"):
        await driver.create_pool(PoolSpec("e", "btrfs", {"source": device}))
    with pytest.raises(DriverError, match=r"^Cannot resize non-loopback pools$"):
        await driver.update_pool(PoolSpec("d", "btrfs", {**made, "size": "1GiB"}), made)
    run("umount", driver.pool_path(pool))
    await driver.activate_pool(pool)
    await driver.create_volume(custom(pool, "v"))
    await driver.delete_volume(custom(pool, "v"))
    run("umount", driver.pool_path(pool))
    again = await driver.create_pool(PoolSpec("d", "btrfs", {"source": device}))  # killed before it was recorded
    await driver.delete_pool(PoolSpec("d", "btrfs", again))
    await loop.detach(disk)
    assert loops_of(tmp_path) == []


async def test_a_subvolume_that_is_there_already(driver, pool, tmp_path):
    root = driver.pool_path(pool)
    run("btrfs", "subvolume", "create", root / "given")
    (root / "plain").mkdir()
    with pytest.raises(DriverError, match="is no btrfs subvolume"):
        await driver.create_pool(PoolSpec("s", "btrfs", {"source": str(root / "plain")}))
    (root / "given/precious").touch()
    with pytest.raises(DriverError, match="isn't empty"):
        await driver.create_pool(PoolSpec("s", "btrfs", {"source": str(root / "given")}))
    (root / "given/precious").unlink()
    for name in ("given", "made"):
        source = root / name
        inner = PoolSpec("s", "btrfs", await driver.create_pool(PoolSpec("s", "btrfs", {"source": str(source)})))
        assert await driver.create_pool(PoolSpec("s", "btrfs", {"source": str(source)})) == inner.config
        path = await driver.create_volume(custom(inner, "v", size="20MiB"))
        assert path == tmp_path / "storage-pools/s/custom/default_v"
        assert (source / "custom/default_v").is_dir()
        await driver.delete_volume(custom(inner, "v"))
        await driver.delete_pool(inner)
        assert source.exists() == (name == "given")
    assert list((root / "given").iterdir()) == []
    (root / "plain").rmdir()
    run("btrfs", "subvolume", "delete", root / "given")
    await driver.delete_pool(pool)


async def test_a_device_that_is_held_for_a_moment_is_waited_for(driver, tmp_path):
    loop.make(disk := tmp_path / "disk", 200 << 20)
    device = await loop.attach(disk)
    asyncio.get_running_loop().call_later(0.5, os.close, os.open(device, os.O_RDONLY | os.O_EXCL))
    try:
        made = await driver.create_pool(PoolSpec("d", "btrfs", {"source": device, "source.wipe": "true"}))
        await driver.delete_pool(PoolSpec("d", "btrfs", made))
    finally:
        await loop.detach(disk)
