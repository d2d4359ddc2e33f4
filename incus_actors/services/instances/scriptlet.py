"""`instances.placement.scriptlet`: the administrators' own program says where an instance goes, or that it may not.

Owns what the program is told and what it may ask, under the names of Incus' documentation; asked by placement.py with the
members that could have the instance. Must never let its answer lead to a member that could not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

from incus_actors.actors.host import Host
from incus_actors.domain import instances as rules
from incus_actors.domain.placement import SCRIPTLET_KEY
from incus_actors.drivers import scriptlets
from incus_actors.drivers.limits import parse_size_bytes
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError
from incus_actors.model.cluster import ClusterMember
from incus_actors.model.config_values import number_or
from incus_actors.model.instances import Instance, InstancesPost
from incus_actors.model.resources import Project
from incus_actors.services.instances.shapes import recorded
from incus_actors.state.queries import cluster, config, projects
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.tasks import let_others

REFUSED: Final = "Failed instance placement scriptlet: "
_MAPS: Final = frozenset({"storage_pools", "entries"})  #: of what members tell: names → values, and no fields


class PlacementRequest(InstancesPost, kw_only=True):
    """What is to be placed. `reason`: new, evacuation or relocation."""

    restore: str = ""
    reason: str = "new"
    project: str = "default"


class FactsSource(Protocol):
    """What every member knows of itself (gateway/scriptlet_facts.py). Both raise ApiError."""

    async def resources(self, member_id: int) -> Mapping[str, Any]:
        """Return what `GET /1.0/resources` tells there."""

    async def state(self, member_id: int) -> Mapping[str, Any]:
        """Return what `GET /1.0/cluster/members/<n>/state` tells there."""


class Cluster(Protocol):
    """The membership service."""

    def members(self) -> list[ClusterMember]:
        """Return all members."""


class PlacementScriptlet:
    """One per daemon; the scriptlet itself is a key of the replicated configuration."""

    def __init__(self, host: Host, cluster_: Cluster, facts: FactsSource) -> None:
        self._host = host
        self._cluster = cluster_
        self._facts = facts

    async def choose(self, request: PlacementRequest, candidates: Sequence[int]) -> int | None:
        """Return one of the candidates, None if there is no scriptlet or it leaves the choice to us.

        Raises MemberError with what the scriptlet says.
        """
        source = config.global_config(self._host.database()).get(SCRIPTLET_KEY, "")
        if not source:
            return None
        chosen: list[str] = []
        by_name = {cluster.known_member(self._host.database(), member) or "": member for member in candidates}
        members = {member.server_name: member for member in self._cluster.members()}
        given = {
            "request": self._complete(request),
            "candidate_members": [members[name] for name in by_name if name in members],
        }
        try:
            await scriptlets.call(source, given, self._functions(request, list(by_name), chosen))
        except ApiError as error:
            how = "" if str(error).startswith("Failed") else "Failed to run: "
            raise MemberError(f"{REFUSED}{how}{error}") from error
        return by_name[chosen[-1]] if chosen else None

    async def evacuation_target(self, record: InstanceRecord, candidates: Sequence[int]) -> int | None:
        """Return where an instance goes whose member is evacuated. Returns and raises as `choose`."""
        request = PlacementRequest(
            name=record.name,
            architecture=record.architecture,
            config=record.config,
            devices=record.devices,
            ephemeral=record.ephemeral,
            profiles=list(record.profiles),
            stateful=record.stateful,
            description=record.description,
            type=record.type,
            project=record.project,
            reason="evacuation",
        )
        return await self.choose(request, candidates)

    def _complete(self, request: PlacementRequest) -> PlacementRequest:
        """Apply the profiles, as the instance will have them."""
        database = self._host.database()
        names = ["default"] if request.profiles is None else request.profiles
        ids = queries.profile_ids(database, request.project, set(names))
        found = queries.profile_layers(database, ids.values())
        layers = [found[ids[name]] for name in names if name in ids]
        request.profiles, request.type = names, request.type or "container"
        request.config = rules.expand_config(layers, request.config)
        request.devices = rules.expand_devices(layers, request.devices)
        return request

    def _functions(self, request: PlacementRequest, names: Sequence[str], chosen: list[str]) -> scriptlets.Functions:
        async def set_target(given: Mapping[str, Any]) -> None:
            name = given["member_name"]
            if name not in names:
                raise BadRequestError(f"Invalid member name: {name}")
            chosen.append(name)

        async def instance_resources(_given: Mapping[str, Any]) -> object:
            return _object(resources_of(request))

        return {
            "set_target": set_target,
            "get_cluster_member_resources": partial(self._of_member, "resources"),
            "get_cluster_member_state": partial(self._of_member, "state"),
            "get_instance_resources": instance_resources,
            "get_instances": self._instances,
            "get_instances_count": self._count,
            "get_cluster_members": self._members,
            "get_project": self._project,
        }

    async def _of_member(self, what: str, given: Mapping[str, Any]) -> object:
        found = cluster.member_id(self._host.database(), str(given["member_name"]))
        if found is None:
            raise NotFoundError("Cluster member not found")
        ask = self._facts.resources if what == "resources" else self._facts.state
        return _object(await ask(found))

    async def _instances(self, given: Mapping[str, Any]) -> list[Instance]:
        found: list[InstanceRecord] = []
        with self._host.database().snapshot() as snapshot:
            for portion, whole in queries.portions(snapshot, _projects(given)):
                await let_others()
                known = queries.by_ids(snapshot, portion, whole=whole)
                found += [known[instance_id] for instance_id in portion]
        return [recorded(one) for one in found if _is_there(one, given)]

    async def _count(self, given: Mapping[str, Any]) -> int:
        return sum(_is_there(one, given) for one in queries.all_of(self._host.database(), projects=_projects(given)))

    async def _members(self, given: Mapping[str, Any]) -> list[ClusterMember]:
        group = given["group"]
        return [member for member in self._cluster.members() if not group or group in member.groups]

    async def _project(self, given: Mapping[str, Any]) -> Project:
        found = projects.project(self._host.database(), str(given["name"]))
        if found is None:
            raise NotFoundError("Project not found")
        return Project(name=found.name, description=found.description, config=found.config, used_by=[])


def _projects(given: Mapping[str, Any]) -> frozenset[str] | None:
    return frozenset({str(given["project"])}) if given["project"] else None


def _is_there(record: InstanceRecord, given: Mapping[str, Any]) -> bool:
    return not given["location"] or record.location == given["location"]


def resources_of(request: PlacementRequest) -> dict[str, int]:
    """Return what an instance will need at most; 0 where nothing limits it."""
    limits, cpu = request.config, request.config.get("limits.cpu", "")
    _, root = rules.root_disk(request.devices)
    return {
        "cpu_cores": number_or(cpu) or len(_numbers(cpu)),
        "memory_size": _bytes(limits.get("limits.memory", "")),
        "root_disk_size": _bytes(root.get("size", "")),
    }


def _numbers(cpus: str) -> set[int]:
    found: set[int] = set()
    for part in filter(None, cpus.split(",")):
        first, _, last = part.strip().partition("-")
        start = number_or(first, -1)
        if start >= 0:
            found |= set(range(start, min(number_or(last or first, -1), start + 4096) + 1))
    return found


def _bytes(text: str) -> int:
    try:
        return parse_size_bytes(text) if text else 0
    except BadRequestError:
        return 0  # a share of a machine that isn't chosen yet


def _object(value: object, *, fields: bool = True) -> object:
    """Return what a member tells with its structures marked."""
    if isinstance(value, list | tuple):
        return [_object(one) for one in value]
    if not isinstance(value, Mapping):
        return value
    found = {name: _object(one, fields=name not in _MAPS) for name, one in value.items()}
    return {scriptlets.OBJECT: found} if fields else found
