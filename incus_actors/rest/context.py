"""What handlers get: the Gateway of this daemon and the Caller of this request.

Owns the two lookups `gateway(request)` and `caller(request)`. Built by daemon.py; must never hold state itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Literal

from aiohttp import web
from msgspec import Struct, field

from incus_actors import lazy
from incus_actors.gateway.access import Access, ProjectNames, caller_of
from incus_actors.gateway.trust_refresh import TrustRefresh
from incus_actors.model.caller import Caller

with lazy.imports():
    from incus_actors.drivers.images.web import Web
    from incus_actors.gateway.migrations import Migrations

if TYPE_CHECKING:
    from incus_actors.consensus.api import Consensus
    from incus_actors.gateway.events.hub import EventHub
    from incus_actors.gateway.forwarding import Forwarder
    from incus_actors.gateway.hooks import Hooks
    from incus_actors.gateway.operations import Operations
    from incus_actors.gateway.routing import Routing
    from incus_actors.identity import Identity
    from incus_actors.rest.discovery_agent import DiscoveryAgent
    from incus_actors.services.registry import Services
    from incus_actors.settings import Settings
    from incus_actors.state.database import Database

#: "leaving": told to shut down, and its instances go to others, who fetch them; all is served until "stopping".
DaemonPhase = Literal["starting", "ready", "leaving", "stopping"]


class Gateway(Struct):
    """Everything a handler may use. One per daemon.

    `shutdown(force)` stops the daemon's instances and actors cleanly and returns when that is done; `exit()` then ends
    the process, after the answer is sent (docs/rest-api.md 17). `actor_tree()` gives rows for `GET /internal/actors`,
    `role_journal()` the last changes of role for `GET /internal/raft`, `lane_counters()` what each lane has counted.
    """

    settings: Settings
    identity: Identity
    access: Access
    operations: Operations
    events: EventHub
    forwarder: Forwarder
    routing: Routing
    consensus: Consensus
    database: Database
    services: Services
    shutdown: Callable[[bool], Awaitable[None]]
    exit: Callable[[], None]
    actor_tree: Callable[[], list[Any]] = list
    role_journal: Callable[[], list[dict[str, Any]]] = list
    lane_counters: Callable[[], dict[str, dict[str, int]]] = dict
    phase: DaemonPhase = "starting"
    trust: TrustRefresh = field(default_factory=TrustRefresh)
    project_names: ProjectNames = field(default_factory=ProjectNames)
    web: Web = field(default_factory=lambda: lazy.built(Web))  #: the way to other servers
    hooks: Hooks | None = None  #: scripts that are asked before something happens
    discovery: DiscoveryAgent | None = None  #: while this server waits to be joined (rest/discovery_agent.py)

    @property
    def migrations(self) -> Migrations:
        """Operations that talk with other servers."""
        return Migrations(self.operations, self.web)


GATEWAY: web.AppKey[Gateway] = web.AppKey("gateway", Gateway)


def gateway(request: web.Request) -> Gateway:
    """Return the daemon's Gateway."""
    return request.app[GATEWAY]


def caller(request: web.Request) -> Caller:
    """Return who asks; always set, `caller.trusted` is False for strangers. Of his projects those that he still has."""
    found = caller_of(request)
    return gateway(request).access.narrowed(found) if found.limited else found
