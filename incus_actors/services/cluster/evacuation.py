"""`incus cluster evacuate` and `incus cluster restore`, on the member that they are about.

Owns what is refused and what the operation tells; the leader's plan does the work (actors/cluster/evacuation_plans.py) and goes on
when whoever asked has gone. Called by cluster_routes.py and by the end of the daemon.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from uuid import uuid4

from incus_actors.actors.cluster.evacuation_messages import EVACUATION_PATH, FollowEvacuation, UnfollowEvacuation
from incus_actors.actors.cluster.evacuation_plans import EVACUATE, RESTORE
from incus_actors.actors.cluster.evacuees import evacuee
from incus_actors.actors.host import Host
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.commit import DuplicateError, TransactionConflictError
from incus_actors.domain import placement as domain
from incus_actors.domain.evacuation import SKIP, check_mode, check_restore_mode, leaves
from incus_actors.domain.members import MemberState
from incus_actors.domain.placement import Candidate
from incus_actors.errors import ApiError, BadRequestError, ConflictError, UnavailableError
from incus_actors.model.caller import Caller
from incus_actors.model.cluster import ClusterMemberStatePost
from incus_actors.services.instances.moves import InstanceMoveService
from incus_actors.services.jobs import Task, Watched
from incus_actors.services.progress import Unwatched
from incus_actors.services.urls import url_of
from incus_actors.state.queries import cluster, instances
from incus_actors.state.queries import plans as queries
from incus_actors.state.transactions import members as member_transactions
from incus_actors.state.transactions import plans as transactions
from incus_actors.state.transactions.plans import NewPlan

log = logging.getLogger(__name__)

ATTEMPTS = 8
BACK_S = 30.0
Report = Callable[[str], None]


class Moves:
    """actors.cluster.evacuation.Mover: as if somebody had asked for the move of each."""

    def __init__(self, moves: InstanceMoveService) -> None:
        self._moves = moves

    async def move(self, instance_id: int, target: int, origin: str, *, live: bool) -> None:
        """Move an instance of this member to another one; a machine that doesn't get there with its memory is stopped for it. Raises ApiError."""
        move = self._moves.to_member(instance_id, target, origin, rather_live=live)
        try:
            # The operation of an evacuation shows which instance moves, not its bytes.
            await self._moves.move(move, Unwatched())
        except ApiError as error:
            if not move.live or not self._moves.is_here(instance_id):
                raise
            log.warning("instance %d can't move while it runs, and is stopped for it: %s", instance_id, error)
            await self._moves.move(self._moves.to_member(instance_id, target, origin), Unwatched())


