"""The way of every request: who asks, which route, may they, is it us, is our state fresh, and what went wrong.

Owns the order of these checks and the mapping of exceptions to answers (docs/rest-api.md 2, 18). Wraps every handler; it
must never let an exception reach aiohttp, nor an untrusted caller reach consensus, disk or another member.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import hdrs, web
from msgspec import Struct

from incus_actors.clock import raw_ms
from incus_actors.consensus.resolution import no_leader
from incus_actors.errors import (
    MOVED,
    ApiError,
    BadRequestError,
    ConflictError,
    ForbiddenError,
    MemberError,
    NotFoundError,
    OutcomeUnknownError,
    UnavailableError,
    with_remedy,
)
from incus_actors.gateway.access import CALLER, caller_of
from incus_actors.gateway.channels import CLAIM, Claim
from incus_actors.gateway.silence import all_sent
from incus_actors.gateway.upgrades import STARTED
from incus_actors.model.caller import Caller
from incus_actors.model.config_values import is_true
from incus_actors.model.host_paths import told_to
from incus_actors.rest.answers import Answers
from incus_actors.rest.asking import ask_hooks
from incus_actors.rest.context import GATEWAY, Gateway
from incus_actors.rest.http import Handler, RouteSpec, error, flag, project_of, sync, take_turn
from incus_actors.rest.visitors import VISITORS
from incus_actors.security.tls import BioTLSObject
from incus_actors.services.projects.database_room import check_database_room

if TYPE_CHECKING:
    from incus_actors.consensus.api import Consensus, ConsensusStatus
    from incus_actors.gateway.routing import Routing

_log = logging.getLogger(__name__)

BARRIER_S = 0.9  #: a read that can't be made linearizable fails, or falls back, after this long
WRITE_BARRIER_S = 5.0  #: a write waits for a new leader instead
HOPELESS_S = 0.8  #: ... but only so long once too many voters are out of reach for there to be one
LOOK_AGAIN_S = 0.2
FALLBACK_AGAIN_S = 0.05  #: ... and this long while we know that nobody leads
INDEX_HEADER = "X-Incus-Actors-Applied-Index"
AGE_HEADER = "X-Incus-Actors-Age-Ms"
STALE_HEADER = "X-Incus-Actors-Stale"

_AT_ONCE = contextlib.nullcontext()

BaseHandler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


# -- who asks -------------------------------------------------------------------------------------------------------


async def identify(request: web.Request, gateway: Gateway) -> Caller:
    """Return the caller. An unknown certificate may have been trusted through another member a moment ago, so the
    trust store is brought up to date once before we call it unknown."""
    transport = request.transport
    if transport is None:
        raise ConnectionResetError("the client has gone")
    tls = transport.get_extra_info("ssl_object")
    if tls is None:
        connection: socket.socket = transport.get_extra_info("socket")
        return gateway.access.unix_caller(connection)
    if not isinstance(tls, BioTLSObject):
        raise TypeError(f"the listener's TLS object is {type(tls).__name__}: client certificates would be lost")
    if (name := transport.get_extra_info("peername")) is None:
        raise ConnectionResetError("the client has gone")
    host, port, *_ = name
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    peer = tls.peer_identity()
    found = gateway.access.tls_caller(peer, address, request.headers)
    if not found.trusted and peer is not None and await gateway.trust.refresh(gateway.consensus, gateway.access):
        found = gateway.access.tls_caller(peer, address, request.headers)
    return found


def authorize(request: web.Request, spec: RouteSpec, requestor: Caller) -> None:
    """Raise ForbiddenError unless `requestor` may use this route (see RouteSpec.access)."""
    if spec.access == "untrusted":
        return
    if not requestor.trusted:
        if spec.access == "shared":
            return
        raise ForbiddenError
    if spec.access == "metrics":
        return
    if requestor.metrics_only:
        raise ForbiddenError
    if spec.access == "root" and (requestor.protocol != "unix" or requestor.forwarded):
        raise ForbiddenError
    if spec.access in ("member", "root"):
        if requestor.protocol not in ("unix", "member"):
            raise ForbiddenError
        return
    if requestor.projects is None:
        return
    if spec.access == "admin":
        raise ForbiddenError("Certificate is restricted")
    if spec.project_scoped:
        if project_of(request) not in requestor.projects and not spec.collection:
            raise ForbiddenError(f'User does not have permissions for project "{project_of(request)}"')
    elif request.method != hdrs.METH_GET:
        raise ForbiddenError("Certificate is restricted")


def nothing_to_list(request: web.Request, spec: RouteSpec, requestor: Caller) -> bool:
    """Return whether a list is empty for `requestor`, whatever is there: the project that it asks for is closed to it."""
    if not spec.collection or requestor.projects is None or project_of(request) in requestor.projects:
        return False
    return not (spec.collection == "of projects" and flag(request, "all-projects"))


#: What lies under these paths belongs to the default project for projects without the feature.
_SHARED = (
    ("/1.0/images", "images"),
    ("/1.0/profiles", "profiles"),
    ("/1.0/storage-pools/{pool}/volumes", "storage.volumes"),
)


def authorize_shared(request: web.Request, spec: RouteSpec, requestor: Caller, routing: Routing) -> None:
    """Raise ForbiddenError if a caller limited to projects would change what its project only borrows."""
    if requestor.projects is None or not spec.project_scoped or request.method == hdrs.METH_GET:
        return
    for path, feature in _SHARED:
        if spec.path.startswith(path) and not requestor.may_use(routing.owning_project(project_of(request), feature)):
            raise ForbiddenError


# -- is our state fresh ------------------------------------------------------------------------------------------------


class LeaderElsewhereError(UnavailableError):
    """Nobody leads as far as we can see, but `member_id` follows a leader: nothing was done yet, so let it answer."""

    def __init__(self, member_id: int) -> None:
        super().__init__("no available leader found")
        self.member_id = member_id


class Freshness(Struct):
    """Read barriers of one daemon, and when the last one succeeded. `detour()` gives the member that could answer a
    request while only we are cut off from the leader, or 0."""

    consensus: Consensus
    confirmed_at: float = 0.0
    detour: Callable[[], int] = lambda: 0
    cut_off: bool = False  #: the last barrier failed, and another member could have answered

    async def barrier(self, request: web.Request, spec: RouteSpec) -> dict[str, str]:
        """Make the state linearizable for this request; return the headers that say otherwise if it isn't.

        Raises BadRequestError; UnavailableError, naming who is missing, when nobody leads within a second (a write: for longer, as long
        as somebody could); LeaderElsewhereError when another member would do.
        """
        if spec.consistency == "local":
            return {}
        if request.method == hdrs.METH_GET and (wish := request.query.get("consistency")):
            if wish != "stale":
                raise BadRequestError(f'Invalid consistency "{wish}": "stale" reads what this member has')
            # Rights may be stale, too: a tenant who has lost his would read files, and anybody write them by SFTP
            if not caller_of(request).limited and hdrs.UPGRADE not in request.headers:
                return self._stale_headers()
        fallback = spec.consistency == "fallback"
        wait_s = BARRIER_S if request.method == hdrs.METH_GET else WRITE_BARRIER_S
        if fallback and not self.consensus.status().leader and self.confirmed_at < time.monotonic() - BARRIER_S:
            wait_s = FALLBACK_AGAIN_S
        may_detour = _may_detour(request, spec)
        if may_detour and self.cut_off and self.detour():
            wait_s = FALLBACK_AGAIN_S
        try:
            await self._confirm(wait_s, may_detour=may_detour)
        except UnavailableError as reason:
            instead = self.detour() if may_detour else 0
            if instead:
                self.cut_off = True
                raise LeaderElsewhereError(instead) from reason
            if fallback:
                return self._stale_headers()
            raise no_quorum(self.consensus, request.app[GATEWAY].routing, reason) from reason
        self.confirmed_at, self.cut_off = time.monotonic(), False
        return {}

    async def _confirm(self, wait_s: float, *, may_detour: bool = False) -> None:
        """Ask once, and wait for that answer: on a busy member each may take longer than we would wait between two looks."""
        loop = asyncio.get_running_loop()
        next_look: asyncio.TimerHandle

        def look(again: Callable[..., None]) -> None:
            """It is given itself: to name itself would make a cycle, which keeps the whole answer until the collector comes."""
            nonlocal next_look
            if _in_vain(self.consensus.status()) or (may_detour and self.detour()):
                limit.reschedule(loop.time())
            else:
                next_look = loop.call_later(LOOK_AGAIN_S, again, again)

        next_look = loop.call_later(HOPELESS_S, look, look)
        try:
            async with asyncio.timeout(None) as limit:
                await self.consensus.read_barrier(timeout_s=wait_s)
        except TimeoutError:
            raise no_leader(self.consensus.status()) from None
        finally:
            next_look.cancel()

    def _stale_headers(self) -> dict[str, str]:
        status = self.consensus.status()
        age_ms = status.age_ms(raw_ms())
        return {STALE_HEADER: "true", INDEX_HEADER: str(status.applied), AGE_HEADER: str(age_ms)}


def _may_detour(request: web.Request, spec: RouteSpec) -> bool:
    requestor = caller_of(request)
    own = spec.access in ("member", "root") or (spec.own and not request.query.get("target"))
    return not (own or requestor.detoured or requestor.forwarded)


def no_quorum(consensus: Consensus, routing: Routing, reason: UnavailableError) -> UnavailableError:
    """Return the error of docs/rest-api.md 18, completed by who is missing."""
    status = consensus.status()
    if status.halted or status.disk_full:
        return reason  # nobody is missing: it says itself what keeps this member from answering
    linked = _linked(status)
    lacking = []
    for voters in out_of_reach(status):
        here, needed = voters & linked, len(voters) // 2 + 1
        reachable = ", ".join(_named(routing, member_id) for member_id in sorted(here)) or "none"
        missing = ", ".join(_named(routing, member_id) for member_id in sorted(voters - linked))
        lacking.append(f"needs {needed} of {len(voters)} voters, reachable: {reachable}; missing: {missing}")
    if lacking and status.refused_by and not linked - {status.member_id}:
        others = ", ".join(_named(routing, member_id) for member_id in status.refused_by)
        return UnavailableError(
            "Failed to begin transaction: no available leader found: this server is no member of its cluster any more: "
            f'refused by {others}. If they still list it, run "incus-actorsd cluster rejoin" with this daemon stopped; '
            "if it was removed, move its state directory aside, start it, and let it join with a new token",
        )
    detail = "; ".join(dict.fromkeys(lacking)) or str(reason)
    return UnavailableError(
        f"Failed to begin transaction: no available leader found: {detail}",
        remedy="start the missing members, or add ?consistency=stale to read what is here",
    )


def _in_vain(status: ConsensusStatus) -> bool:
    """Whether waiting for a leader helps nothing: this member itself can't go on, or no quorum is in reach."""
    return bool(status.halted or status.disk_full or out_of_reach(status))


