"""Scripts on a real cluster: over the network, across killed members, beside the stock client."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys

from incus_actors.client import connect
from incus_actors.testing.lab.cluster import LabCluster, wait_for


async def watched(address: str, key: str, lab: LabCluster, kills: int) -> list[str]:
    """Count while leaders die; return what was seen."""
    async with connect(address, key=key) as c, connect(address, key=key) as writer:
        seen: list[str] = []
        last = str(kills * 10 - 1)

        async def watch() -> None:
            async for change in c.watch("profiles/scripts"):
                seen.append(str((change.after or {}).get("description")))
                if seen[-1] == last:
                    return

        await writer.call("profiles.create", {"name": "scripts"})
        watching = asyncio.ensure_future(watch())  # noqa: TID251
        while c.position is None:
            await asyncio.sleep(0.01)
        for number in range(kills * 10):
            if number % 10 == 5:
                leader = await asyncio.to_thread(lab.leader)
                assert leader is not None
                await asyncio.to_thread(leader.kill)
                dead = leader
            await writer.call("profiles.update", {"description": str(number)}, name="scripts")
            if number % 10 == 9:
                await asyncio.to_thread(dead.start)
                await asyncio.to_thread(dead.wait_until_ready)
                await asyncio.to_thread(lab.wait_until_healthy)
        await asyncio.wait_for(watching, 60)
        await writer.call("profiles.delete", name="scripts")
        return seen


def test_a_key_works_over_the_network_and_nothing_is_missed_when_leaders_die(
    fresh_cluster: LabCluster, incus_on
) -> None:
    for member in fresh_cluster.members:
        incus_on(member)("config", "set", f"core.scripting_address={member.address}:8444", "--target", member.name)
    one = fresh_cluster.members[0]
    incus = incus_on(one)
    command = [sys.executable, "-m", "incus_actors.cli.main", "trust", "add-key"]
    line = subprocess.run(
        [*command, "deploy"], env=incus.environment, capture_output=True, text=True, check=True
    ).stdout
    incus("project", "create", "web")
    tenant = [*command, "tenant", "--restricted", "--projects", "web"]
    told = subprocess.run(tenant, env=incus.environment, capture_output=True, text=True, check=True).stdout
    assert told.endswith('", project="web")\n')
    match = re.fullmatch(r'connect\("(\S+)", key="(\S+)"\)\n', line)
    assert match is not None
    address, key = match.groups()
    assert address.count("tcp://") == 3
    listed = json.loads(incus("config", "trust", "list", "--format", "json"))
    assert "deploy" in [entry["name"] for entry in listed]
    seen = asyncio.run(watched(address, key, fresh_cluster, 2))
    assert seen == [str(number) for number in range(20)]  # in order, each once
    fingerprint = next(entry["fingerprint"] for entry in listed if entry["name"] == "deploy")
    incus("config", "trust", "remove", fingerprint)

    def refused() -> bool:
        async def attempt() -> None:
            async with connect(address, key=key, timeout_s=5):
                pass

        try:
            asyncio.run(attempt())
        except ConnectionError as problem:
            return "not trusted" in str(problem)
        return False

    wait_for(refused, "the key is refused")
    assert one.client.get("/internal/raft")["transport"]["scripting"]["zap_refused"]
