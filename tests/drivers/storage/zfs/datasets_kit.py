"""What the tests of real ZFS pools name, look at and send."""

from __future__ import annotations

import contextlib
import subprocess

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.storage.generations import Subject
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.drivers.storage.zfs.driver import ZfsStorage


def run(*argv: object) -> str:
    return subprocess.run([str(a) for a in argv], check=True, capture_output=True, text=True).stdout


def spec(driver: ZfsStorage, **config: str) -> PoolSpec:
    given = {key.replace("_", "."): value for key, value in config.items()}
    return PoolSpec("p", "zfs", {"zfs.pool_name": driver.test_name, **given})  # type: ignore[attr-defined]


def custom(pool: PoolSpec, name: str, **config: str) -> VolumeSpec:
    return VolumeSpec(pool, name, kind="custom", config=config)


def datasets(pool: PoolSpec) -> list[str]:
    root = pool.config["zfs.pool_name"]
    text = run("zfs", "list", "-H", "-r", "-t", "filesystem", "-o", "name", root)
    return [line.removeprefix(f"{root}/") for line in text.splitlines() if line.count("/") > root.count("/") + 1]


async def send(source, origin, target, place, *parts: tuple[str, ...], most: int = 1 << 30) -> list[str]:
    """Let generations come, each as (name, before) or (name, before, base); the stream breaks after `most` bytes."""

    async def chunks_of(name: str, before: str, base: str = ""):
        left = most
        async with contextlib.aclosing(source.generations.difference(origin, name, before, 0, base)) as chunks:
            async for chunk in chunks:
                if (left := left - len(chunk)) < 0:
                    raise DriverError("The stream broke")
                yield chunk

    async def items():
        for part in parts:
            async with contextlib.aclosing(chunks_of(*part)) as chunks:
                yield part[0], chunks

    return list((await target.generations.take_in(place, items())).values())


async def capture(storage, volume, *given, **more) -> tuple[set[str], set[str]]:
    found = await storage.generations.capture(volume.pool, [Subject(volume, *given, **more)])
    assert found.failed == {}
    return set(found.made), set(found.gone)
