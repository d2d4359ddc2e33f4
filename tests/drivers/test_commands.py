"""Programs to their end, and as ends of streams."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
from drivers_kit import processes_naming, stream

from incus_actors.drivers import commands
from incus_actors.drivers.base import DriverError
from incus_actors.drivers.commands import CommandError
from incus_actors.drivers.helpers import confine_helper
from incus_actors.drivers.poured import Poured
from incus_actors.errors import MemberError


async def test_output_and_failures_in_the_words_of_the_program():
    assert await commands.run("echo", "hello") == "hello\n"
    with pytest.raises(CommandError) as caught:
        await commands.run("ls", "/no such")
    assert str(caught.value).startswith("Failed to run: ls /no such: exit status 2 (")
    assert "cannot access '/no such'" in str(caught.value)
    assert caught.value.code == 2
    with pytest.raises(DriverError, match=r'^Required tool "nope-nope" is missing$'):
        await commands.run("nope-nope")
    assert not await commands.run_quietly("false")
    assert commands.missing("sh", "nope-nope") == ["nope-nope"]
    with pytest.raises(DriverError, match="did not end within"):
        await commands.run("sleep", "31.4159", timeout_s=0.05)
    assert processes_naming("31.4159") == []


async def test_a_line_for_each_file_of_a_tenant_fills_no_memory():
    """They were all kept, some kilobytes for each path that is too long to be copied."""
    say = "echo first >&2; head -c 10000000 /dev/zero >&2; stat -Lc '%F %s' /dev/stderr; exit 3"
    with pytest.raises(CommandError, match=r"^Failed to run: .*first") as caught:
        await commands.run("sh", "-c", say)
    assert (caught.value.code, len(caught.value.stderr)) == (3, 4096)
    assert (await commands.run("sh", "-c", say.replace("exit 3", "exit 0"))) == "fifo 0\n"


async def test_who_was_killed_has_not_given_everything(tmp_path: Path):
    """When memory is short, for one: the taker had all the files that came, and an instance was restored without the others."""
    (tmp_path / "archive").write_bytes(b"some")
    poured = Poured(tmp_path / "archive", "sh", "-c", "cat; kill -9 $$")
    with pytest.raises(CommandError, match=r"^Failed to run: sh") as caught:
        await poured.into("cat", within=commands.Within())
    assert caught.value.code == 137


async def test_a_stream_out():
    data = b"".join([chunk async for chunk in commands.output_of("seq", "200000")])
    assert data.endswith(b"\n200000\n")
    with pytest.raises(CommandError, match="exit status 1"):
        async for _ in commands.output_of("false"):
            pass
    async with contextlib.aclosing(commands.output_of("yes", "31.41592")) as chunks:
        assert (await anext(chunks)).startswith(b"31.41592\n")
    assert processes_naming("31.41592") == []


async def test_a_stream_in(tmp_path):
    target = tmp_path / "out"
    await commands.feed(stream(b"x" * 3_000_000), "dd", f"of={target}", "status=none")
    assert target.stat().st_size == 3_000_000
    with pytest.raises(CommandError, match="exit status 1"):
        await commands.feed(stream(b"x" * 3_000_000), "false")
    await commands.feed(stream(b"x" * 3_000_000), "true")  # it needed no more

    async def broken():
        yield b"x"
        raise MemberError("the peer is gone")

    with pytest.raises(MemberError, match="gone"):
        await commands.feed(broken(), "sleep", "31.415926")
    assert processes_naming("31.415926") == []


async def test_a_stream_through():
    data, closed = b"\n".join(b"%d" % number for number in range(300_000)), []

    async def given():
        try:
            async for chunk in stream(data):
                yield chunk
        finally:
            closed.append(True)

    assert b"".join([chunk async for chunk in commands.through(given(), "cat")]) == data
    assert b"".join([chunk async for chunk in commands.through(given(), "head", "-n1")]) == b"0\n"  # it needed no more
    async with contextlib.aclosing(commands.through(given(), "tee", "/dev/stderr")) as chunks:
        assert (await anext(chunks)).startswith(b"0\n1\n")
    assert closed == [True] * 3

    async def broken():
        yield b"x"
        raise MemberError("the peer is gone")

    with pytest.raises(MemberError, match="gone"):
        async for _ in commands.through(broken(), "cat"):
            pass
    with pytest.raises(CommandError, match="exit status 1"):
        async for _ in commands.through(given(), "false"):
            pass


async def test_cancelling_kills(tmp_path):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await commands.run("sleep", "31.4159265")
    assert processes_naming("31.4159265") == []


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(("ids", "user"), [(1 << 32, (1 << 32) - 16), (65536, 65534)])
def test_who_works_for_tenants_is_nobody_else(ids: int, user: int) -> None:
    """Our dnsmasq is the host's nobody: only on a host that is a container with few ids is there no other one."""
    program = f"""
import os, sys
sys.path.insert(0, {str(Path(confine_helper.__file__).parent)!r})
import confine_helper, template_helper
if {ids} < 1 << 32:
    confine_helper.checked(confine_helper._libc.unshare(0x10000000), "unshare")
os.write(1, b"\\n")
os.read(0, 1)
template_helper.give_up()
os.write(1, str(os.getuid()).encode())
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        assert child.stdout.readline() == b"\n"
        if ids < 1 << 32:
            for kind in ("uid", "gid"):
                Path(f"/proc/{child.pid}/{kind}_map").write_text(f"0 0 {ids}")
        child.stdin.write(b"\n")
        child.stdin.close()
        assert int(child.stdout.read()) == user


async def test_nobody_pauses_at_a_small_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is full at once: with a pause after each 64 KiB a move of 100 MB took 27 s."""
    pauses, sleep = [], asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: pauses.append(seconds) or sleep(0))
    with subprocess.Popen(["head", "-c", "1000000", "/dev/zero"], stdout=subprocess.PIPE) as child:
        assert sum([len(chunk) async for chunk in commands.written_to(child.stdout)]) == 1_000_000
    assert set(pauses) == {0}
