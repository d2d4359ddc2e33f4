"""`incus-actors ha recover`: an instance of a dead server begins elsewhere from a copy that nobody may use without being told to (docs/ha.md 7).

Owns what is refused, and the choice of the copy; the new owner begins as after any takeover (actors/instances/recovery.py). Called by
ha_routes.py. Must never give away what the cluster itself still gives away, nor what a member in reach has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.copies.messages import PATH, Holds
from incus_actors.actors.host import Host
from incus_actors.actors.instances.recovery import begin_elsewhere, is_unfinished
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.generations import is_forgotten, position
from incus_actors.domain.leases.leases import Ownership, waiting_ms
from incus_actors.domain.leases.settings import behind_ms
from incus_actors.domain.members import MemberState
from incus_actors.errors import ApiError, BadRequestError, ConflictError, NotFoundError
from incus_actors.state.queries import cluster, config, leases, plans
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.attached import going
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import leases as transactions
from incus_actors.state.transactions import plans as plan_transactions

ANSWER_S: Final = 5.0
BEGIN_S: Final = 60.0


class Outlook(Struct, frozen=True):
    """What a recovery would do. `goes_to`: who begins it; `lost_s`: what it lacks of the instance's last minutes, None if nobody knows;
    `silent_s`: for how long its member has said nothing."""

    name: str
    project: str
    member: str
    silent_s: float
    goes_to: str
    lost_s: float | None


class RecoveryService:
    """Any member can do it."""

    def __init__(self, host: Host, system: ActorSystem, heartbeats: HeartbeatTable) -> None:
        self._host = host
        self._system = system
        self._heartbeats = heartbeats

    async def outlook(self, project: str, name: str, target: str = "") -> Outlook:
        """Return what `recover` would do. Raises NotFoundError, BadRequestError with what to do instead."""
        record, ownership = self._found(project, name)
        silent_s = self._silent_s(record, ownership)
        held = await self._holders(record)
        names = {facts.id: facts.name for facts in cluster.members(self._host.database())}
        if target and target not in names.values():
            raise NotFoundError("Cluster member not found")
        if target:
            held = {member: generation for member, generation in held.items() if names.get(member) == target}
        if not held:
            where = f'"{target}"' if target else "any member in reach"
            raise NotFoundError(
                f'There is no copy of the instance on {where}: it is there again when "{record.location}" is back'
            )
        counts = cluster.instance_counts(self._host.database())
        best = max(held, key=lambda member: (position(held[member]), -counts.get(member, 0), -member))
        lost_s = 0.0 if not held[best] else self._lost_s(record, best, held[best])
        return Outlook(record.name, record.project, record.location, silent_s, names[best], lost_s)

    async def recover(self, project: str, name: str, target: str = "", *, accept_loss: bool = False) -> Outlook:
        """Have it begun on the member that has the newest copy, or on `target`; return when it has. Raises as `outlook`, and
        BadRequestError when more than usual would be lost and nobody accepts that."""
        found = await self.outlook(project, name, target)
        record, ownership = self._found(project, name)
        generations = self._host.generations(self._host.volume_of(record).pool)
        every_ms = 0 if generations is None else generations.every_ms
        most_ms = behind_ms(record.expanded_config, config.global_config(self._host.database()), every_ms)
        if not accept_loss and (found.lost_s is None or found.lost_s * 1000 > most_ms):
            lacks = "an unknown time" if found.lost_s is None else f"the last {found.lost_s:.0f} s"
            raise BadRequestError(
                f'The copy on "{found.goes_to}" lacks {lacks} of what the instance has written: --accept-loss begins it all the same'
            )
        goes_to = cluster.member_id(self._host.database(), found.goes_to) or 0
        await self._end_plan(record)
        volumes = going(self._host.database(), record.id, goes_to)
        given = transactions.give_by_hand(record.id, record.node_id, goes_to, ownership.epoch, volumes)
        busy = ConflictError("Somebody else has changed the instance's place meanwhile, try again")
        refusals = dict.fromkeys((transactions.MINE, transactions.LOSSES, "placement", "pool"), busy)
        await self._host.commit(
            begin_elsewhere(record.id, goes_to, record.location, self._host.now(), given, volumes), refusals=refusals
        )
        await self._begun(record.id)
        return found

    # --- may it be? -----------------------------------------------------------------------------------------

    def _found(self, project: str, name: str) -> tuple[InstanceRecord, Ownership]:
        with self._host.database().snapshot() as snapshot:
            record = queries.find(snapshot, project, name)
            if record is None:
                raise NotFoundError("Instance not found")
            return record, leases.ownership(snapshot, record.id) or Ownership(record.node_id)

    def _silent_s(self, record: InstanceRecord, ownership: Ownership) -> float:
        """Return for how long its member has said nothing. Raises BadRequestError if it is there, or the cluster is at it."""
        database, me = self._host.database(), self._host.member_id()
        silent_s = self._heartbeats.sighting(record.node_id, me).age_s
        linked = any(peer.id == record.node_id and peer.link for peer in self._host.consensus().status().peers)
        with database.snapshot() as snapshot:
            state = leases.state(snapshot)
        longest_ms = state.member(record.node_id).longest_ms
        if linked or silent_s * 1000 < waiting_ms(longest_ms):
            raise BadRequestError(
                f'Cluster member "{record.location}" is there, and has the instance:'
                f' "incus move {record.name} --target MEMBER" takes it elsewhere'
            )
        if ownership.given:
            raise BadRequestError("The instance is being taken over")
        there = self._there()
        if ownership.current & there.keys():
            raise BadRequestError("The instance is taken over by itself: that takes a few seconds")
        if ownership.current and not state.member(record.node_id).lost:
            raise BadRequestError(
                "It isn't certain yet that its member runs nothing any more: try again in a few seconds"
            )
        return silent_s

    def _there(self) -> Mapping[int, str]:
        """Return the members in reach that may have instances."""
        me = self._host.member_id()
        linked = {peer.id for peer in self._host.consensus().status().peers if peer.link} | {me}
        members = cluster.members(self._host.database())
        return {one.id: one.name for one in members if one.id in linked and one.state == MemberState.CREATED}

    # --- from what? -----------------------------------------------------------------------------------------

    async def _holders(self, record: InstanceRecord) -> dict[int, str]:
        """Return who has a copy, with the name of its newest generation; "" where all have the same files."""

        async def ask(member: int) -> tuple[int, str | None]:
            try:
                answer = await self._system.ref(PATH, member).ask(Holds(record.id), deadline_s=ANSWER_S)
            except ApiError:
                return member, None  # it has gone, too, or is of an older release
            return member, answer

        others = [member for member in self._there() if member != record.node_id]
        found = await asyncio.gather(*map(ask, others))
        return {member: generation for member, generation in found if generation is not None}

    def _lost_s(self, record: InstanceRecord, member: int, generation: str) -> float | None:
        """Return what its member has last said of this copy: how old it was. A beat comes once a second. None: nobody knows."""
        beat, copy = self._heartbeats.last_beat(record.node_id), (record.id, member)
        if beat is None:
            return None
        confirmed = next((name for one, holder, name in beat.confirmed if (one, holder) == copy), "")
        if is_forgotten(confirmed, generation):
            return None
        return next((ms / 1000 for one, holder, ms in beat.exposed if (one, holder) == copy), None)

    # --- doing it -------------------------------------------------------------------------------------------

    async def _end_plan(self, record: InstanceRecord) -> None:
        """What the dead member was doing with it ends."""
        plan = plans.about(self._host.database(), "instance", record.id)
        if plan is not None:
            await self._host.commit(plan_transactions.end(replace(plan, operation="")))

    async def _begun(self, instance_id: int) -> None:
        """Wait for the new owner. Raises ConflictError when that takes too long: it goes on."""
        changed = asyncio.Event()
        unsubscribe = self._host.consensus().subscribe_applied(lambda _index, _topics: changed.set())
        try:
            async with asyncio.timeout(BEGIN_S):
                while is_unfinished(self._host.database(), instance_id):
                    await changed.wait()
                    changed.clear()
        except TimeoutError:
            raise ConflictError('It has not begun yet: "incus-actors plans" says why') from None
        finally:
            unsubscribe()
