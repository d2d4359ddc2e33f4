"""What each request on instances means: refused at once, passed on to another member, or a job that the front door runs.

Owns these decisions, and what an operation is called and is about. Called by whoever lets requests in, with who asks; the work is that
of the other services of instances. Must never do it itself.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from incus_actors.errors import BadRequestError
from incus_actors.model.instances import (
    InstanceBackupsPost,
    InstancePost,
    InstancePut,
    InstanceSnapshotPost,
    InstanceSnapshotPut,
    InstanceSnapshotsPost,
    InstancesPost,
    InstancesPut,
    InstanceStatePut,
)
from incus_actors.services.jobs import Job, Transfer, receiver, sender, silent
from incus_actors.services.urls import url_of

if TYPE_CHECKING:
    from incus_actors.consensus.commit import Expect
    from incus_actors.model.caller import Caller
    from incus_actors.services.instances.rebuild import RebuildPost
    from incus_actors.services.instances.use_cases import InstanceUseCases
    from incus_actors.state.queries.instances import InstanceRecord

T = TypeVar("T")
#: Has another member answer the request, and returns its answer.
PassOn = Callable[[int], Awaitable[T]]


class InstanceRequests:
    """`project` in every method is the one that the request names. Each raises what is refused before an operation begins."""

    def __init__(self, cases: InstanceUseCases) -> None:
        self._cases = cases

    # --- new ones -------------------------------------------------------------------------------------------

    async def create(
        self, project: str, post: InstancesPost, target: str, pass_on: PassOn[T], caller: Caller
    ) -> Job | Transfer | T:
        """Return how a new instance is made here, or one that is there brought up to date; or the answer of the member that does it.

        `target`: a member, "@group" or "". `post` gets what is found out on the way.
        """
        cases = self._cases
        if not caller.forwarded:
            answer = await cases.creator.hand_over(project, post, target, pass_on, caller)
            if answer is not None:
                return answer
        there = cases.refreshes.target(project, post)
        if post.source.type == "migration":
            return self._take(project, post, there, caller)
        if there is not None:
            cases.refreshes.check(there)
            refresh = partial(cases.refreshes.from_copy, project, there, post, caller=caller)
            return Job("Creating instance", refresh, _about(project, post.name))
        checked = cases.creator.check(project, post, target, caller)
        make = cases.copies.copy if post.source.type == "copy" else cases.creator.create
        return Job(
            "Creating instance", partial(make, checked, caller=caller), _about(project, post.name), may_cancel=True
        )

    def _take(self, project: str, post: InstancesPost, there: InstanceRecord | None, caller: Caller) -> Transfer:
        """Take one in that another server sends; over the one that is `there`, if it is to be refreshed."""
        cases, limited = self._cases, caller.limited
        if there is not None:
            cases.refreshes.check(there, "instance")
            take = partial(cases.migrations.refresh, there, post, caller=caller, limited=limited)
        else:
            checked = cases.migrations.check_new(project, post)
            take = partial(cases.migrations.take_in, checked, caller=caller, limited=limited)
        return Transfer("Creating instance", take, _about(project, post.name), sender(post.source))

    async def upload(
        self,
        project: str,
        name: str,
        pool: str,
        target: str,
        archive: AsyncIterator[bytes],
        pass_on: Callable[[int, AsyncIterator[bytes]], Awaitable[T]],
        caller: Caller,
    ) -> Job | T:
        """Return how an instance is made of an archive, all of which has come by then; `name` and `pool` "" as it says. Or the answer of the
        member that `target` names, or that can run it: `pass_on` is given all of the archive."""
        imports = self._cases.imports
        if not caller.forwarded:
            member, archive = await imports.member_for(project, name, target, archive, caller)
            if member:
                return await pass_on(member, archive)
        imports.check(project, name, pool)
        restore = partial(imports.restore, project, name, pool, caller=caller, limited=caller.limited, target=target)
        return Job(
            "Restoring backup", await imports.take(archive, restore, project), _about(project, name), may_cancel=True
        )

    # --- one ------------------------------------------------------------------------------------------------

    def replace(self, project: str, name: str, put: InstancePut, caller: Caller, expect: Expect) -> Job:
        """Return how an instance becomes what `put` says, or what a snapshot says that it names."""
        life, snapshots = self._cases.life, self._cases.snapshots
        life.expect(project, name, expect)
        life.check_put(project, put)
        if put.restore:
            snapshots.check_restore(project, name, put.restore)
            restore = partial(snapshots.restore, project, name, put.restore, stateful=put.stateful, caller=caller)
            return silent("Restoring snapshot", restore, _about(project, name))
        update = partial(life.update, project, name, put, caller, expect=expect)
        return silent("Updating instance", update, _about(project, name))

    async def move(self, project: str, name: str, post: InstancePost, target: str, caller: Caller) -> Job | Transfer:
        """Return how an instance gets another name, or goes to another member, pool, project or server."""
        life, moves = self._cases.life, self._cases.moves
        if post.migration and not (target or post.pool or post.project):  # within this cluster a move says where
            return self._send(project, name, post, caller)
        if post.migration or target:
            move = await moves.check(project, name, post, target, caller)
            work = partial(moves.move, move, caller=caller)
            return Job("Migrating instance", work, _about(project, name), may_cancel=True)
        life.check_rename(project, name, post.name)
        rename = partial(life.rename, project, name, post.name, caller)
        return silent("Renaming instance", rename, _about(project, name))

    def _send(self, project: str, name: str, post: InstancePost, caller: Caller, snapshot: str = "") -> Transfer:
        """Send an instance to another server, or one `snapshot` as an instance."""
        migrations = self._cases.migrations
        departing = migrations.check_source(project, name, post, snapshot)
        return Transfer(
            "Transferring snapshot" if snapshot else "Migrating instance",
            lambda line, _report: migrations.send(departing, line, caller),
            _about(project, name, snapshot),
            receiver(post.target),
        )

    def delete(self, project: str, name: str, caller: Caller) -> Job:
        """Return how a stopped instance is removed."""
        life = self._cases.life
        life.check_delete(project, name)
        return silent("Deleting instance", partial(life.delete, project, name, caller), _about(project, name))

    async def rebuild(self, project: str, name: str, post: RebuildPost, caller: Caller) -> Job:
        """Return how a stopped instance gets another root file system."""
        rebuilder = self._cases.rebuilder
        image = await rebuilder.check(project, name, post, caller)
        rebuild = partial(rebuilder.rebuild, (project, name), image, caller=caller)
        return Job("Rebuilding instance", rebuild, _about(project, name), open_to_others=bool(post.source.server))

    def change_state(self, project: str, name: str, put: InstanceStatePut, caller: Caller) -> Job:
        """Return how an instance is started, stopped, restarted, frozen or unfrozen."""
        life = self._cases.life
        description = life.check_action(put)
        life.location(project, name)
        return silent(description, partial(life.change_state, project, name, put, caller), _about(project, name))

    def change_all(self, project: str, put: InstancesPut, caller: Caller) -> Job:
        """Return how the same is done to all instances of a project, on every member."""
        if put.state is None:
            raise BadRequestError("No state change given")
        life = self._cases.life
        change = partial(life.change_everywhere, frozenset((project,)), put.state, caller)
        description = life.check_action(put.state)
        about = [url_of("instances", name, project=project) for name in life.concerned(project, put.state.action)]
        return silent(description, change, {"instances": about} if about else {})

    # --- snapshots ------------------------------------------------------------------------------------------

    def take_snapshot(self, project: str, name: str, post: InstanceSnapshotsPost, caller: Caller) -> Job:
        """Return how an instance is kept as it is; `post` gets a name."""
        snapshots = self._cases.snapshots
        snapshots.check_new(project, name, post)
        take = partial(snapshots.create, project, name, post, caller)
        return silent("Snapshotting instance", take, _about(project, name, post.name))

    def update_snapshot(
        self, project: str, name: str, snapshot: str, put: InstanceSnapshotPut, caller: Caller, expect: Expect
    ) -> Job:
        """Return how a snapshot expires at another time."""
        snapshots = self._cases.snapshots
        snapshots.check_update(project, name, snapshot, put, expect)
        update = partial(snapshots.update, project, name, snapshot, put, expect=expect, caller=caller)
        return silent("Updating snapshot", update, _about(project, name, snapshot))

    def move_snapshot(
        self, project: str, name: str, snapshot: str, post: InstanceSnapshotPost, caller: Caller
    ) -> Job | Transfer:
        """Return how a snapshot gets another name, or goes to another server as an instance."""
        if post.migration:
            return self._send(project, name, InstancePost(migration=True, target=post.target), caller, snapshot)
        snapshots = self._cases.snapshots
        snapshots.check_rename(project, name, snapshot, post.name)
        rename = partial(snapshots.rename, project, name, snapshot, post.name, caller)
        return silent("Renaming snapshot", rename, _about(project, name, snapshot))

    def delete_snapshot(self, project: str, name: str, snapshot: str, caller: Caller) -> Job:
        """Return how a snapshot is removed."""
        snapshots = self._cases.snapshots
        snapshots.check_delete(project, name, snapshot)
        delete = partial(snapshots.delete, project, name, snapshot, caller)
        return silent("Deleting snapshot", delete, _about(project, name, snapshot))

    # --- backups --------------------------------------------------------------------------------------------

    def back_up(self, project: str, name: str, post: InstanceBackupsPost, caller: Caller) -> Job:
        """Return how a backup is made that is kept here."""
        backups = self._cases.backups
        wish = backups.check_new(project, name, post)
        about = _about(project, name) | {"backups": [url_of("instances", name, "backups", wish.name, project=project)]}
        return Job("Backing up instance", partial(backups.create, project, name, wish, caller), about, may_cancel=True)

    async def stream_backup(
        self, project: str, name: str, post: InstanceBackupsPost, caller: Caller
    ) -> AsyncGenerator[bytes, None]:
        """Return the bytes of a backup that is kept nowhere; what fails on the way is raised there."""
        backups = self._cases.backups
        return await backups.stream(project, name, backups.check_new(project, name, post), caller)

    def rename_backup(self, project: str, name: str, backup: str, new: str, caller: Caller) -> Job:
        """Return how a backup gets another name."""
        backups = self._cases.backups
        backups.check_rename(project, name, backup, new)
        rename = partial(backups.rename, project, name, backup, new, caller)
        return silent("Renaming instance backup", rename, _about(project, name))

    def delete_backup(self, project: str, name: str, backup: str, caller: Caller) -> Job:
        """Return how a backup is removed."""
        backups = self._cases.backups
        backups.get(project, name, backup)
        delete = partial(backups.delete, project, name, backup, caller)
        return silent("Removing instance backup", delete, _about(project, name))


def _about(project: str, name: str, snapshot: str = "") -> dict[str, list[str]]:
    found = {"instances": [url_of("instances", name, project=project)]}
    if snapshot:
        found["instances_snapshots"] = [url_of("instances", name, "snapshots", snapshot, project=project)]
    return found