def _linked(status: ConsensusStatus) -> set[int]:
    return {peer.id for peer in status.peers if peer.link} | {status.member_id}


def out_of_reach(status: ConsensusStatus) -> list[frozenset[int]]:
    """Return the sets of voters (two while joint) of which this member can't reach a majority."""
    linked = _linked(status)
    return [voters for voters in status.configuration.voter_sets() if 2 * len(voters & linked) <= len(voters)]


def _named(routing: Routing, member_id: int) -> str:
    return f"{routing.name_of(member_id) or f'member {member_id}'} ({routing.address_of(member_id) or 'no address'})"


# -- the order of things ------------------------------------------------------------------------------------------------


def _for_everybody(gateway: Gateway) -> bool:
    """Whether strangers may see the metrics (`core.metrics_authentication`)."""
    return not is_true(gateway.services.config.value("core.metrics_authentication") or "true")


def endpoint(spec: RouteSpec, freshness: Freshness, answers: Answers) -> Handler:
    """Return the aiohttp handler of one route."""

    async def handle(request: web.Request) -> web.StreamResponse:
        gateway = request.app[GATEWAY]
        if gateway.phase not in ("ready", "leaving") and not spec.during_shutdown:
            raise UnavailableError("Shutting down" if gateway.phase == "stopping" else "Daemon is starting up")
        requestor = caller_of(request)
        if not (spec.access == "metrics" and _for_everybody(gateway)):
            authorize(request, spec, requestor)
        if nothing_to_list(request, spec, requestor):
            return sync([])
        try:
            headers = await freshness.barrier(request, spec) if requestor.trusted else {}
        except LeaderElsewhereError as better:
            await ask_hooks(request, gateway, requestor)
            return await gateway.forwarder.detour(request, better.member_id, upgrades=spec.upgrades(request))
        authorize_shared(request, spec, requestor, gateway.routing)
        claim: Claim | None = request.get(CLAIM)
        if claim is not None and (earlier := await claim()) is not None:
            return earlier
        await ask_hooks(request, gateway, requestor)  # behind the claim: what was done is not refused when asked again
        member_id = await _elsewhere(request, spec, gateway, requestor)
        if member_id is not None:
            return await gateway.forwarder.forward(request, member_id, upgrades=spec.upgrades(request))
        if request.method not in (hdrs.METH_GET, hdrs.METH_DELETE):  # what takes something away is always welcome
            gateway.operations.check_room(requestor)
            if spec.project_scoped and spec.grows:
                check_database_room(gateway.database, project_of(request), changes=request.method != hdrs.METH_POST)
        async with answers.turn(request, spec, requestor) if requestor.limited else _AT_ONCE:
            await take_turn(request)
            response = await _answer(request, spec, gateway, requestor)
        if headers and not response.prepared:
            response.headers.update(headers)
        if requestor.limited:
            await answers.deliver(request, response, requestor.fingerprint or "")
        return response

    async def handle_in_project(request: web.Request) -> web.StreamResponse:
        if not caller_of(request).limited:
            return await handle(request)
        async with request.app[GATEWAY].project_names.while_same(project_of(request)):
            return await handle(request)

    return handle_in_project if spec.project_scoped else handle


