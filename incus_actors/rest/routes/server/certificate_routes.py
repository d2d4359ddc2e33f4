"""/1.0/certificates: the trust store, and the door through which strangers come in with a token.

Owns the shapes of docs/rest-api.md 7; handlers parse and call TrustService, they hold no rule.
"""

from __future__ import annotations

from functools import partial

from aiohttp import hdrs, web

from incus_actors.model.resources import CertificatePut, CertificatesPost
from incus_actors.rest.context import caller, gateway
from incus_actors.rest.http import (
    RouteSpec,
    accepted_rendered,
    check_etag,
    created,
    etag_of,
    read_json,
    sync,
    url_of,
)
from incus_actors.rest.listing import listed
from incus_actors.rest.visitors import VISITORS

_PATH = "/1.0/certificates"
_ONE = "/1.0/certificates/{fingerprint}"


class _PostWithPassword(CertificatesPost, kw_only=True):
    """What strangers may send besides: the trust password. Kept apart, so that it is never stored nor shown."""

    password: str = ""


def routes() -> list[RouteSpec]:
    """Return the routes of this module. Strangers' POSTs reach the database only with a well-formed token, or while a
    trust password is set."""
    return [
        RouteSpec("GET", _PATH, get_certificates),
        RouteSpec("POST", _PATH, post_certificates, access="untrusted", consistency="local"),
        RouteSpec("GET", _ONE, get_certificate),
        RouteSpec("PUT", _ONE, change_certificate, access="admin"),
        RouteSpec("PATCH", _ONE, change_certificate, access="admin"),
        RouteSpec("DELETE", _ONE, delete_certificate, access="admin"),
    ]


async def get_certificates(request: web.Request) -> web.StreamResponse:
    """GET /1.0/certificates."""
    found = gateway(request).services.trust.list(caller(request))
    return await listed(request, found, lambda one: url_of("certificates", one.fingerprint))


async def post_certificates(request: web.Request) -> web.StreamResponse:
    """POST /1.0/certificates: an administrator adds or issues a token; a stranger redeems one."""
    body = await read_json(request, _PostWithPassword, limit_bytes=256 << 10)
    post = CertificatesPost(**{name: getattr(body, name) for name in CertificatesPost.__struct_fields__})
    found = await gateway(request).services.trust.accept(post, caller(request), body.password)
    return created(found) if isinstance(found, str) else accepted_rendered(found["id"], found)


async def get_certificate(request: web.Request) -> web.StreamResponse:
    """GET one, by fingerprint or the beginning of it."""
    found = gateway(request).services.trust.get(request.match_info["fingerprint"], caller(request))
    return sync(found, etag=etag_of(found))


async def change_certificate(request: web.Request) -> web.StreamResponse:
    """PUT or PATCH one."""
    here = gateway(request)
    fingerprint = request.match_info["fingerprint"]
    put = await read_json(request, CertificatePut, limit_bytes=256 << 10)
    request.app[VISITORS].spare(request.transport)  # not before: who loses his rights could send the rest at any time
    await here.services.trust.update(
        fingerprint, put, caller(request), patch=request.method == hdrs.METH_PATCH, expect=partial(check_etag, request)
    )
    return sync()


async def delete_certificate(request: web.Request) -> web.StreamResponse:
    """DELETE one."""
    request.app[VISITORS].spare(request.transport)
    await gateway(request).services.trust.remove(request.match_info["fingerprint"], caller(request))
    return sync()
