"""An instance's files: what is written is there, with its owners, and no way leads out."""

from __future__ import annotations

import asyncio
import os
import struct

import pytest
from drivers_kit import stream
from msgspec.structs import replace

from incus_actors.drivers import cgroups, file_access
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.file_access import NewFile, new_fields, path_fields
from incus_actors.drivers.lxc.config import files_group
from incus_actors.errors import BadRequestError, NotFoundError
from incus_actors.tasks import let_others, spawn


async def read(machine, spec, path):
    helper = await machine.driver.files(spec, "get", path_fields(path))
    try:
        info = await file_access.look(helper)
        return info, b"".join([chunk async for chunk in file_access.content(helper)])
    finally:
        await helper.close()


async def write(machine, spec, content=b"", **what):
    new = NewFile(**what)
    helper = await machine.driver.files(spec, "put", new_fields(new))
    try:
        await file_access.write(helper, new, stream(content))
    finally:
        await helper.close()


async def delete(machine, spec, path):
    helper = await machine.driver.files(spec, "delete", path_fields(path))
    try:
        await helper.ask()
    finally:
        await helper.close()


@pytest.mark.parametrize("running", [True, False])
async def test_files_are_written_read_and_removed(machine, running):
    spec = await machine.create("f1")
    if running:
        await machine.driver.start(spec)
    big = os.urandom(700_000)
    await write(machine, spec, big, path="/root/big", mode=0o640)
    info, found = await read(machine, spec, "root/big")
    assert (info.kind, info.uid, info.gid, info.mode, found) == ("file", 0, 0, 0o640, big)
    await write(machine, spec, b"!", path="/root/big", append=True)
    info, found = await read(machine, spec, "/root/big")
    assert (info.mode, found) == (0o640, big + b"!")
    await write(machine, spec, path="/root/d", kind="directory")
    await write(machine, spec, path="/root/d/l", kind="symlink", target="/nowhere")
    assert (await read(machine, spec, "/root/d/l"))[1] == b"/nowhere"
    assert (await read(machine, spec, "/root/d"))[1] == b"l\0"
    with pytest.raises(Exception, match="directory not empty"):
        await delete(machine, spec, "/root/d")
    await delete(machine, spec, "/root/d/l")
    await delete(machine, spec, "/root/d")
    with pytest.raises(NotFoundError):
        await read(machine, spec, "/root/d")


@pytest.mark.parametrize("running", [True, False])
async def test_owners_are_those_of_the_instance(lxc_machine, running):
    spec = await lxc_machine.create("f2")
    await lxc_machine.driver.start(spec)
    await write(lxc_machine, spec, b"x", path="/root/a", uid=1000, gid=1001)
    if not running:
        await lxc_machine.driver.stop(spec, force=True)
    info, _ = await read(lxc_machine, spec, "/root/a")
    assert (info.uid, info.gid) == (1000, 1001)
    await write(lxc_machine, spec, b"x", path="/root/b", uid=7, gid=8)
    if not running:
        await lxc_machine.driver.start(spec)
    assert (await lxc_machine.run(spec, "stat", "-c", "%u %g", "/root/a", "/root/b"))[1] == b"1000 1001\n7 8\n"


