"""What a request to run a command becomes for the driver."""

from __future__ import annotations

import asyncio
import os

import msgspec
import pytest
from instance_kit import machines

from incus_actors.drivers.base import ExecSession, RunStatus
from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceExecPost
from incus_actors.services.instances import access
from incus_actors.services.instances.exec import PATH, TOLD_CHARACTERS_MAX, environment_of, told

ROOT = Caller("unix", "root", "@", trusted=True)


def test_environment_is_complete_and_the_user_has_the_last_word():
    post = InstanceExecPost(command=["x"], environment={"TERM": "xterm", "LANG": "de", "B": "2"})
    config = {"environment.A": "1", "environment.B": "1", "user.x": "y"}
    assert environment_of(config, post) == {
        "A": "1", "B": "2", "HOME": "/root", "LANG": "de", "PATH": PATH, "TERM": "xterm", "USER": "root",
    }  # fmt: skip
    assert "HOME" not in environment_of({}, InstanceExecPost(user=1000))
    raw = "# ours\nlxc.environment = FOO=a=b\nlxc.environment=PATH=/x\nlxc.environment.runtime = A=raw\nlxc.tty.max = 1"
    found = environment_of({"environment.A": "1", "raw.lxc": raw}, InstanceExecPost())
    assert (found["FOO"], found["PATH"], found["A"]) == ("a=b", PATH, "1")  # as with Incus


def test_everybody_is_told_the_beginning_of_a_long_command():
    """A script may be an argument, and profiles may have megabytes of environment."""
    assert told(["a", ""], {"TERM": "xterm=1"}) == {"command": ["a", ""], "environment": {"TERM": "xterm=1"}}
    found = told(["sh", "-c", "x" * 1_000_000, "y"], {f"A{n:04}": "x" * 100 for n in range(5000)})
    assert [text[:3] for text in found["command"]] == ["sh", "-c", "xxx", "…"]
    assert "A0000" in found["environment"]
    assert len(msgspec.json.encode(found)) < 4 * TOLD_CHARACTERS_MAX
    assert len(told([""] * 100_000, {})["command"]) <= TOLD_CHARACTERS_MAX + 1


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_only_running_instances_run_commands(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create()
        commands = machine.instances.commands
        post = InstanceExecPost(command=["ls"], interactive=True, width=100, height=40)
        with pytest.raises(BadRequestError, match=r"^Instance is not running$"):
            commands.prepare("default", "c1", post)
        machine.driver.running["c1"] = RunStatus.FROZEN
        with pytest.raises(BadRequestError, match=r"^Instance is frozen$"):
            commands.prepare("default", "c1", post)
        machine.driver.running["c1"] = RunStatus.RUNNING
        for key in ("", "A=B"):
            with pytest.raises(BadRequestError, match="name of an environment variable"):
                commands.prepare("default", "c1", InstanceExecPost(command=["ls"], environment={key: "x"}))
        spec, request = commands.prepare("default", "c1", post)
        assert spec.volume_dir == machine.volume("c1")
        assert (request.argv, request.cwd, request.width, request.height) == (("ls",), "/root", 100, 40)
        homes = [
            InstanceExecPost(command=["ls"], environment={"HOME": f"../../../../../../{name}"}) for name in ("etc", "x")
        ]
        found = [commands.prepare("default", "c1", post)[1].cwd for post in homes]
        assert [cwd.rpartition("/")[0] for cwd in found] == [
            "/../../../../../.."
        ] * 2  # nobody looked what the host has
        assert commands.prepare("default", "c1", InstanceExecPost(command=["ls"], cwd="/tmp"))[1].cwd == "/tmp"
        for nothing in ([], [""]):
            with pytest.raises(BadRequestError, match="No command specified"):
                commands.prepare("default", "c1", InstanceExecPost(command=nothing))
        with pytest.raises(BadRequestError):
            commands.prepare("default", "c1", InstanceExecPost(command=["a\0b"]))
        with pytest.raises(NotFoundError, match=r"^Failed to fetch instance \"nope\" .*: Instance not found$"):
            commands.prepare("default", "nope", post)


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_recorded_output_never_fills_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(access, "OUTPUT_BYTES_MAX", 10)
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create()
        service, reader = machine.instances.access, asyncio.StreamReader()
        reader.feed_data(b"12345678")
        reader.feed_eof()
        await service.record("default", "c1", "exec_a.stdout", reader)
        assert service.output("default", "c1", "exec_a.stdout").read_bytes() == b"12345678"
        reader = asyncio.StreamReader()
        reader.feed_data(b"123")
        with pytest.raises(MemberError, match="as much as it may"):
            await service.record("default", "c1", "exec_b.stdout", reader)


@pytest.mark.parametrize("user", [-1, 2**32 - 1])
def test_no_user_has_the_number_that_leaves_a_command_root(user):
    with pytest.raises(msgspec.ValidationError, match="user"):
        msgspec.json.decode(b'{"command": ["true"], "user": %d}' % user, type=InstanceExecPost)


class Listener:
    """services.instances.exec.Client, without any websocket."""

    operation = "6bf1"

    def __init__(self) -> None:
        self.heard = b""

    async def ready(self) -> None:
        """It is there from the beginning."""

    async def talk(self, session: ExecSession) -> int:
        self.heard = await session.stdout.read()
        return await session.wait()


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_any_front_door_runs_commands(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create()
        machine.driver.running["c1"] = RunStatus.RUNNING
        machine.events.clear()
        commands, listener = machine.instances.commands, Listener()
        post = InstanceExecPost(command=["/bin/sh", "-c", "echo heard; exit 3"], wait_for_websocket=True)
        command = commands.request("default", "c1", post, ROOT)
        assert (command.attached, machine.actions) == (True, []), "nothing has begun"
        assert await command.run(listener) == {"return": 3}
        assert (listener.heard, machine.actions) == (b"heard\n", ["instance-exec"])
        post = InstanceExecPost(command=["/bin/echo", "kept"], record_output=True)
        ended = await commands.request("default", "c1", post, ROOT).run(listener)
        assert (ended["return"], ended["output"]["1"].rpartition("/")[2]) == (0, "exec_6bf1.stdout")
        assert machine.instances.access.output("default", "c1", "exec_6bf1.stdout").read_bytes() == b"kept\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")
async def test_one_that_runs_is_entered_though_its_profile_names_a_missing_volume(tmp_path):
    async with machines(tmp_path) as (machine,):
        await machine.add_image()
        await machine.create(start=True)
        await machine.execute("INSERT INTO profiles_devices (id, profile_id, name, type) VALUES (99, 1, 'e', 2)")
        for pair in {"pool": "local", "source": "missing", "path": "/e"}.items():
            await machine.execute(
                "INSERT INTO profiles_devices_config (profile_device_id, key, value) VALUES (99, ?, ?)", *pair
            )
        await machine.execute(
            "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'restricted', 'true')", topic="projects"
        )
        with pytest.raises(BadRequestError, match='device "e"'):
            machine.host.spec(machine.host.record(1))
        spec, _ = machine.instances.commands.prepare("default", "c1", InstanceExecPost(command=["ls"]))
        assert spec.restricted, "what it writes is still charged to the instance"
