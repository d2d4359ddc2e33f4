"""Instances that are brought up to date with another one: `incus copy --refresh`, also from another server (docs/rest-api.md 8).

Owns which snapshots go and come; the files are the plan "instance.refresh" (actors/instances/snapshot_plans.py). Works on the member
that has the target; must never touch one that runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from incus_actors.actors.host import Host, source_of
from incus_actors.actors.instances.snapshot_plans import Refresh, check_idle, check_whole
from incus_actors.actors.plans.plans import Plans
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import Bring
from incus_actors.actors.storage.plans import SNAPSHOTS
from incus_actors.drivers.base import RunStatus
from incus_actors.errors import BadRequestError, MemberError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstancesPost
from incus_actors.model.transaction import guards_of
from incus_actors.services.instances.copies import taken_over
from incus_actors.services.instances.snapshots import InstanceSnapshotService
from incus_actors.services.instances.sources import find_source
from incus_actors.services.progress import Report, counter
from incus_actors.services.storage.refresh import VolumeFiles, differences, renamed_aside, without_older
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instance_snapshots import InstanceSnapshotRow
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions import plans as plan_transactions
from incus_actors.state.transactions.instance_snapshots import NewInstanceSnapshot


class InstanceRefreshService:
    """`project` in every method is the one that the request names."""

    def __init__(self, host: Host, system: ActorSystem, snapshots: InstanceSnapshotService, files: VolumeFiles) -> None:
        self._host = host
        self._snapshots = snapshots
        self._files = files
        self._plans = Plans(host, system)

    def target(self, project: str, post: InstancesPost) -> InstanceRecord | None:
        """Return the instance that a request wants to be brought up to date; None: it is to be made."""
        wanted = post.source.refresh and post.source.type in ("copy", "migration")
        return queries.find(self._host.database(), project, post.name) if wanted else None

    def check(self, target: InstanceRecord, called: str = "target instance") -> None:
        """Raise BadRequestError for one that can't be refreshed now."""
        check_idle(self._host, target)
        if self._host.status(target) is not RunStatus.STOPPED:
            raise BadRequestError(f"Failed getting exclusive access to {called}: Instance is running")

    async def from_copy(
        self, project: str, target: InstanceRecord, post: InstancesPost, report: Report, caller: Caller | None = None
    ) -> None:
        """Make it what another instance of this cluster is. Raises ApiError; then its files are what they were."""
        source = find_source(self._host.database(), project, post, caller)
        if source.record.id == target.id:
            raise BadRequestError("An instance can't be refreshed from itself")
        if source.record.type != target.type:
            raise BadRequestError("An instance can only be refreshed from another one of the same type")
        wanted = "" if source.snapshot is None else source.snapshot.name
        files = self._files.of(source.volume, wanted, counter(target.name, report))

        async def bring(snapshot: str, path: Path) -> None:
            check_whole(self._host, source.record.id)
            await files(snapshot, path)
            check_whole(self._host, source.record.id)

        snapshots: Sequence[InstanceSnapshotRow] | None = (
            None if wanted or post.source.instance_only else source.snapshots
        )
        if snapshots and post.source.refresh_exclude_older:
            snapshots = without_older(self._snapshots.rows(target), snapshots)
        await self.refresh(target, snapshots, bring, caller)

    async def refresh(
        self,
        target: InstanceRecord,
        snapshots: Sequence[InstanceSnapshotRow | NewInstanceSnapshot] | None,
        bring: Bring,
        caller: Caller | None = None,
    ) -> None:
        """Do it; `snapshots` None: it keeps its own. Raises ApiError; then it is what it was."""
        here = transactions.still_theirs(target.id, target.node_id, target.project_id)
        self._host.check(here.guards, {"moved": NotFoundError("Instance not found")})  # its source may have taken long
        self.check(target)
        own = self._snapshots.rows(target)
        gone, new = ([], []) if snapshots is None else differences(own, snapshots)
        self._host.check(guards_of(taken_over(self._host, target, new)))
        names = [one.name for one in new]
        async with renamed_aside(own, gone, names, partial(self._snapshots.rename_row, target)):
            with self._plans.new("instance.refresh", target.id, {SNAPSHOTS: "/".join(names)}) as plan:
                await self._plans.begin(plan, here, plan_transactions.snapshots_alone(target.id))
                try:
                    await self._plans.run(plan, Refresh(bring, lambda record: taken_over(self._host, record, new)))
                except AskError as error:
                    raise MemberError(f"The copy of the instance was interrupted: {error}") from error
        for one in gone:
            await self._snapshots.delete_row(target, one)
        source = source_of(target.project, target.name)
        self._host.lifecycle("instance-updated", source, project=target.project, caller=caller, name=target.name)
