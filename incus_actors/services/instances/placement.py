"""Where a new instance goes: the named member, or the emptiest of those that may have it (docs/rest-api.md 8).

Owns targets, groups, what a project allows, and asking the leader who comes next; called by create.py
before anything is made. Without an answer of the leader the rows that this member knows decide.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final

import msgspec

from incus_actors import lazy
from incus_actors.actors.cluster.leader import PLACEMENT, leader_ref
from incus_actors.actors.cluster.leader_messages import PlaceInstance
from incus_actors.actors.host import Host
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.members import MemberState
from incus_actors.domain.placement import Candidate, candidates
from incus_actors.domain.project_rules import allowed_groups, check_target
from incus_actors.errors import (
    BadRequestError,
    ForbiddenError,
    MemberError,
    NotFoundError,
    NotImplementedHereError,
    UnavailableError,
)
from incus_actors.model import architectures
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstancesPost
from incus_actors.services.instances.instances import Members
from incus_actors.services.projects import guard as project_guard
from incus_actors.state.queries import cluster
from incus_actors.state.queries.instances import InstanceRecord

with lazy.imports():
    from incus_actors.services.instances.scriptlet import PlacementRequest, PlacementScriptlet

log = logging.getLogger(__name__)

ASK_S: Final = 1.0
#: Gets what is to be placed and the names of members, best first; returns one of them, or None.
AskWhere = Callable[[dict[str, Any], list[str]], Awaitable[str | None]]


async def _nobody(_question: dict[str, Any], _candidates: list[str]) -> str | None:
    return None


class InstancePlacer:
    """Chooses members; makes nothing."""

    def __init__(self, host: Host, system: ActorSystem, members: Members, *, clustered: Callable[[], bool]) -> None:
        self._host = host
        self._system = system
        self._members = members
        self._clustered = clustered
        self.scriptlet: PlacementScriptlet | None = None  #: where there is a cluster to choose from
        self.ask: AskWhere = _nobody  #: scripts that have a say; set by the composition root

    async def place(
        self,
        target: str,
        name: str,
        *,
        architecture: str | None = None,
        project: str = "default",
        instance_type: str = "container",
        post: InstancesPost | None = None,
        caller: Caller | None = None,
    ) -> list[int]:
        """Return the ids of the members for the new instance `name`, best first. `target`: a member, "@group" or ""; `post`:
        what is asked for, which the administrators' scriptlet may judge.

        Raises NotFoundError, BadRequestError, ForbiddenError (evacuated), NotImplementedHereError when no member runs this
        type of instances, MemberError when none will do.
        """
        if not self._clustered():
            if target:
                raise BadRequestError("Target only allowed when clustered")
            check_runs(architecture, architectures.supported())
            return [self._host.member_id()]
        members = self._members.candidates()
        config = project_guard.config_of(self._host.database(), project)
        if target and not target.startswith("@"):
            return [_named(members, target, architecture, config, admin=caller is not None and caller.unlimited)]
        group = target.removeprefix("@") or None
        if group is not None and not self._group_exists(group):
            raise BadRequestError(f'Cluster group "{group}" doesn\'t exist')
        check_target(config, target, ())
        allowed = allowed_groups(config)
        if allowed is not None:
            members = [member for member in members if member.groups & allowed]
        fit = self._fit(members, architecture, group, instance_type)
        if post is not None and self.scriptlet is not None:
            request = PlacementRequest(**{**msgspec.structs.asdict(post), "name": name, "project": project})
            chosen = await self.scriptlet.choose(request, fit)
            if chosen is not None:
                return [chosen]
        if len(fit) < 2:
            return fit
        order = await self._spread(PlaceInstance(project, name, tuple(fit)))
        names = {member.member_id: member.name for member in members}
        wanted = await self.ask({"name": name, "project": project}, [names[one] for one in order])
        return sorted(order, key=lambda one: names[one] != wanted)  # the others as before, should that one be away

    def _fit(
        self, members: Sequence[Candidate], architecture: str | None, group: str | None, instance_type: str
    ) -> list[int]:
        """Return the ids of those that can have such an instance. Raises NotImplementedHereError, MemberError if none can."""
        fit = [
            member.member_id
            for member in candidates(members, architecture=architecture, group=group, instance_type=instance_type)
        ]
        if not fit and not any(instance_type in member.instance_types for member in members):
            reason = self._host.driver.refusal(instance_type)
            raise NotImplementedHereError(
                f'Instance type "{instance_type}" is not supported by any cluster member'
                + (f" (on this one: {reason})" if reason else "")
            )
        if not fit:
            raise MemberError("Couldn't find a cluster member for the instance")
        return fit

    async def evacuation_target(self, record: InstanceRecord, members: Sequence[int]) -> int | None:
        """Return who of `members` gets an instance whose member is evacuated, None if nobody has an opinion. Raises MemberError."""
        chosen = None if self.scriptlet is None else await self.scriptlet.evacuation_target(record, members)
        if chosen is not None or len(members) < 2:
            return chosen
        names = {member.member_id: member.name for member in self._members.candidates()}
        ids = {names[one]: one for one in members if one in names}
        return ids.get(await self.ask({"name": record.name, "project": record.project}, list(ids)) or "")

    def types_differ(self) -> bool:
        """Return whether some member runs a type of instances that another one doesn't."""
        return self._clustered() and len({one.instance_types for one in self._members.candidates()}) > 1

    def may_have(self, project: str, instance_type: str = "") -> bool:
        """Return whether this member may be given an instance of a project, and of this type if one is given, without being named."""
        if not self._clustered():
            return True
        allowed = allowed_groups(project_guard.config_of(self._host.database(), project))
        own = self._host.member_id()
        return any(
            one.member_id == own
            and one.state == MemberState.CREATED
            and (not instance_type or instance_type in one.instance_types)
            and (allowed is None or bool(one.groups & allowed))
            for one in self._members.candidates()
        )

    def _group_exists(self, group: str) -> bool:
        return cluster.group_exists(self._host.database(), group)

    async def _spread(self, wish: PlaceInstance) -> list[int]:
        """Let the leader, who knows what else is being placed, say the order."""
        try:
            answer = await leader_ref(self._system, self._host.consensus(), child=PLACEMENT).ask(wish, deadline_s=ASK_S)
        except UnavailableError as error:
            log.info("placing %s without the leader: %s", wish.name, error)
            return list(wish.members)
        return list(answer.members)


def check_runs(architecture: str | None, runs: Collection[str]) -> None:
    """Raise BadRequestError for an architecture that is none of those that a member `runs`."""
    if architecture is not None and architecture not in runs:
        raise BadRequestError("Failed creating instance record: Requested architecture isn't supported by this host")


def _named(
    members: list[Candidate], target: str, architecture: str | None, config: Mapping[str, str], *, admin: bool
) -> int:
    named = next((member for member in members if member.name == target), None)
    if named is None:
        raise NotFoundError(f'Cluster member "{target}" not found')
    check_target(config, target, named.groups, admin=admin)
    if MemberState(named.state).maintained:
        raise ForbiddenError("Cluster member is evacuated")
    check_runs(architecture, named.architectures)
    return named.member_id
