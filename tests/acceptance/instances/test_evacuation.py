"""A machine that goes down sends its containers away, `incus cluster restore` brings them back, and minds are changed in between."""

from __future__ import annotations

import asyncio
import subprocess

import aiohttp
import pytest

from incus_actors.testing.lab.cluster import LabCluster, wait_for
from incus_actors.testing.lab.processes import LabMember

HURRY = ("-c", "boot.host_shutdown_timeout=1")  #: its init doesn't listen


def listed(incus) -> dict[str, str]:
    """Return instance → "RUNNING m1"."""
    rows = [line.split(",") for line in incus("list", "^v", "-f", "csv", "-c", "nsL").splitlines()]
    return {name: f"{state} {place}" for name, state, place in rows}


def state_of(incus, member: str) -> str:
    """Return the status of a member as `incus cluster list` shows it."""
    rows = [line.split(",") for line in incus("cluster", "list", "-f", "csv", "-c", "ns").splitlines()]
    return dict(rows)[member]


async def restored(incus, member: LabMember) -> tuple[str, list[str]]:
    """Restore m2; return what the client has shown, and the progress that its member has told. The client drops what comes before it has
    read the answer to its request, from Incus as well: on a busy machine that is the first texts."""
    async with (
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(member.client.path))) as session,
        session.ws_connect("http://incus/1.0/events?type=operation") as events,
    ):
        shown, told = await asyncio.to_thread(incus, "cluster", "restore", "m2", "--force", timeout=120), []
        while True:
            operation = (await events.receive_json())["metadata"]
            if operation["description"] == "Restoring cluster member":
                told.append((operation["metadata"] or {}).get("evacuation_progress", ""))
                if operation["status"] == "Success":
                    return shown, told


@pytest.fixture
def incus(cluster: LabCluster, image: str, incus_on):
    """The client of a member that is not evacuated; the cluster is left as it was."""
    found = incus_on(cluster.members[0])
    yield found
    found("config", "unset", "core.shutdown_action")
    found.run("cluster", "restore", "m2", "--force")
    names = list(listed(found))
    if names:
        found("delete", "--force", *names)


@pytest.mark.timeout(300)
def test_evacuate_and_restore_with_a_change_of_mind(incus, incus_on, cluster: LabCluster) -> None:
    for name in ("v1", "v2", "v3"):
        incus("launch", "tiny", name, "--target", "m2", *HURRY)
    incus("init", "tiny", "v4", "--target", "m2")
    incus("config", "set", "v3", "cluster.evacuate=stop")

    incus("config", "set", "core.shutdown_action=evacuate")
    member = cluster.members[1]
    incus_on(member)("admin", "shutdown", timeout=120)
    assert member.process is not None
    assert member.process.wait(timeout=60) == 0
    member.start()
    member.wait_until_ready()
    assert state_of(incus, "m2") == "EVACUATED"
    found = listed(incus)
    assert {found["v1"], found["v2"]} <= {"RUNNING m1", "RUNNING m3"}
    assert found["v3"] == "STOPPED m2"
    assert found["v4"] in ("STOPPED m1", "STOPPED m3")
    assert incus.fails("cluster", "evacuate", "m2", "--force") == "Error: Cluster member is already evacuated"
    assert "Cluster member is evacuated" in incus.fails("launch", "tiny", "v5", "--target", "m2")
    nonsense = incus.fails("cluster", "evacuate", "m2", "--force", "--action", "nonsense")
    assert 'Invalid value "nonsense" (not one of [auto migrate live-migrate stop stateful-stop force-stop])' in nonsense

    incus("delete", "--force", "v2")
    shown, told = asyncio.run(restored(incus, cluster.members[0]))
    assert any(text.startswith('Migrating "v1" in project "default" from "m') for text in told)
    assert 'Restoring cluster member: Starting "v1" in project "default"' in shown
    assert listed(incus) == {"v1": "RUNNING m2", "v3": "RUNNING m2", "v4": "STOPPED m2"}
    assert state_of(incus, "m2") == "ONLINE"
    assert incus.fails("cluster", "restore", "m2", "--force") == "Error: Cluster member is already restored"

    incus("launch", "tiny", "v2", "--target", "m2", *HURRY)
    with subprocess.Popen(
        ["incus", "cluster", "evacuate", "m2", "--force"],
        env=incus.environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as away:
        wait_for(lambda: state_of(incus, "m2") != "ONLINE", "an evacuation")
        incus("cluster", "restore", "m2", "--force", timeout=120)
        away.wait(60)
    assert listed(incus) == {"v1": "RUNNING m2", "v2": "RUNNING m2", "v3": "RUNNING m2", "v4": "STOPPED m2"}
    assert state_of(incus, "m2") == "ONLINE"
