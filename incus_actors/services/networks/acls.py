"""Access control lists: rules for what enters and leaves the bridges that name them.

Owns their life with Incus' texts; called by network_acl_routes.py. There are those of the default project only, as there are no bridges
elsewhere. Rows say what is wanted, and each member's NetworkActor makes it true.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import DuplicateError, Expect, commit, commit_if_current, until_unchanged
from incus_actors.domain.networks import acls as rules
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.config_keys import merged, without_empty
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.model.resources import NetworkAcl, NetworkAclPut, NetworkAclsPost
from incus_actors.services.networks.networks import NetworkService
from incus_actors.services.networks.shares import NetworkShares
from incus_actors.services.projects.sharing import visible
from incus_actors.services.urls import url_of
from incus_actors.state.queries import acls as queries
from incus_actors.state.queries import networks as network_queries
from incus_actors.state.queries.acls import AclRow
from incus_actors.state.queries.networks import NetworkRow
from incus_actors.state.queries.projects import DEFAULT_PROJECT
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import acls as transactions
from incus_actors.state.transactions.acls import Content

_TAKEN: Final = "The network ACL already exists"


class NetworkAcls:
    """`networks` knows whose networks a project uses, `shares` has the members do what was decided."""

    def __init__(
        self,
        *,
        consensus: Consensus,
        database: Reader,
        networks: NetworkService,
        shares: NetworkShares,
        lifecycle: Lifecycle,
    ) -> None:
        self._consensus = consensus
        self._database = database
        self._networks = networks
        self._shares = shares
        self._lifecycle = lifecycle

    # -- reading ------------------------------------------------------------------------------------------------------

    def list(self, project: str | None, caller: Caller | None = None) -> list[NetworkAcl]:
        """Return the lists that a project may use, or all (None). Raises NotFoundError."""
        if project is not None and not self._shares_networks(project):
            return []
        return visible(caller, project, map(self._shown, queries.acls(self._database)))

    def get(self, project: str, name: str) -> NetworkAcl:
        """Return one. Raises NotFoundError."""
        return self._shown(self._row(project, name))

    def _shares_networks(self, project: str) -> bool:
        return self._networks.owner(project).name == DEFAULT_PROJECT

    def _row(self, project: str, name: str) -> AclRow:
        rows = queries.acls(self._database) if self._shares_networks(project) else []
        for row in rows:
            if row.name == name:
                return row
        raise NotFoundError("Network ACL not found")

    def _users(self, name: str) -> Sequence[NetworkRow]:
        return [row for row in network_queries.networks(self._database) if name in rules.names_of(row.config)]

    def _shown(self, row: AclRow) -> NetworkAcl:
        return NetworkAcl(
            name=row.name,
            description=row.description,
            egress=list(row.rules.egress),
            ingress=list(row.rules.ingress),
            config=row.config,
            used_by=[url_of("networks", network.name) for network in self._users(row.name)],
            project=DEFAULT_PROJECT,
        )

    # -- changing -----------------------------------------------------------------------------------------------------

    async def create(self, project: str, post: NetworkAclsPost, caller: Caller | None = None) -> str:
        """Make a list; return its URL. Raises NotFoundError, BadRequestError (also: there is one), MemberError (its name)."""
        _check_name(post.name)
        if not self._shares_networks(project):
            raise BadRequestError("Network ACLs of a project with networks of its own are not supported by this server")
        if not queries.there(self._database):
            raise MemberError("Every member of the cluster must have this release first")
        try:
            await commit(self._consensus, transactions.create(post.name, _checked(post)))
        except DuplicateError:
            raise BadRequestError(_TAKEN) from None
        return self._tell("created", post.name, caller)

    async def update(
        self,
        project: str,
        name: str,
        put: NetworkAclPut,
        *,
        patch: bool = False,
        expect: Expect | None = None,
        caller: Caller | None = None,
    ) -> None:
        """Replace or merge what a list says, on all networks that name it; when a member can't, it goes back.

        Raises NotFoundError, BadRequestError, PreconditionFailedError, MemberError.
        """

        async def attempt() -> tuple[AclRow, Content]:
            row = self._row(project, name)
            if expect is not None:
                expect(editable(self._shown(row)))
            content = _checked(_merged(row, put) if patch else put)
            await commit(self._consensus, transactions.update(row.id, name, _content(row), content))
            return row, content

        row, content = await until_unchanged(attempt)
        users = self._users(name)
        try:
            for network in users:
                await self._shares.apply_everywhere(network)
        except ApiError:
            await commit_if_current(self._consensus, transactions.update(row.id, name, content, _content(row)))
            raise
        self._tell("updated", name, caller)

    async def rename(self, project: str, name: str, new_name: str, caller: Caller | None = None) -> str:
        """Rename one that no network names; return the new URL. Raises NotFoundError, BadRequestError, MemberError."""
        row = self._row(project, name)
        _check_name(new_name)
        in_use = BadRequestError("Cannot rename an ACL that is in use")
        refusals: dict[str, ApiError] = {"in_use": in_use, "gone": NotFoundError("Network ACL not found")}
        try:
            await commit(self._consensus, transactions.rename(row.id, name, new_name), refusals=refusals)
        except DuplicateError:
            raise BadRequestError(_TAKEN) from None
        return self._tell("renamed", new_name, caller, old_name=name)

    async def delete(self, project: str, name: str, caller: Caller | None = None) -> None:
        """Remove one that no network names. Raises NotFoundError, BadRequestError."""
        row = self._row(project, name)
        in_use = BadRequestError("Cannot delete an ACL that is in use")
        refusals: dict[str, ApiError] = {"in_use": in_use, "gone": NotFoundError("Network ACL not found")}
        await commit(self._consensus, transactions.delete(row.id, name), refusals=refusals)
        self._tell("deleted", name, caller)

    def _tell(self, what: str, name: str, caller: Caller | None, **context: str) -> str:
        source = url_of("network-acls", name)
        self._lifecycle(
            f"network-acl-{what}", source, project=DEFAULT_PROJECT, caller=caller, name=name, context=context or None
        )
        return source


def _check_name(name: str) -> None:
    try:
        rules.check_name(name)
    except ValueError as wrong:
        raise MemberError(str(wrong)) from None  # 500, as in Incus


def _checked(put: NetworkAclPut) -> Content:
    acl, config = rules.Acl(put.ingress or [], put.egress or []), without_empty(put.config)
    try:
        rules.check(acl, config)
    except ValueError as wrong:
        raise BadRequestError(str(wrong)) from None
    return Content(put.description or "", acl, config)


def _merged(row: AclRow, patch: NetworkAclPut) -> NetworkAclPut:
    return NetworkAclPut(
        description=row.description if patch.description is None else patch.description,
        ingress=list(row.rules.ingress) if patch.ingress is None else patch.ingress,
        egress=list(row.rules.egress) if patch.egress is None else patch.egress,
        config=merged(row.config, (patch.config or {}).items()),
    )


def _content(row: AclRow) -> Content:
    return Content(row.description, row.rules, row.config)


def editable(acl: NetworkAcl) -> object:
    """Return what the ETag of a list covers."""
    return [acl.name, acl.description, acl.ingress, acl.egress, acl.config]
