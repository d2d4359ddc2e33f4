"""Which instances would live on if their server died, where, with what loss, and what keeps the others (docs/ha.md 7), for people.

Owns what `incus-actors ha` shows; called by rest/routes/server/ha_routes.py. The choice is the leader's own, so a rehearsal says what would
happen. Must never change anything.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Any, Final

from msgspec import to_builtins

from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.cluster.takeover import takeover_candidates
from incus_actors.actors.copies.messages import PATH, Report
from incus_actors.actors.copies.views import Said, covered
from incus_actors.actors.host import Host
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.leases.concerns import stays_down
from incus_actors.domain.leases.leases import waiting_ms
from incus_actors.domain.leases.takeover import rehearse
from incus_actors.errors import ApiError, NotFoundError
from incus_actors.state.queries import cluster, leases

ANSWER_S: Final = 1.0


class ProtectionService:
    """Asks the owners, and waits for none that is gone."""

    def __init__(self, host: Host, system: ActorSystem, heartbeats: HeartbeatTable) -> None:
        self._host = host
        self._system = system
        self._heartbeats = heartbeats

    async def shown(self, killed: Collection[str] = ()) -> dict[str, Any]:
        """Return `protection`, with all that owners say. Raises NotFoundError."""
        database, said = self._host.database(), Said()
        with database.snapshot() as moment:
            owners = sorted(
                {record.node_id for record, _ in covered(moment, said, {}).values()} | {self._host.member_id()}
            )
        await asyncio.gather(*(self._ask(owner, said) for owner in owners))
        return protection(self._host, killed, said)

    async def _ask(self, owner: int, said: Said) -> None:
        try:
            answer = await self._system.ref(PATH, owner).ask(Report(), deadline_s=ANSWER_S)
        except ApiError:
            said.heard(self._heartbeats.exposed(owner))
        else:
            said.take(owner, answer)


def protection(host: Host, killed: Collection[str] = (), said: Said | None = None) -> dict[str, Any]:
    """Return every instance that is to have copies, or has some, with what happens when its member dies; `killed`: when all of these
    members die together, only their instances. "unprotected" are those that are to run and have not asked for copies: they stay down.
    Raises NotFoundError for an unknown member."""
    said, database, status = said or Said(), host.database(), host.consensus().status()
    with database.snapshot() as moment:
        state, views = leases.state(moment), covered(moment, said, host.storage)
        to_run = leases.to_run(moment)
    names = {facts.id: facts.name for facts in cluster.members(database)}
    unknown = sorted(set(killed) - set(names.values()))
    if unknown:
        raise NotFoundError(f"Cluster member not found: {', '.join(unknown)}")
    gone = {member for member, name in names.items() if name in killed}
    candidates = takeover_candidates(database, status)
    voters = [len(found) for found in status.configuration.voter_sets()]
    concerned = {one: found for one, found in views.items() if not gone or found[0].node_id in gone}
    targets: dict[int, int | None] = {}
    for lost in [gone] if gone else [{member} for member in names]:  # who die together share the others
        own = sorted(one for one, (record, _) in concerned.items() if record.node_id in lost)
        bound = {one: state.instances[one].current if one in state.instances else () for one in own}
        targets |= rehearse(bound, lost, candidates, said.ages)
    rows = []
    for record, view in concerned.values():
        target, troubles = targets[record.id], said.troubles.get(record.node_id, {})
        rows.append(
            {
                "name": record.name,
                "project": record.project,
                "member": record.location,
                "copies": to_builtins(view.copies),
                "goes_to": "" if target is None else names[target],
                "within_s": waiting_ms(state.member(record.node_id).longest_ms) / 1000,
                "loss_s": None if target is None else said.ages.get((record.id, target)),
                "reason": "" if target is not None else stays_down(view, min(voters), troubles),
            }
        )
    left = [len(found - gone) for found in status.configuration.voter_sets()]
    unprotected = [
        {"name": name, "project": project, "member": names[member]}
        for one, project, name, member in to_run
        if one not in views and (not gone or member in gone)
    ]
    quorum = all(2 * now > before for now, before in zip(left, voters, strict=True))
    return {"instances": rows, "unprotected": unprotected, "quorum": quorum}