class EvacuationService:
    """About this member only: requests come here from everywhere. `candidates`: every member as placement sees it."""

    def __init__(self, host: Host, system: ActorSystem, candidates: Callable[[], list[Candidate]]) -> None:
        self._candidates = candidates
        self._host = host
        self._system = system
        self._plans = Plans(host, system)

    def request(self, post: ClusterMemberStatePost, caller: Caller) -> Task:
        """Return how this member is evacuated or restored. Raises BadRequestError for an unknown action or mode."""
        if post.action == "evacuate":
            check_mode(post.mode)
            description = "Evacuating cluster member"
        elif post.action == "restore":
            check_restore_mode(post.mode)
            description = "Restoring cluster member"
        else:
            raise BadRequestError(f'Unknown action "{post.action}"')

        async def run(operation: Watched) -> None:
            def report(text: str) -> None:
                operation.update({"evacuation_progress": text})

            await self.change(post, operation.id, report, caller)

        return Task(description, run)

    async def change(
        self, post: ClusterMemberStatePost, operation: str, report: Report, caller: Caller | None = None
    ) -> None:
        """Evacuate or restore this member; return when that is done. `operation`: who waits for it.

        Raises BadRequestError if it is so already, MemberError that names every instance that failed, ConflictError when somebody
        has changed his mind.
        """
        evacuate = post.action == "evacuate"
        with self._heard(operation, report):
            plan_id, followed = await self._order(EVACUATE if evacuate else RESTORE, post.mode, operation)
            with nullcontext() if followed == operation else self._heard(followed, report):
                await self._plans.follow(plan_id, followed)
        self._host.lifecycle(
            "cluster-member-evacuated" if evacuate else "cluster-member-restored",
            url_of("cluster", "members", self._host.location()),
            project="default",
            caller=caller,
        )

    async def before_shutdown(self, timeout_s: float) -> None:
        """Evacuate this member because its machine goes down; return when that is done, or can't be.

        It stays evacuated until it is restored. If some could not leave, they are to run here again with the next daemon: then it
        is not evacuated, and `incus cluster restore` brings back the others.
        """
        if len(cluster.members(self._host.database())) < 2:
            return
        try:
            async with asyncio.timeout(timeout_s):
                await self.change(ClusterMemberStatePost(action="evacuate"), str(uuid4()), log.info)
            return
        except BadRequestError:
            return  # it is evacuated already
        except (ApiError, TimeoutError) as error:
            log.warning("not everything could leave: %s", error or "it takes longer than core.shutdown_timeout")
        try:
            async with asyncio.timeout(BACK_S):
                await self.change(ClusterMemberStatePost(action="restore", mode=SKIP), str(uuid4()), log.info)
        except (ApiError, TimeoutError) as error:
            log.warning("this member stays evacuated: %s", error)

    def _check_somebody_left(self, mode: str) -> None:
        """Raise BadRequestError before anything has happened, if instances are to leave and nobody could take any."""
        own = self._host.member_id()
        if domain.candidates([one for one in self._candidates() if one.member_id != own]):
            return
        with self._host.database().snapshot() as snapshot:
            records = instances.all_of(snapshot, node_id=own)
        if any(one.running and leaves(one, mode) for one in (evacuee(self._host, record) for record in records)):
            raise BadRequestError(
                f'No other cluster member can take its instances: "incus cluster evacuate {self._host.location()}'
                ' --action stop" stops them where they are'
            )

    @contextmanager
    def _heard(self, operation: str, report: Report) -> Iterator[None]:
        listen = FollowEvacuation(operation, report)
        actor = self._system.ref(EVACUATION_PATH)
        actor.tell(listen)
        try:
            yield
        finally:
            actor.tell(UnfollowEvacuation(listen))

    async def _order(self, kind: str, mode: str, operation: str) -> tuple[int, str]:
        """Have the leader begin. Return the plan and the operation that it works for: an older one if it does this already."""
        for _ in range(ATTEMPTS):
            found = await self._attempt(kind, mode, operation)
            if found is not None:
                return found
        raise ConflictError("The member is being evacuated and restored by others at the same time, try again")

    async def _attempt(self, kind: str, mode: str, operation: str) -> tuple[int, str] | None:
        database, member_id = self._host.database(), self._host.member_id()
        if not queries.there(database):
            raise UnavailableError("Members can be evacuated when all of them have this release")
        state = MemberState(cluster.member_state(database, member_id) or 0)
        running = queries.about(database, "member", member_id)
        maintained = running is not None and running.kind in (EVACUATE, RESTORE)
        if running is not None and running.kind == kind and running.operation:
            return running.id, running.operation
        if not maintained and kind == EVACUATE and state == MemberState.EVACUATED:
            raise BadRequestError("Cluster member is already evacuated")
        nobody_away = mode == SKIP or not instances.away_from(database, member_id)
        if not maintained and kind == RESTORE and state == MemberState.CREATED and nobody_away:
            raise BadRequestError("Cluster member is already restored")
        if not maintained and kind == EVACUATE:
            self._check_somebody_left(mode)
        to = MemberState.EVACUATING if kind == EVACUATE else MemberState.RESTORING
        change = member_transactions.maintained(member_id, state, to)
        new = NewPlan(
            kind, "member", member_id, None, "", "", self._host.now(), {"mode": mode} if mode else {}, operation
        )
        order = transactions.begin(new, change) if running is None else transactions.redirect(running, new, change)
        try:
            await self._host.commit(order)
        except (TransactionConflictError, DuplicateError):
            return None  # somebody was faster
        ordered = queries.id_for(database, operation)
        return None if ordered is None else (ordered, operation)