@pytest.mark.parametrize("running", [True, False])
async def test_no_link_leads_out_and_nothing_blocks(machine, running, tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("of the host")
    spec = await machine.create("f3")
    (spec.rootfs / "root/out").symlink_to(secret)
    (spec.rootfs / "root/up").symlink_to("../" * 30 + str(secret))
    os.mkfifo(spec.rootfs / "root/pipe")
    if running:
        await machine.driver.start(spec)
    helper = await machine.driver.files(spec, "sftp")
    try:
        await helper.ask()
        for name in ("/root/out", "/root/up", "../" * 30 + str(secret), "/root/pipe"):
            assert (await opened(helper, name.encode()))[0] == 101, name
        assert (await opened(helper, b"/root"))[0] == 102
    finally:
        await helper.close()
    with pytest.raises(BadRequestError):
        path_fields("a\0b")


async def test_device_nodes_stay_shut(lxc_machine):
    spec = await lxc_machine.create("f4", security_privileged="true")
    os.mknod(spec.rootfs / "root/zero", 0o600 | 0o020000, os.makedev(1, 5))
    for running in (False, True):
        if running:
            await lxc_machine.driver.start(spec)
        with pytest.raises(Exception, match="neither a file nor a directory"):
            await read(lxc_machine, spec, "/root/zero")


async def test_what_is_pushed_into_memory_counts_as_the_instances_own(lxc_machine):
    """A tenant filled the host's memory through a tmpfs of his container: it was charged to nobody, later to a second limit that no state showed."""
    driver, spec = lxc_machine.driver, replace(await lxc_machine.create("f6", limits_memory="32MiB"), restricted=True)
    await driver.start(spec)
    filling = "mkdir /m && mount -t tmpfs none /m && dd if=/dev/zero of=/m/own bs=1M count=12"
    assert (await lxc_machine.run(spec, "sh", "-c", filling))[0] == 0
    await write(lxc_machine, spec, bytes(8 << 20), path="/m/one")
    before = await driver.state(spec)
    assert before.memory_usage_bytes >= 20 << 20
    of_commands = files_group(driver._host.parent, spec)
    assert cgroups.counters(driver._host.layout, of_commands).memory_limit_bytes == 32 << 20
    with pytest.raises(DriverError, match=r"limits\.memory"):
        await write(lxc_machine, spec, bytes(16 << 20), path="/m/two")
    await driver.apply_limits(replace(spec, config={**spec.config, "limits.memory": "64MiB"}))
    await write(lxc_machine, spec, bytes(16 << 20), path="/m/two")
    assert (await driver.state(spec)).init_pid == before.init_pid
    await driver.freeze(spec)
    await write(lxc_machine, spec, b"paused", path="/m/three")
    await driver.unfreeze(spec)
    session = await driver.files(spec, "sftp")
    await session.ask()
    await driver.stop(spec, force=True)
    assert not driver._host.groups()


async def test_a_reboot_does_not_wait_for_who_writes_files(lxc_machine):
    driver, spec = lxc_machine.driver, replace(await lxc_machine.create("f7", limits_memory="32MiB"), restricted=True)
    await driver.start(spec)
    first = (await driver.state(spec)).init_pid
    session = await driver.files(spec, "sftp")
    await session.ask()
    await lxc_machine.run(spec, "reboot", "-f")
    assert await session.reader.read() == b""
    async with asyncio.timeout(30):
        while (await driver.state(spec)).init_pid in (0, first):
            await asyncio.sleep(0.02)
    await write(lxc_machine, spec, b"again", path="/root/file")


async def test_a_file_is_not_missing_because_the_helpers_group_has_gone(lxc_machine, monkeypatch, tmp_path):
    spec = await lxc_machine.create("f8")
    await lxc_machine.driver.start(spec)
    monkeypatch.setattr(lxc_machine.driver._host, "files_memory", lambda _spec: tmp_path / "gone/cgroup.procs")
    with pytest.raises(BadRequestError, match="is stopping"):
        await read(lxc_machine, spec, "/etc/passwd")


async def test_a_session_ends_with_the_instance(machine):
    spec = await machine.create("f5")
    await machine.driver.start(spec)
    helper = await machine.driver.files(spec, "sftp")
    await helper.ask()
    await machine.driver.stop(spec, force=True)
    assert await helper.reader.read() == b""


async def opened(helper, path, flags=1):
    """Open a path over SFTP, for reading unless `flags` say otherwise; return the answer's packet."""
    return await answer(helper, 3, struct.pack(">I", len(path)) + path + struct.pack(">II", flags, 0))


async def answer(helper, kind, fields):
    body = struct.pack(">BI", kind, 1) + fields
    helper.writer.write(struct.pack(">I", len(body)) + body)
    size = int.from_bytes(await helper.reader.readexactly(4), "big")
    return await helper.reader.readexactly(size)


async def test_a_large_directory_keeps_nobody_waiting(monkeypatch):
    monkeypatch.setattr(file_access, "NAMES_AT_ONCE", 10)
    turns = 0

    async def others():
        nonlocal turns
        while True:
            await let_others()
            turns += 1

    waiting = spawn(others(), name="others")
    there = [f"{number * 7919 % 1000}" for number in range(1000)]
    assert await file_access.names(stream("".join(f"{name}\0" for name in there).encode())) == sorted(there)
    waiting.cancel()
    await asyncio.wait([waiting])
    assert turns >= 100


async def test_a_directory_without_end_costs_the_daemon_no_memory(monkeypatch):
    assert await file_access.names(stream(b"b\0a\0")) == ["a", "b"]
    monkeypatch.setattr(file_access, "NAMES_BYTES_MAX", 10)
    with pytest.raises(BadRequestError, match="too many files"):
        await file_access.names(stream(b"name\0" * 3))


async def test_half_a_file_is_not_taken_for_a_whole_one_when_the_instance_stops(machine):
    spec = await machine.create("f1")
    await machine.driver.start(spec)
    await write(machine, spec, bytes(5_000_000), path="/root/big")
    helper = await machine.driver.files(spec, "get", path_fields("/root/big"))
    await file_access.look(helper)
    await machine.driver.stop(spec, force=True)
    with pytest.raises(BadRequestError, match="stopped or removed"):
        [chunk async for chunk in file_access.content(helper)]


async def test_a_push_that_does_not_fit_says_so_and_ends(lxc_machine):
    spec = await lxc_machine.create("f7")
    await lxc_machine.driver.start(spec)
    assert (await lxc_machine.run(spec, "sh", "-c", "mkdir /m && mount -t tmpfs -o size=64k none /m"))[0] == 0

    async def endless():
        while True:
            yield bytes(1 << 20)

    new = NewFile("/m/f")
    helper = await lxc_machine.driver.files(spec, "put", new_fields(new))
    with pytest.raises(DriverError, match=r"no space left on device \(the file is incomplete"):
        await file_access.write(helper, new, endless())
    await helper.close()
    session = await lxc_machine.driver.files(spec, "sftp")
    await session.ask()
    handle = (await opened(session, b"/m/f", flags=2))[5:]
    assert b"the file is incomplete" in await answer(session, 6, handle + struct.pack(">QI", 1 << 20, 1) + b"x")
    await session.close()


async def test_an_owner_that_the_instance_has_not_changes_nothing(lxc_machine):
    spec = await lxc_machine.create("f7")
    await write(lxc_machine, spec, b"old", path="/root/a")
    for path, owner in (("/root/a", {"uid": 4_000_000_000}), ("/root/b", {"gid": 4_000_000_000})):
        with pytest.raises(DriverError) as refused:
            await write(lxc_machine, spec, b"new", path=path, **owner)
    assert {path.name: path.read_text() for path in (spec.rootfs / "root").glob("[ab]")} == {"a": "old"}
    assert "no such user or group" in str(refused.value)


async def test_a_new_secret_is_closed_while_it_comes(lxc_machine):
    spec = await lxc_machine.create("f8")
    helper = await lxc_machine.driver.files(spec, "put", new_fields(NewFile(path="/key", mode=0o600)))
    await helper.ask()
    mode = (spec.rootfs / "key").stat().st_mode
    await helper.close()
    assert mode == 0o100600


async def test_what_proc_says_is_of_the_instance(lxc_machine):
    """It answers by the namespaces of who asks: a tenant read the host's name and interfaces."""
    spec = await lxc_machine.create("f9")
    await lxc_machine.driver.start(spec)
    assert (await lxc_machine.run(spec, "sh", "-c", "echo 77 >/proc/sys/net/ipv4/ip_default_ttl"))[0] == 0
    for path in ("/proc/sys/kernel/hostname", "/proc/sys/net/ipv4/ip_default_ttl", "/proc/1/cgroup"):
        assert (await read(lxc_machine, spec, path))[1] == (await lxc_machine.run(spec, "cat", path))[1]
