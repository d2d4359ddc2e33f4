"""/1.0/cluster: bootstrap, join, tokens, members, groups; and the private calls of joining and leaving servers.

Owns the shapes of requests and answers of docs/rest-api.md 5. Handlers parse and call services; they must hold no rule.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from incus_actors.errors import BadRequestError, ForbiddenError
from incus_actors.model.cluster import (
    AcceptRequest,
    CertificateWanted,
    ClusterCertificatePut,
    ClusterGroupPost,
    ClusterGroupPut,
    ClusterMemberPatch,
    ClusterMemberPut,
    ClusterMemberStatePost,
    ClusterPut,
    ReplaceRequest,
    ServerName,
    WithdrawRequest,
)
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    accepted_rendered,
    check_etag,
    created,
    etag_of,
    flag,
    read_json,
    recursion,
    sync,
    url_of,
)
from incus_actors.rest.jobs import begin
from incus_actors.services.cluster.acceptance import Applicant
from incus_actors.services.cluster.certificate import FETCH_PATH, KEEP_PATH
from incus_actors.services.cluster.members import editable
from incus_actors.services.cluster.replacement import REPLACE_PATH

if TYPE_CHECKING:
    from incus_actors.services.cluster.use_cases import ClusterUseCases

_MEMBER = "/1.0/cluster/members/{name}"
_GROUP = "/1.0/cluster/groups/{name}"


def routes() -> list[RouteSpec]:
    """Return the routes of this module."""
    return [
        RouteSpec("GET", "/1.0/cluster", get_cluster, consistency="fallback"),
        RouteSpec("PUT", "/1.0/cluster", put_cluster, access="admin", own=True),
        RouteSpec("PUT", "/1.0/cluster/certificate", put_certificate, access="admin"),
        RouteSpec("GET", "/1.0/cluster/members", get_members, consistency="fallback"),
        RouteSpec("POST", "/1.0/cluster/members", post_members, access="admin"),
        RouteSpec("GET", _MEMBER, get_member, consistency="fallback"),
        RouteSpec("PUT", _MEMBER, put_member, access="admin"),
        RouteSpec("PATCH", _MEMBER, patch_member, access="admin"),
        RouteSpec("POST", _MEMBER, post_member, access="admin"),
        RouteSpec("DELETE", _MEMBER, delete_member, access="admin", forward=_remover),
        RouteSpec("GET", f"{_MEMBER}/state", get_member_state, forward=_named_member),
        RouteSpec("POST", f"{_MEMBER}/state", post_member_state, access="admin", forward=_named_member),
        RouteSpec("GET", "/1.0/cluster/groups", get_groups),
        RouteSpec("POST", "/1.0/cluster/groups", post_groups, access="admin"),
        RouteSpec("GET", _GROUP, get_group),
        RouteSpec("PUT", _GROUP, put_group, access="admin"),
        RouteSpec("PATCH", _GROUP, patch_group, access="admin"),
        RouteSpec("POST", _GROUP, post_group, access="admin"),
        RouteSpec("DELETE", _GROUP, delete_group, access="admin"),
        RouteSpec("POST", "/internal/cluster/accept", accept, access="untrusted"),
        RouteSpec("POST", REPLACE_PATH, replace, access="member"),
        RouteSpec("POST", "/internal/cluster/withdraw", withdraw, access="member"),
        RouteSpec("POST", "/internal/cluster/standing", join_status, access="untrusted", consistency="local"),
        RouteSpec("POST", KEEP_PATH, keep_certificate, access="member", consistency="local"),
        RouteSpec("POST", FETCH_PATH, fetch_certificate, access="member", consistency="local"),
        RouteSpec("POST", "/internal/cluster/reset", reset, access="member", consistency="local"),
    ]


def _cluster(request: web.Request) -> ClusterUseCases:
    return gateway(request).services.cluster


def _name(request: web.Request) -> str:
    return request.match_info["name"]


async def _named_member(request: web.Request) -> int | None:
    return _cluster(request).members.id_of(_name(request))


async def _remover(request: web.Request) -> int | None:
    return None if caller(request).forwarded else await _cluster(request).removal.other_remover(_name(request))


# -- the cluster ------------------------------------------------------------------------------------------------


async def get_cluster(request: web.Request) -> web.StreamResponse:
    """GET /1.0/cluster."""
    view = _cluster(request).bootstrap.view()
    return sync(view, etag=etag_of(view))


async def put_cluster(request: web.Request) -> web.StreamResponse:
    """PUT /1.0/cluster: bootstrap without `server_address`, join with it."""
    put = await read_json(request, ClusterPut)
    return begin(request, _cluster(request).change(put, caller(request), partial(check_etag, request)), of_server=True)


async def put_certificate(request: web.Request) -> web.StreamResponse:
    """PUT /1.0/cluster/certificate: another pair on all members."""
    put = await read_json(request, ClusterCertificatePut)
    await _cluster(request).certificate.replace(put, caller(request))
    return sync()


# -- members ----------------------------------------------------------------------------------------------------


async def get_members(request: web.Request) -> web.StreamResponse:
    """GET /1.0/cluster/members: URLs, or objects with ?recursion=1."""
    members = _cluster(request).members.members()
    if recursion(request):
        return sync(members)
    return sync([url_of("cluster", "members", member.server_name) for member in members])


async def post_members(request: web.Request) -> web.StreamResponse:
    """POST /1.0/cluster/members: a join token, as an operation of class "token"."""
    body = await read_json(request, ServerName)
    rendered = await _cluster(request).tokens.issue(body.server_name, caller(request))
    return accepted_rendered(rendered["id"], rendered)


async def get_member(request: web.Request) -> web.StreamResponse:
    """GET one member."""
    member = _cluster(request).members.get(_name(request))
    return sync(member, etag=etag_of(editable(member)))


async def put_member(request: web.Request) -> web.StreamResponse:
    """PUT: replace what can be changed."""
    members = _cluster(request).members
    put = await read_json(request, ClusterMemberPut)
    await members.put(_name(request), put, expect=partial(check_etag, request))
    return sync()


async def patch_member(request: web.Request) -> web.StreamResponse:
    """PATCH: change what is given."""
    members = _cluster(request).members
    patch = await read_json(request, ClusterMemberPatch)
    await members.patch(_name(request), patch, expect=partial(check_etag, request))
    return sync()


async def post_member(request: web.Request) -> web.StreamResponse:
    """POST: rename."""
    body = await read_json(request, ServerName)
    await _cluster(request).members.rename(_name(request), body.server_name, caller(request))
    return sync()


async def delete_member(request: web.Request) -> web.StreamResponse:
    """DELETE: take a member out; ?force=1 without asking it."""
    await _cluster(request).removal.remove(_name(request), caller(request), force=flag(request, "force"))
    return sync()


async def get_member_state(request: web.Request) -> web.StreamResponse:
    """GET state: answered by the member itself."""
    return sync(await _cluster(request).members.state())


async def post_member_state(request: web.Request) -> web.StreamResponse:
    """POST state: evacuate or restore; the operation is the member's own."""
    post = await read_json(request, ClusterMemberStatePost)
    return begin(request, gateway(request).services.evacuation.request(post, caller(request)), of_server=True)


