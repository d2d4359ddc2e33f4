"""Cluster groups: named sets of members that placement can be limited to.

Owns their rules with Incus' texts; cluster_routes.py calls it. Must never leave a member without a group.
"""

from __future__ import annotations

from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import Expect, commit, until_unchanged
from incus_actors.domain.members import check_group_name
from incus_actors.errors import BadRequestError, ConflictError, ForbiddenError, MemberError, NotFoundError
from incus_actors.identity import Identity
from incus_actors.model.caller import Caller
from incus_actors.model.cluster import ClusterGroup, ClusterGroupPost, ClusterGroupPut
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.services.cluster.members import require_cluster
from incus_actors.services.urls import url_of
from incus_actors.state.queries import cluster as queries
from incus_actors.state.reader import LiveReader
from incus_actors.state.transactions import members as member_transactions
from incus_actors.state.transactions import unchanged


class GroupsService:
    """Reads are synchronous; writes propose and raise ApiError."""

    def __init__(self, *, identity: Identity, consensus: Consensus, database: LiveReader, lifecycle: Lifecycle) -> None:
        self._lifecycle = lifecycle
        self._identity = identity
        self._consensus = consensus
        self._database = database

    def groups(self) -> list[ClusterGroup]:
        """Return all groups in order of name."""
        require_cluster(self._identity)
        return [
            ClusterGroup(description=g.description, members=list(g.members), name=g.name)
            for g in queries.groups(self._database)
        ]

    def get(self, name: str) -> ClusterGroup:
        """Return one group. Raises NotFoundError."""
        found = next((group for group in self.groups() if group.name == name), None)
        if found is None:
            raise NotFoundError("Cluster_group not found")
        return found

    async def create(self, post: ClusterGroupPost, caller: Caller | None = None) -> str:
        """Create a group; return its URL. Raises BadRequestError, MemberError (500: the name is taken)."""
        require_cluster(self._identity)
        check_group_name(post.name)
        members = self._known_members(post.members)
        await commit(
            self._consensus,
            member_transactions.create_group(post.name, post.description, members),
            failed='Failed to create "cluster_groups" entry: ',
        )
        return self._tell("created", post.name, caller)

    async def put(
        self, name: str, put: ClusterGroupPut, caller: Caller | None = None, *, expect: Expect | None = None
    ) -> None:
        """Replace description and members. Raises NotFoundError, BadRequestError, PreconditionFailedError."""
        await self.patch(
            name, ClusterGroupPut(description=put.description, members=put.members or []), caller, expect=expect
        )

    async def patch(
        self, name: str, put: ClusterGroupPut, caller: Caller | None = None, *, expect: Expect | None = None
    ) -> None:
        """Change what is given. Raises as `put`."""

        async def attempt() -> None:
            with unchanged.reading(self._database, unchanged.GROUP, name) as guard:
                present = self.get(name)
            if expect is not None:
                expect(present)
            members = self._known_members(present.members if put.members is None else put.members)
            description = present.description if put.description is None else put.description
            self._check_not_groupless(name, members)
            await commit(
                self._consensus,
                member_transactions.update_group(name, description, members, guard),
                refusals={"gone": NotFoundError("Cluster_group not found")},
            )

        await until_unchanged(attempt)
        self._tell("updated", name, caller)

    async def rename(self, name: str, new: str, caller: Caller | None = None) -> str:
        """Rename; return the new URL. Raises NotFoundError, ForbiddenError, ConflictError."""
        self.get(name)
        if name == "default":
            raise ForbiddenError('The "default" group cannot be renamed')
        check_group_name(new)

        async def attempt() -> None:
            guard = unchanged.since_now(self._database, unchanged.PROJECT_LIMIT, member_transactions.GROUP_LIMIT)
            limits = {int(str(id_)): _renamed(str(groups), name, new) for id_, groups in guard.expected}
            await commit(
                self._consensus,
                member_transactions.rename_group(name, new, limits, guard),
                refusals={
                    "gone": NotFoundError("Cluster_group not found"),
                    "exists": ConflictError(f'Name "{new}" already in use'),
                },
            )

        await until_unchanged(attempt)
        return self._tell("renamed", new, caller)

    async def delete(self, name: str, caller: Caller | None = None) -> None:
        """Delete an empty group. Raises NotFoundError, ForbiddenError, MemberError."""
        if name == "default":
            raise ForbiddenError("The 'default' cluster group cannot be deleted")
        self.get(name)
        await commit(
            self._consensus,
            member_transactions.delete_group(name),
            refusals={
                "gone": NotFoundError("Cluster_group not found"),
                "not_empty": MemberError("Only empty cluster groups can be removed"),
            },
        )
        self._tell("deleted", name, caller)

    def _tell(self, what: str, name: str, caller: Caller | None) -> str:
        source = url_of("cluster", "groups", name)
        self._lifecycle(f"cluster-group-{what}", source, project="default", caller=caller)
        return source

    def _known_members(self, names: list[str] | None) -> list[str]:
        known = {facts.name for facts in queries.members(self._database)}
        for name in names or ():
            if name not in known:
                raise NotFoundError("Cluster member not found")
        return names or []

    def _check_not_groupless(self, group: str, kept: list[str]) -> None:
        for facts in queries.members(self._database):
            if facts.groups == (group,) and facts.name not in kept:
                raise BadRequestError("Cluster members need to belong to at least one group")


def _renamed(groups: str, old: str, new: str) -> str:
    """Return the list of `restricted.cluster.groups` with another name for one of them."""
    return ",".join(new if group == old else group for group in (item.strip() for item in groups.split(",")))
