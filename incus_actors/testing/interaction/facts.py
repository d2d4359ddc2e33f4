"""Facts about members, as `expect` and `run … until` compare them.

Owns the names of facts and how each is found; used by expectations.py. Must never change what it looks at.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING

from incus_actors.consensus.core.core import Core
from incus_actors.consensus.core.types import MemberId, Role
from incus_actors.testing.interaction.errors import StepFailedError
from incus_actors.testing.interaction.host import JOBS, Host

if TYPE_CHECKING:
    from incus_actors.testing.interaction.world import World


def _ids(core: Core, role: Role) -> tuple[MemberId, ...]:
    return tuple(sorted(member.id for member in core.configuration.target if member.role is role))


def _old_voters(core: Core) -> object:
    return frozenset(core.configuration.voter_sets()[0]) if core.configuration.joint else None


def _state(host: Host) -> tuple[str, ...]:
    return tuple(host.world.names.get(key, key.hex()) for key in host.state.executed)


#: facts that only a running member has
CORE_FACTS: dict[str, Callable[[Core], object]] = {
    "term": lambda core: core.term,
    "vote": lambda core: core.vote or None,
    "leader": lambda core: core.leader or None,
    "heir": lambda core: core.heir or None,
    "commit": lambda core: core.commit,
    "applied": lambda core: core.applied,
    "durable": lambda core: core.durable_index,
    "last_term": lambda core: core.log.last_term,
    "first": lambda core: core.log.first,
    "log": lambda core: tuple(entry.term for entry in core.log.entries),
    "proposals": lambda core: len(core.proposals),
    "voters": lambda core: _ids(core, Role.VOTER),
    "standbys": lambda core: _ids(core, Role.STANDBY),
    "spares": lambda core: _ids(core, Role.SPARE),
    "members": lambda core: tuple(sorted(core.configuration.members())),
    "removed": lambda core: tuple(sorted(core.configuration.removed)),
    "joint": lambda core: core.configuration.joint,
    "old_voters": _old_voters,
    "config_index": lambda core: core.log.configuration_index,
    "config_committed": lambda core: core.log.configuration_index <= core.commit,
    "installing": lambda core: core.receiver.installing,
    "timeout": lambda core: core.election_timeout_ms,
    "incarnation": lambda core: core.incarnation,
    "features": lambda core: core.features,
}
#: facts that outlive the process
MACHINE_FACTS: dict[str, Callable[[Host], object]] = {
    "role": lambda host: "down" if host.core is None else host.core.role.value,
    "running": lambda host: host.core is not None,
    "state": _state,
    "feature_level": lambda host: host.state.level,
    "writes": lambda host: len(host.writes),
    "applies": lambda host: len(host.applying),
    "jobs": lambda host: tuple(JOBS[type(job)] for job in host.jobs),
    "clock": lambda host: host.now_ms,
    "amnesia": lambda host: host.disk.amnesia,
    "durable_term": lambda host: host.disk.hard.term,
    "durable_vote": lambda host: host.disk.hard.vote or None,
    "disk_last": lambda host: host.disk.last,
    "cause": lambda host: host.cause,
}
#: what a leader knows about another member: `match.2=5`
PEER_FACTS = ("match", "next", "progress", "in_flight", "caught_up", "peer_applied", "link")
_DOTTED = re.compile(r"^([a-z_]+)\.([a-z_0-9]+)$")


def known_fact(name: str) -> bool:
    """Return whether scripts may ask for this fact."""
    if name in CORE_FACTS or name in MACHINE_FACTS or name == "last":
        return True
    match = _DOTTED.match(name)
    return match is not None and (match[1] == "counter" or (match[1] in PEER_FACTS and match[2].isdigit()))


def fact_names() -> list[str]:
    """Return every name, for suggestions and for the documentation."""
    return [*MACHINE_FACTS, *CORE_FACTS, "last", *(f"{name}.ID" for name in PEER_FACTS), "counter.NAME"]


def fact(world: World, member: MemberId, name: str, value: str) -> object:
    """Return a fact about a member. `value`: what it will be compared with, for facts of two forms.

    Raises StepFailedError when the member has no such fact now.
    """
    if name in MACHINE_FACTS:
        return MACHINE_FACTS[name](world.hosts[member])
    match = _DOTTED.match(name)
    if match is not None and match[1] == "counter":
        return world.hosts[member].counters[match[2]]
    core = world.core(member)
    if name == "last":
        return f"{core.last_index}/{core.log.last_term}" if "/" in value else core.last_index
    if match is not None:
        return _peer_fact(core, match[1], int(match[2]))
    return CORE_FACTS[name](core)


def _peer_fact(core: Core, name: str, peer: MemberId) -> object:
    view = next((view for view in core.peers() if view.id == peer), None)
    if view is None:
        raise StepFailedError(f"member {core.id} has no progress of member {peer}: it is {core.role.value}")
    values: dict[str, object] = {
        "match": view.match,
        "next": view.next,
        "progress": view.state,
        "in_flight": view.in_flight,
        "caught_up": view.caught_up,
        "peer_applied": view.applied,
        "link": view.link,
    }
    return values[name]