# -- groups -----------------------------------------------------------------------------------------------------


async def get_groups(request: web.Request) -> web.StreamResponse:
    """GET groups: URLs, or objects with ?recursion=1."""
    groups = _cluster(request).groups.groups()
    if recursion(request):
        return sync(groups)
    return sync([url_of("cluster", "groups", group.name) for group in groups])


async def post_groups(request: web.Request) -> web.StreamResponse:
    """POST: create a group."""
    post = await read_json(request, ClusterGroupPost)
    return created(await _cluster(request).groups.create(post, caller(request)))


async def get_group(request: web.Request) -> web.StreamResponse:
    """GET one group."""
    group = _cluster(request).groups.get(_name(request))
    return sync(group, etag=etag_of(group))


async def put_group(request: web.Request) -> web.StreamResponse:
    """PUT: description and members."""
    groups = _cluster(request).groups
    put = await read_json(request, ClusterGroupPut)
    await groups.put(_name(request), put, caller(request), expect=partial(check_etag, request))
    return sync()


async def patch_group(request: web.Request) -> web.StreamResponse:
    """PATCH: what is given."""
    groups = _cluster(request).groups
    put = await read_json(request, ClusterGroupPut)
    await groups.patch(_name(request), put, caller(request), expect=partial(check_etag, request))
    return sync()