async def _answer(request: web.Request, spec: RouteSpec, gateway: Gateway, requestor: Caller) -> web.StreamResponse:
    """Return what the route answers. What fails because its instance has just gone, or moved, is no failure of the server's; nor is
    what has moved with it missing."""
    try:
        return await spec.handler(request)
    except (MemberError, NotFoundError) as failure:
        is_known = spec.forward == "instance" and not isinstance(failure, OutcomeUnknownError)
        if is_known and await _elsewhere(request, spec, gateway, requestor) is not None:
            raise ConflictError(MOVED) from failure
        raise


async def _elsewhere(request: web.Request, spec: RouteSpec, gateway: Gateway, requestor: Caller) -> int | None:
    """Return the member that must answer instead of us. Raises NotFoundError for an unknown one."""
    if spec.forward == "none" or not requestor.trusted:
        return None
    member_id: int | None
    if spec.forward == "target":
        name = request.query.get("target", "")
        member_id = gateway.routing.member_named(name) if name else None
    elif spec.forward == "instance":
        member_id = gateway.routing.instance_location(project_of(request), request.match_info["name"])
    else:
        member_id = await spec.forward(request)
    return None if member_id is None or gateway.routing.is_here(member_id) else member_id


@web.middleware
async def envelope(request: web.Request, handler: Handler) -> web.StreamResponse:
    """The outermost layer: identify the caller, turn every exception into an answer."""
    visitors = request.app[VISITORS]
    try:
        with visitors.asking(request.transport):
            requestor = request[CALLER] = await identify(request, request.app[GATEWAY])
            visit = visitors.of(request.transport)
            if visit is not None:
                visit.caller = requestor
                tenant = "" if requestor.forwarded or not requestor.limited else requestor.fingerprint or ""
                visitors.recognise(visit, trusted=requestor.trusted or requestor.forwarded, tenant=tenant)
            answer = await handler(request)
            if visit is not None and visit.trusted and not request.keep_alive:  # aiohttp closes it next
                await all_sent(request.transport)
            return answer
    except Exception as failure:
        if isinstance(failure, ConnectionResetError):
            raise  # the client left in the middle: nobody is there to read an answer
        if isinstance(failure, ConnectionError) and request.transport is None:  # or has read nothing for too long
            raise ConnectionResetError("the client is gone") from failure
        if STARTED in request:
            unforeseen = None if isinstance(failure, ApiError) else failure
            _log.warning("%s %s broke off: %s", request.method, request.path, failure, exc_info=unforeseen)
            if request.transport is not None:
                request.transport.abort()  # anything more would look like a part of the answer
            raise ConnectionResetError("the answer broke off") from failure
        return answer_to(request, failure, request.app[GATEWAY].operations.directory)


