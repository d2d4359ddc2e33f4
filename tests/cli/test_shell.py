"""What was done by hand comes out as a script that does it again."""

from __future__ import annotations

import asyncio
import os
import sys

import pexpect
import pytest
from instance_kit import machines
from script_kit import scripted

from incus_actors.cli.recorder import Recorder
from incus_actors.client import blocking

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


async def test_a_recorded_session_runs_again(tmp_path):
    async with machines(tmp_path) as (machine,), scripted(machine) as member:
        await machine.add_image()

        def by_hand() -> str:
            with blocking.connect(member.address) as cluster:
                assert "instances" in dir(cluster.api)
                assert "create" in dir(cluster.api.instances.snapshots)
                recorder = Recorder(cluster)
                c = recorder.cluster
                web = c.launch("tiny", "web-1")
                assert repr(c.instances()) == "[<web-1: Running>]"
                c.instances()[0].configure({"user.a": "1"})
                c.launch("tiny", "c", start=False, progress=print).delete()
                c.exec("web-*", ["/bin/false"])  # nobody asks for its answers
                with pytest.raises(Exception, match="Instance not found"):
                    c.instance("nobody")
                c.api.instances.snapshots.create({"name": "before"}, name="web-1")
                assert [result.stdout for _, result in c.exec("web-*", ["/bin/echo", "hi"])] == ["hi\n"]
                assert c.call("instances.list") == ["/1.0/instances/web-1"]
                with c.transaction() as t:
                    t.expect("instances/web-1", {"user.a": "1"}).set("instances/web-1", "user.a", "2")
                web.delete(force=True)
                assert "connect(project='web')" in recorder.script(project="web")
                return recorder.script(member.address)

        script = await asyncio.to_thread(by_hand)
        assert script.splitlines()[2:] == [
            f"with connect({member.address!r}) as c:",
            "    web_1 = c.launch('tiny', 'web-1')",
            "    c.instance('web-1').configure({'user.a': '1'})",
            "    c_ = c.launch('tiny', 'c', start=False)",
            "    c_.delete()",
            "    c.api.instances.snapshots.create({'name': 'before'}, name='web-1')",
            "    for instance, result in c.exec('web-*', ['/bin/echo', 'hi']):",
            "        print(instance.name, result)",
            "    with c.transaction() as t:",
            "        t.expect('instances/web-1', {'user.a': '1'})",
            "        t.set('instances/web-1', 'user.a', '2')",
            "    web_1.delete(force=True)",
        ]
        before = len(machine.driver.calls)
        await asyncio.to_thread(exec, script, {})
        assert len(machine.driver.calls) >= 2 * before - 2


async def test_a_prompt_in_a_terminal(tmp_path):
    async with machines(tmp_path) as (machine,), scripted(machine) as member:
        await machine.add_image()
        words = ["-m", "incus_actors.cli.main", "shell", "--record", "--address", member.address]
        environment = {**os.environ, "TERM": "dumb", "INPUTRC": "/dev/null"}

        def by_hand() -> str:
            shell = pexpect.spawn(
                sys.executable, words, env=environment, encoding="utf-8", timeout=60, dimensions=(30, 200)
            )
            shell.expect("c is the cluster, through none.*>>> ")
            shell.sendline("c.launch('tiny', 'web', start=False).status")
            shell.expect(r"'Stopped'\s+>>> ")
            shell.send("c.inst\t")
            shell.expect("ance")  # the Tab key completes names
            shell.sendcontrol("u")
            shell.send("c.instance('w\t")
            shell.expect("eb")
            shell.sendcontrol("u")
            shell.sendline("c.instance('nobody')")
            shell.expect("RefusedError: .*Instance not found\\s+>>> ")
            assert "Traceback" not in shell.before
            shell.sendeof()
            shell.expect(pexpect.EOF)
            shell.close()
            assert shell.exitstatus == 0
            return str(shell.before)

        told = await asyncio.to_thread(by_hand)
        assert "    web = c.launch('tiny', 'web', start=False)\r\n" in told
