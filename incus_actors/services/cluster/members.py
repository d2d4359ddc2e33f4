"""Members as a user sees and changes them.

Owns listing (roles from the live consensus configuration, status from heartbeats), updates, renames and member
state; cluster_routes.py calls it. Must never contact an offline member on a read path.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping

from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.cluster.host_facts import read_host_facts
from incus_actors.actors.cluster.leader_messages import Nudge
from incus_actors.actors.host import STORAGE_PATH, pool_spec
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import PoolUsage
from incus_actors.clock import raw_ms
from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import Expect, commit, until_unchanged
from incus_actors.domain.members import (
    MemberFacts,
    MemberState,
    assigned_roles,
    check_member_put,
    go_duration,
    shown_roles,
    shown_status,
    without_quorum,
)
from incus_actors.domain.placement import Candidate
from incus_actors.drivers.storage.specs import Usage
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    MemberError,
    NotFoundError,
    UnavailableError,
)
from incus_actors.identity import Identity
from incus_actors.model import architectures
from incus_actors.model.caller import Caller
from incus_actors.model.cluster import (
    ClusterMember,
    ClusterMemberPatch,
    ClusterMemberPut,
    ClusterMemberState,
    SystemInfo,
)
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.model.transaction import Guard, Outcome, Transaction
from incus_actors.services.cluster.clustering import check_member_name
from incus_actors.services.urls import url_of
from incus_actors.state.queries import cluster as queries
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries import leases, plans
from incus_actors.state.reader import LiveReader, Reader
from incus_actors.state.transactions import members as member_transactions
from incus_actors.state.transactions import unchanged

#: What is said of a member for which nobody works any more.
INTERRUPTED = {
    MemberState.EVACUATING: "Some of its instances could not leave: evacuate it again, or restore it",
    MemberState.RESTORING: "Some of its instances are not back: restore it again",
}
USAGE_S = 5.0  #: a pool that says nothing for so long is left out
DISK_FULL = "The disk of its database is full: nothing can be written there"


class MembersService:
    """Reads are synchronous; writes propose and raise ApiError. `version`: schema and API extensions of this daemon;
    `instance_types()`: what it can run now."""

    def __init__(
        self,
        *,
        identity: Identity,
        consensus: Consensus,
        database: LiveReader,
        heartbeats: HeartbeatTable,
        actors: ActorSystem,
        version: tuple[int, int],
        instance_types: Callable[[], tuple[str, ...]],
        lifecycle: Lifecycle,
    ) -> None:
        self._lifecycle = lifecycle
        self._identity = identity
        self._consensus = consensus
        self._database = database
        self._heartbeats = heartbeats
        self._actors = actors
        self._version = version
        self._instance_types = instance_types

    # -- members --------------------------------------------------------------------------------------------------

    def members(self) -> list[ClusterMember]:
        """Return all members in order of id. Raises MemberError if this server is standalone."""
        require_members(self._identity)
        facts = queries.members(self._database)
        return self._shown(facts)

    def get(self, name: str) -> ClusterMember:
        """Return one member. Raises NotFoundError."""
        require_members(self._identity)
        facts = queries.members(self._database)
        return self._shown([find_member(facts, name)])[0]

    def id_of(self, name: str) -> int:
        """Return a member's id. Raises NotFoundError."""
        require_cluster(self._identity)
        found = queries.member_id(self._database, name)
        if found is None:
            raise NotFoundError("Cluster member not found")
        return found

    def online(self, member_id: int) -> bool:
        """Return whether the member was heard of within cluster.offline_threshold; this one always is."""
        threshold_s = queries.settings(self._database).offline_threshold_s
        return self._heartbeats.online(member_id, self._identity.member_id, threshold_s)

    def candidates(self) -> list[Candidate]:
        """Return every full member as placement sees it (domain.placement.choose takes these)."""
        threshold_s = queries.settings(self._database).offline_threshold_s
        own = self._identity.member_id
        counts, lost = queries.instance_counts(self._database), leases.lost(self._database)
        return [
            Candidate(
                member_id=facts.id,
                name=facts.name,
                instances=counts.get(facts.id, 0),
                online=self._heartbeats.online(facts.id, own, threshold_s) and facts.id not in lost,
                state=facts.state,
                architectures=frozenset(architectures.runnable(architectures.name_of(facts.architecture))),
                groups=frozenset(facts.groups),
                scheduler=facts.config.get("scheduler.instance") or "all",
                instance_types=frozenset(self._runs(facts.id)),
            )
            for facts in queries.members(self._database)
        ]

    def _shown(self, wanted: list[MemberFacts]) -> list[ClusterMember]:
        status = self._consensus.status()
        raft_roles = {member.id: member.role.value for member in status.configuration.target}
        threshold_s = queries.settings(self._database).offline_threshold_s
        own = self._identity.member_id
        running = self._running(own)
        newest = max(running.values())
        lost = leases.lost(self._database)
        found = []
        for facts in wanted:
            roles, stores = shown_roles(facts.id, facts.roles, raft_roles, status.leader)
            sighting = self._heartbeats.sighting(facts.id, own)
            shown, message = shown_status(running.get(facts.id, newest), facts.state, sighting, threshold_s, newest)
            if shown == "Online" and facts.id in lost:  # the leader knows sooner than the threshold says
                age = go_duration(int(sighting.age_s * 1e9))
                shown, message = "Offline", f"No heartbeat for {age}; what is protected runs elsewhere"
            if facts.state in INTERRUPTED and plans.about(self._database, "member", facts.id) is None:
                message = INTERRUPTED[MemberState(facts.state)]
            if shown == "Online" and self._disk_full(facts.id):
                message = DISK_FULL
            if not status.leader:
                message = without_quorum(message, status.age_ms(raw_ms()) / 1000)
            found.append(
                ClusterMember(
                    roles=roles,
                    failure_domain=facts.failure_domain,
                    description=facts.description,
                    config=dict(facts.config),
                    groups=list(facts.groups),
                    server_name=facts.name,
                    url=f"https://{facts.address}",
                    database=stores,
                    status=shown,
                    message=message,
                    architecture=architectures.name_of(facts.architecture),
                )
            )
        return found

    def _disk_full(self, member_id: int) -> bool:
        """Whether a member has said that its database can't be written for lack of space."""
        if member_id == self._identity.member_id:
            return self._consensus.status().disk_full
        health = self._heartbeats.view().get(member_id)
        return health is not None and health.beat is not None and health.beat.disk_full

    def _runs(self, member_id: int) -> tuple[str, ...]:
        """Return the types of instances that a member can run, as it has said; containers if it was not heard yet."""
        if member_id == self._identity.member_id:
            return self._instance_types()
        health = self._heartbeats.view().get(member_id)
        return health.beat.instance_types if health is not None and health.beat is not None else ("container",)

    def _running(self, own: int) -> dict[int, tuple[int, int]]:
        """Return schema and API extensions of every daemon that we have heard: what the rows say is of when it joined."""
        beats = [health.beat for health in self._heartbeats.view().values() if health.beat is not None]
        return {beat.member_id: (beat.schema, beat.api_extensions) for beat in beats} | {own: self._version}

    async def put(self, name: str, put: ClusterMemberPut, *, expect: Expect | None = None) -> None:
        """Replace what can be changed. Raises NotFoundError, BadRequestError, MemberError, PreconditionFailedError."""
        await self._change(name, lambda _present: put, expect)

    async def patch(self, name: str, patch: ClusterMemberPatch, *, expect: Expect | None = None) -> None:
        """Change what is given; config keys are merged. Raises as `put`."""
        await self._change(name, lambda present: _patched(present, patch), expect)

    async def _change(
        self, name: str, wanted: Callable[[ClusterMember], ClusterMemberPut], expect: Expect | None
    ) -> None:
        require_members(self._identity)

        async def attempt() -> None:
            facts = find_member(queries.members(self._database), name)
            with unchanged.reading(self._database, unchanged.MEMBER, facts.id) as guard:
                present = self.get(name)
            if expect is not None:
                expect(editable(present))
            await self._replace(facts, present, wanted(present), guard)

        await until_unchanged(attempt)

    async def _replace(self, facts: MemberFacts, present: ClusterMember, put: ClusterMemberPut, guard: Guard) -> None:
        raft_roles = {member.id: member.role.value for member in self._consensus.status().configuration.target}
        groups = {group.name for group in queries.groups(self._database)}
        # One that is just becoming a voter isn't shown as one yet: who sends back what he saw drops nothing
        is_voter = raft_roles.get(facts.id) == "voter" and "database" in present.roles
        check_member_put(put, stores_as_voter=is_voter, groups=groups)
        await self._commit(
            member_transactions.update_member(
                facts.id,
                description=put.description,
                failure_domain=put.failure_domain or "default",
                config=put.config or {},
                roles=assigned_roles(put.roles),
                groups=put.groups or [],
                guards=(guard,),
            ),
            {"gone": NotFoundError("Cluster member not found")},
        )

    async def rename(self, name: str, new: str, caller: Caller | None = None) -> None:
        """Give a member another name. Raises NotFoundError, ConflictError if the name is taken."""
        require_cluster(self._identity)
        check_member_name(new)
        facts = find_member(queries.members(self._database), name)
        await self._commit(
            member_transactions.rename_member(facts.id, name, new),
            {"exists": ConflictError("Conflict"), "gone": NotFoundError("Cluster member not found")},
        )
        source = url_of("cluster", "members", new)
        self._lifecycle("cluster-member-renamed", source, project="default", caller=caller, context={"old_name": name})

    async def state(self) -> ClusterMemberState:
        """Return this member's own system information and pools."""
        host = read_host_facts()
        return ClusterMemberState(
            sysinfo=SystemInfo(
                uptime=host.uptime_s,
                load_averages=list(host.load),
                total_ram=host.total_ram,
                free_ram=host.free_ram,
                shared_ram=host.shared_ram,
                buffered_ram=host.buffered_ram,
                total_swap=host.total_swap,
                free_swap=host.free_swap,
                processes=host.processes,
            ),
            storage_pools=await self._pool_usage(),
        )

    async def _pool_usage(self) -> dict[str, dict[str, dict[str, int]]]:
        """Their drivers know: a pool's `source` may be a file, a device or a dataset."""
        found = {}
        pools = instance_queries.pools(self._database, self._identity.member_id)
        for pool in (pool for pool in pools if pool.usable):
            # One that is not there on this machine is left out: a warning of the storage service's says so
            with contextlib.suppress(ApiError):
                its: Usage = await self._actors.ref(STORAGE_PATH).ask(PoolUsage(pool_spec(pool)), deadline_s=USAGE_S)
                found[pool.name] = {
                    "space": {"used": its.used_bytes, "total": its.total_bytes},
                    "inodes": {"used": its.used_inodes, "total": its.total_inodes},
                }
        return found

    # -- shared ---------------------------------------------------------------------------------------------------

    async def _commit(self, transaction: Transaction, refusals: Mapping[str, ApiError]) -> Outcome:
        outcome = await commit(self._consensus, transaction, refusals=refusals)
        self._nudge()
        return outcome

    def _nudge(self) -> None:
        """Have the leader look at failure domains and roles now; it would in a second anyway."""
        leader = self._consensus.status().leader
        if leader:
            self._actors.ref("leader/work", member=leader).tell(Nudge())