def text_only(application: BaseHandler) -> BaseHandler:
    """Return what refuses headers that are no UTF-8 before an application sees them. No middleware could: aiohttp answers `Expect` first."""

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        try:
            for _, value in request.raw_headers:
                value.decode()
        except UnicodeDecodeError:
            refusal = error(400, "A header is not valid UTF-8")
            refusal.force_close()
            return refusal
        return await application(request)

    return handle


def answer_to(request: web.Request, failure: Exception, directory: Path | None) -> web.Response:
    """Return the error envelope for an exception; `directory` is the daemon's own."""
    text = told_to(request.get(CALLER), with_remedy(failure), directory)
    if isinstance(failure, ApiError):
        if failure.status >= 500:
            cause = {"cause": repr(failure.__cause__)} if failure.__cause__ else None
            _log.info("%s %s: %s %s", request.method, request.path, failure.status, with_remedy(failure), extra=cause)
        return error(failure.status, text)
    if isinstance(failure, web.HTTPNotFound):
        return error(404, "not found")
    if isinstance(failure, web.HTTPMethodNotAllowed):
        return error(501, "not implemented")
    if isinstance(failure, web.HTTPException):
        return error(failure.status, failure.reason)
    _log.error("%s %s failed", request.method, request.path, exc_info=failure)
    return error(500, text or type(failure).__name__)


async def note_start(request: web.Request, response: web.StreamResponse) -> None:
    """Signal handler of aiohttp's on_response_prepare."""
    request[STARTED] = True
    response.headers.popall(hdrs.SERVER, None)  # strangers needn't know what runs here
