"""One silent member holds up no look."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from incus_actors.cli.top import source


async def test_a_server_without_power_is_not_waited_for(monkeypatch: Any) -> None:
    monkeypatch.setattr(source, "STATE_S", 0.01)
    given_up = asyncio.Event()

    async def call(what: str, name: str = "", **_more: Any) -> Any:
        if name == "m2":
            try:
                await asyncio.Event().wait()
            finally:
                given_up.set()
        if what == "instances.list":  # it waits for that server too: both at the same time
            await given_up.wait()
            return [{"name": "web"}]
        if what == "cluster.members.list":
            return [{"server_name": one, "status": "Online", "roles": []} for one in ("m1", "m2")]
        return {}

    cluster: Any = SimpleNamespace(call=call, member="m1")
    facts = await source.ClusterSource(cluster).look()
    assert (list(facts.states), facts.instances, facts.problem) == (["m1"], [{"name": "web"}], "")