def offline_threshold_s(database: Reader) -> int:
    """Return cluster.offline_threshold; its default while there is nothing to read."""
    try:
        return queries.settings(database).offline_threshold_s
    except UnavailableError:
        return queries.ClusterSettings().offline_threshold_s


def why_offline(database: Reader, heartbeats: HeartbeatTable, member_id: int, own: int) -> str:
    """Return why a member counts as offline, "" if it doesn't; for whoever would wait for it in vain."""
    sighting = heartbeats.sighting(member_id, own)
    if sighting.online(offline_threshold_s(database)):
        return ""
    name = queries.name_of(database, member_id) or f"member {member_id}"
    age = go_duration(int(sighting.age_s) * 10**9)
    return (
        f"cluster member {name} is offline, {f'stopped {age} ago' if sighting.stopped else f'no heartbeat for {age}'}"
    )


def require_members(identity: Identity) -> None:
    """Raise MemberError while this server is standalone: what Incus says to whoever asks for members."""
    if not identity.clustered:
        raise MemberError("Server is not clustered")


def require_cluster(identity: Identity) -> None:
    """Raise BadRequestError while this server is standalone."""
    if not identity.clustered:
        raise BadRequestError("This server is not clustered")


def editable(member: ClusterMember) -> dict[str, object]:
    """Return what a PUT replaces: the ETag is made of it."""
    return {
        "roles": sorted(member.roles),
        "failure_domain": member.failure_domain,
        "description": member.description,
        "config": member.config,
        "groups": sorted(member.groups),
    }


def _patched(present: ClusterMember, patch: ClusterMemberPatch) -> ClusterMemberPut:
    return ClusterMemberPut(
        roles=present.roles if patch.roles is None else patch.roles,
        failure_domain=present.failure_domain if patch.failure_domain is None else patch.failure_domain,
        description=present.description if patch.description is None else patch.description,
        config={**present.config, **(patch.config or {})},
        groups=present.groups if patch.groups is None else patch.groups,
    )


def find_member(facts: list[MemberFacts], name: str) -> MemberFacts:
    """Return the member of a name. Raises NotFoundError."""
    found = next((member for member in facts if member.name == name), None)
    if found is None:
        raise NotFoundError("Cluster member not found")
    return found
