"""What users ask of a cluster of daemons, by the services that the routes call; and a rehearsal that is compared with the death itself (H-SAME).

Used by nemesis.py and by scenarios. Must never reach past a service.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any
from uuid import uuid4

from incus_actors.actors.cluster.leader_messages import ReplaceMember
from incus_actors.consensus.core.members.configuration import decode_configuration
from incus_actors.daemon.parts import Parts
from incus_actors.model.api_extensions import API_EXTENSIONS
from incus_actors.model.cluster import ClusterMemberStatePost
from incus_actors.model.instances import InstanceSnapshotsPost, InstanceStatePut
from incus_actors.services.cluster.acceptance import ask_leader
from incus_actors.services.progress import Unwatched
from incus_actors.state.schema import SCHEMA_VERSION
from incus_actors.testing.cluster.disk import Log
from incus_actors.testing.simulation.daemons.founding import CLUSTER_ID, NOW
from incus_actors.testing.simulation.daemons.machine import Machine
from incus_actors.testing.simulation.daemons.world import Request, World

PROJECT = "default"
#: Beyond the wait that a rehearsal names: an election, the members' answers, the volume and the start
BESIDES_S = 2.0


def maintain(world: World, machine: Machine, action: str) -> Request:
    """`incus cluster evacuate` or `restore`."""
    post = ClusterMemberStatePost(action=action)
    world.note(f"{action} {machine}")
    return world.ask(machine, lambda parts: parts.services.evacuation.change(post, str(uuid4()), world.note))


def on_instance(world: World, instance: int, what: str, work: Callable[[Parts, str], Awaitable[object]]) -> Request:
    """Ask the member that has an instance; `work` gets its name."""
    row = world.judge.rows[instance]
    world.note(f"{what} {row.name}")
    return world.ask(row.owner, lambda parts: work(parts, row.name))


def change_state(world: World, instance: int, action: str) -> Request:
    """`incus start`, `stop` or `restart`."""
    put = InstanceStatePut(action=action)
    return on_instance(
        world, instance, action, lambda p, name: p.services.instances.life.change_state(PROJECT, name, put)
    )


def move(world: World, instance: int, target: Machine) -> Request:
    """`incus move --target`."""

    async def work(parts: Parts, _name: str) -> None:
        moves = parts.services.instances.moves
        await moves.move(moves.to_member(instance, parts.services.members.id_of(target.name)), Unwatched())

    return on_instance(world, instance, f"to {target}: move", work)


def snapshot(world: World, instance: int, action: str, name: str) -> Request:
    """`incus snapshot create`, `restore` or `delete`."""

    def work(parts: Parts, of: str) -> Awaitable[None]:
        snapshots = parts.services.instances.snapshots
        if action == "create":
            return snapshots.create(PROJECT, of, InstanceSnapshotsPost(name=name))
        return snapshots.restore(PROJECT, of, name) if action == "restore" else snapshots.delete(PROJECT, of, name)

    return on_instance(world, instance, f"{action} snapshot {name} of", work)


def rename(world: World, instance: int, new: str) -> Request:
    """`incus rename`."""
    return on_instance(world, instance, "rename", lambda p, name: p.services.instances.life.rename(PROJECT, name, new))


def delete(world: World, instance: int) -> Request:
    """`incus delete`."""
    world.judge.deleted.add(instance)
    return on_instance(world, instance, "delete", lambda p, name: p.services.instances.life.delete(PROJECT, name))


def rejoin(world: World, machine: Machine, through: Machine) -> None:
    """A daemon that was killed has lost its database: another member gets it a new id, as services/cluster/rejoin.py asks, and it starts.
    Raises ApiError."""
    wish = ReplaceMember(machine.name, machine.address, SCHEMA_VERSION, len(API_EXTENSIONS), NOW)
    found = world.do(through, lambda parts: ask_leader(parts.actors, parts.consensus, wish, deadline_s=25, pause_s=0.2))
    machine.exchange_database(Log(found.member_id, CLUSTER_ID, decode_configuration(found.configuration)))
    machine.start()


def _rehearse(world: World, machine: Machine, asked: Machine) -> tuple[dict[str, Any], bool]:
    """Return what is said, and whether a generation was on its way meanwhile."""
    sent, coming = len(world.sent), any(daemon.alive for daemon in world.network.readers)
    world.wait(0.01)  # until an owner knows what has come
    said = world.do(asked, lambda parts: parts.services.protection.status.shown([machine.name]))
    return said, coming or len(world.sent) > sent


def die_as_rehearsed(world: World, machine: Machine, asked: Machine) -> None:
    """H-SAME: `ha rehearse --kill`, then that machine loses power; return when its instances run where it was said, in time, with no more loss.
    A generation that is on its way may still make another copy the newest. Raises ViolationError."""
    judge, fail = world.judge, world.loop.fail
    said, coming = _rehearse(world, machine, asked)
    rows = {judge.id_of(row["name"]): row for row in said["instances"]}
    world.note(f"rehearsed: {said}")
    machine.power_off()
    going = [one for one, row in rows.items() if row["goes_to"]]

    def elsewhere(instance: int) -> bool:
        row = judge.rows[instance]
        return row.owner is not machine and not row.given and bool(judge.running_on(instance) or not row.to_run)

    within_s = max((row["within_s"] for row in rows.values()), default=0) + BESIDES_S
    world.until(lambda: all(map(elsewhere, going)), within_s, "H-SAME")
    for one, row in rows.items():
        owner, lost_s = judge.rows[one].owner.name, judge.lives[one][-1].lost_us / 1e6
        if owner != (row["goes_to"] or machine.name) and not (coming and one in going):
            fail("H-SAME", f"{row['name']} is on {owner}, and was to go to {row['goes_to'] or 'nobody'}")
        elif one in going and (row["loss_s"] is None or lost_s > row["loss_s"]):
            fail("H-SAME", f"{row['name']} has lost {lost_s} s, and was to lose {row['loss_s']}")
    world.wait(0)
