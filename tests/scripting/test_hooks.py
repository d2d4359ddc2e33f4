"""Scripts have a say, within their deadline, and only as long as they are there."""

from __future__ import annotations

import asyncio
import os
from types import SimpleNamespace
from typing import Any

import pytest
import zmq
from instance_kit import machines, until
from script_kit import scripted

from incus_actors.client import RefusedError, connect
from incus_actors.client.wire import HOOK, SESSION_WINDOW, VERSION, Call, Hello, encode
from incus_actors.gateway.hooks import Hook, Hooks
from incus_actors.model.caller import Caller
from incus_actors.rest.calls import Answer
from incus_actors.rest.routes.server import server_routes
from incus_actors.scripting import port
from incus_actors.scripting.house import House
from incus_actors.scripting.session import Session
from incus_actors.scripting.shares import Share

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="unpacks images with owners: run as root")


async def test_may_this_happen(tmp_path):
    async with machines(tmp_path) as (machine,), scripted(machine, server_routes) as member:
        await machine.add_image()
        async with connect(member.address) as c, connect(member.address) as other:
            asked, bodies = [], []

            async def answer(question):
                asked.append(question["action"])
                bodies.append(question["body"])
                if question["action"].startswith(("DELETE", "PATCH", "GET")):
                    return "Ask Joe first"
                if question["action"].endswith("/slow/state"):
                    await asyncio.sleep(60)
                return None

            def serve(**more):
                return asyncio.ensure_future(c.hook("may", answer, name="joe", **more))  # noqa: TID251

            serving = serve(deadline_s=10)
            await until(lambda: member.api.gateway.hooks.own())
            web = await other.launch("tiny", "web", start=False)
            with pytest.raises(RefusedError, match="Ask Joe") as refusal:
                await web.delete()
            assert refusal.value.status == 403
            await (await c.instance("web")).delete()  # the script itself isn't asked
            with pytest.raises(RefusedError, match="Ask Joe"):
                await other.call("server.update", {"config": {"user.a": "1"}})
            assert asked == ["POST /1.0/instances", "DELETE /1.0/instances/web", "PATCH /1.0"]
            assert bodies[1:] == [None, {"config": {"user.a": "1"}}]
            with pytest.raises(RefusedError, match="Ask Joe"):  # files are written through it
                await other.call("instances.sftp.get", name="web")
            serving.cancel()
            await until(lambda: not member.api.gateway.hooks.own())
            serving = serve(deadline_s=0.2)
            await until(lambda: member.api.gateway.hooks.own())
            slow = await other.launch("tiny", "slow", start=False)
            await slow.start()  # no answer in time: it happens
            (row,) = await c.call("hooks.list")
            assert (row["name"], row["kind"], row["deadline_ms"], row["location"]) == ("joe", "may", 200, "none")
            with pytest.raises(RefusedError, match="exists already"):
                await other.hook("may", answer, name="joe")
            await other.call("hooks.delete", name="joe")  # it has no say in that
            await serving
            assert await c.call("hooks.list") == []
            serving = serve(deadline_s=0.1, otherwise="refuse")
            await until(lambda: member.api.gateway.hooks.own())
            with pytest.raises(RefusedError, match="doesn't answer"):
                await slow.stop()
            serving.cancel()
            await until(lambda: not member.api.gateway.hooks.own())
            await slow.stop()


async def test_a_script_that_was_killed_has_no_say(tmp_path, monkeypatch):
    """What it was asked for was refused, or held up, until it had been silent for fifteen seconds."""
    monkeypatch.setattr(port, "SILENT_S", 1e6)
    async with machines(tmp_path) as (machine,), scripted(machine) as member:
        with zmq.Context() as context, context.socket(zmq.DEALER) as script:
            script.connect(member.address)
            script.send(encode(Hello(VERSION)))
            script.send(encode(Call(1, HOOK, query={"name": "mine", "kind": "may"}, talk=True)))
            await until(lambda: member.api.gateway.hooks.own())
            script.close(0)
            await until(lambda: not member.api.gateway.hooks.own())


async def test_where_shall_this_go(tmp_path):
    async with machines(tmp_path, 3, clustered=True) as (one, *_):
        hooks = Hooks(one.server.actors, dict)
        placer = one.instances.placer
        placer.ask = hooks.place
        before = await placer.place("", "c1")
        wanted: list[object] = ["node3"]

        async def answer(question):
            assert (question["name"], sorted(question["candidates"])) == ("c1", ["node1", "node2", "node3"])
            return wanted[0]

        hooks.add(Hook("mine", "place", 1000), answer, lambda: None)
        order = await placer.place("", "c1")
        assert order[0] == 3
        assert sorted(order) == sorted(before)
        leaving = SimpleNamespace(name="c1", project="default")
        assert await placer.evacuation_target(leaving, [1, 2, 3]) == 3
        for nonsense in (None, "node9", 7, ["node1"]):
            wanted[0] = nonsense
            assert sorted(await placer.place("", "c1")) == [1, 2, 3]


async def test_a_server_is_gone_what_first(tmp_path):
    async with machines(tmp_path) as (one,):
        hooks = Hooks(one.server.actors, dict)
        assert await hooks.first("m2", ["default/a", "default/b"]) == []
        wanted: list[object] = [["default/b"]]

        async def answer(question):
            assert question == {"member": "m2", "instances": ["default/a", "default/b"]}
            return wanted[0]

        hooks.add(Hook("mine", "gone", 1000), answer, lambda: None)
        assert await hooks.first("m2", ["default/a", "default/b"]) == ["default/b"]
        for nonsense in (None, 7, "default/a", [None]):
            wanted[0] = nonsense
            assert await hooks.first("m2", ["default/a", "default/b"]) == []


async def test_another_member_asks(tmp_path):
    """Over the wire, and it doesn't wait for one that is gone."""
    async with machines(tmp_path, 2, clustered=True) as (one, two):
        hook = Hook("far", "place", 5000)
        there = Hooks(two.server.actors, dict)
        await two.server.actors.start_child(there.spec())
        here = Hooks(one.server.actors, lambda: {2: [hook]})

        async def answer(_question):
            return "node2"

        there.add(hook, answer, lambda: there.remove("far"))
        assert await here.place({"name": "c1"}, ["node1", "node2"]) == "node2"
        await here.drop("far")
        assert there.own() == ()
        two.server.cut_off()
        assert await here.place({"name": "c1"}, ["node1", "node2"]) is None


async def test_who_may_answer_no_hooks_is_asked_about_like_everybody(tmp_path):
    """Also while it doesn't read that it may not."""
    unasked = []

    class Routes:
        async def run(self, asked, *_):
            unasked.append(asked.unasked)
            return Answer(200, {}, b"x" * 2 * SESSION_WINDOW)

    tenant = Caller("tls", "a", "@", projects=frozenset({"p"}), trusted=True)
    hooks: Any = object()
    session = Session(lambda: tenant, House(Routes(), hooks=hooks), lambda _data: None, Share())  # type: ignore[arg-type]
    session.take(Call(1, "instances.list"))
    await until(lambda: unasked)
    session.take(Call(2, HOOK, query={"name": "mine", "kind": "may"}))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    session.take(Call(3, "instances.delete"))
    await until(lambda: len(unasked) > 1)
    session.close()
    assert unasked == [False, False]