async def post_group(request: web.Request) -> web.StreamResponse:
    """POST: rename."""
    post = await read_json(request, ClusterGroupPost)
    return created(await _cluster(request).groups.rename(_name(request), post.name, caller(request)))


async def delete_group(request: web.Request) -> web.StreamResponse:
    """DELETE an empty group."""
    await _cluster(request).groups.delete(_name(request), caller(request))
    return sync()


# -- joining and leaving servers (private) ------------------------------------------------------------------------


def _applicant(request: web.Request) -> Applicant:
    """Who asks, by the certificate of this very connection. Raises BadRequestError without one."""
    requestor = caller(request)
    if requestor.fingerprint is None or requestor.certificate_pem is None or requestor.forwarded:
        raise BadRequestError("No client certificate provided")
    trusted = gateway(request).access.certificate(requestor.fingerprint)
    name = trusted.name if trusted is not None and trusted.kind == "server" else None
    return Applicant(requestor.fingerprint, requestor.certificate_pem, name)


async def accept(request: web.Request) -> web.StreamResponse:
    """POST /internal/cluster/accept: a server wants to become a member, by token or by its trusted certificate."""
    applicant = _applicant(request)
    answer = await _cluster(request).acceptance.accept(await read_json(request, AcceptRequest), applicant)
    return sync(answer)


async def replace(request: web.Request) -> web.StreamResponse:
    """POST /internal/cluster/replace: a member that has forgotten what it promised gets a new id."""
    applicant = _applicant(request)
    answer = await _cluster(request).replace.replace(await read_json(request, ReplaceRequest), applicant)
    return sync(answer)


async def withdraw(request: web.Request) -> web.StreamResponse:
    """POST /internal/cluster/withdraw: an accepted server could not go on."""
    applicant = _applicant(request)
    await _cluster(request).acceptance.withdraw(await read_json(request, WithdrawRequest), applicant)
    return sync()


async def join_status(request: web.Request) -> web.StreamResponse:
    """POST /internal/cluster/standing: a server whose join was not confirmed asks whether to go on waiting."""
    applicant = _applicant(request)
    asked = await read_json(request, WithdrawRequest)
    return sync(await _cluster(request).acceptance.join_status(asked.member_id, applicant))


async def keep_certificate(request: web.Request) -> web.StreamResponse:
    """POST: a member sends the pair that it is about to make the cluster's."""
    _member_only(request)
    _cluster(request).certificate.keep(await read_json(request, ClusterCertificatePut))
    return sync()


async def fetch_certificate(request: web.Request) -> web.StreamResponse:
    """POST: a member that was away asks for the cluster's pair."""
    _member_only(request)
    wanted = await read_json(request, CertificateWanted)
    return sync(_cluster(request).certificate.give(wanted.fingerprint))


def _member_only(request: web.Request) -> None:
    """Raise ForbiddenError unless a member asks on its own behalf, with its own certificate."""
    if caller(request).protocol != "member" or caller(request).forwarded:
        raise ForbiddenError


async def reset(request: web.Request) -> web.StreamResponse:
    """POST /internal/cluster/reset: this server was removed from its cluster."""
    body = await read_json(request, WithdrawRequest)
    await _cluster(request).leave.reset(body.member_id)
    return sync()
