"""Who asks, and what may they? Fingerprints against the trust store (docs/rest-api.md 1, docs/design.md D13).

Owns the cached trust store and the meaning of the X-Incus-forwarded-* headers. Called by the REST middleware
once per request; must never trust a header of anybody but a member.
"""

from __future__ import annotations

import contextlib
import hmac
import pwd
import re
import socket
import struct
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Literal, Protocol, cast

from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from incus_actors.errors import ConflictError
from incus_actors.model.caller import Caller
from incus_actors.security import script_keys
from incus_actors.state.queries.certificates import certificates
from incus_actors.tasks import interruptible

if TYPE_CHECKING:
    from incus_actors.state.reader import Reader

FORWARDED_ADDRESS = "X-Incus-forwarded-address"
FORWARDED_USERNAME = "X-Incus-forwarded-username"
FORWARDED_PROTOCOL = "X-Incus-forwarded-protocol"
DETOUR = "X-Incus-Actors-Detour"  #: id of the member that passes this on because it is cut off: we stand in for it
OTHER_PROJECT = "Its project is gone, or has other features now"

CertificateKind = Literal["client", "server", "metrics"]
_MEMBER_ID = re.compile(r"[1-9][0-9]{0,17}")
_PEER_CREDENTIALS = struct.Struct("3i")


class TrustedCertificate(Struct, frozen=True):
    """One row of the trust store."""

    fingerprint: str
    name: str
    kind: CertificateKind
    restricted: bool = False
    projects: frozenset[str] = frozenset()
    script_key: str = ""  #: hex, of a script that comes without TLS
    not_after: float = float("inf")  #: Unix time; read for keys of scripts, a TLS connection tells it itself


class PeerCertificate(Protocol):
    """What security/tls.py knows of a connection's peer."""

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the DER form, 64 hex digits."""

    @property
    def pem(self) -> str:
        """The certificate."""

    @property
    def not_after(self) -> float:
        """Unix time."""


def read_trusted_certificates(database: Reader) -> list[TrustedCertificate]:
    """Return the whole trust store as of the applied state."""
    found = []
    for row in certificates(database):
        key = script_keys.key_in(row.certificate)
        found.append(
            TrustedCertificate(
                row.fingerprint,
                row.name,
                cast("CertificateKind", row.type),
                row.restricted,
                frozenset(row.projects),
                "" if key is None else key.hex(),
                float("inf") if key is None else script_keys.expires_at(row.certificate),
            )
        )
    return found


class Access:
    """The trust store in memory. `load` is called by `refresh()`: at start and on topics "certificates", "projects"."""

    def __init__(
        self, load: Callable[[], Iterable[TrustedCertificate]], *, clock: Callable[[], float] = time.time
    ) -> None:
        self._load = load
        self._clock = clock
        self._certificates: dict[str, TrustedCertificate] = {}
        self._scripts: dict[str, TrustedCertificate] = {}
        self._user_names: dict[int, str] = {}

    def refresh(self) -> None:
        """Read the trust store again; takes effect for the next request of every connection."""
        found = list(self._load())
        self._certificates = {c.fingerprint: c for c in found}
        # Public keys are no secrets: who brings a certificate with another one's key must not take its place.
        self._scripts = {c.script_key: c for c in reversed(found) if c.script_key and c.kind != "server"}

    def certificate(self, fingerprint: str) -> TrustedCertificate | None:
        """Return the trusted certificate with exactly this fingerprint."""
        found = self._certificates.get(fingerprint)
        return found if found is not None and hmac.compare_digest(found.fingerprint, fingerprint) else None

    def unix_caller(self, connection: socket.socket) -> Caller:
        """Return the caller at the other end of a unix socket: who may open it is trusted with everything."""
        raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
        _pid, uid, _gid = _PEER_CREDENTIALS.unpack(raw)
        return self.local_caller(uid)

    def local_caller(self, uid: int) -> Caller:
        """Return the caller for a user of this host who could open one of our sockets."""
        return Caller("unix", self._user_name(uid), "@", trusted=True)

    def script_caller(self, key_hex: str, address: str) -> Caller:
        """Return the caller of a script that has proven to have this key: the same as with its certificate over TLS."""
        found = self._scripts.get(key_hex)
        if found is None or found.not_after < self._clock():
            return Caller("untrusted", "", address)
        return self._client_caller(found, address, found.fingerprint, None)

    def tls_caller(self, peer: PeerCertificate | None, address: str, headers: Mapping[str, str]) -> Caller:
        """Return the caller of a TLS connection, `peer` being the certificate it has proven to own."""
        if peer is None:
            return Caller("untrusted", "", address)
        found = self.certificate(peer.fingerprint)
        stranger = Caller("untrusted", "", address, peer.fingerprint, peer.pem)
        if found is None:
            return stranger
        if found.kind == "server":  # members outlive the dates of their certificates (lxc/incus#2498)
            caller = self._member_caller(found, peer, address, headers)
            asked = headers.get(DETOUR, "")
            return replace(caller, forwarded=False, detoured=int(asked)) if _MEMBER_ID.fullmatch(asked) else caller
        if peer.not_after < self._clock():
            return stranger
        return self._client_caller(found, address, peer.fingerprint, peer.pem)

    def narrowed(self, caller: Caller) -> Caller:
        """Return somebody without the projects that he has lost since he came: he may have held back a body that names one."""
        found = self.certificate(caller.username) if caller.limited else None
        return caller.among(found.projects) if found is not None and found.restricted else caller

    def has_lost(self, caller: Caller) -> bool:
        """Return whether the rights that somebody came with over TLS are more than he has now."""
        if caller.protocol != "tls":
            return False
        found = self.certificate(caller.username)
        return found is None or self._client_caller(found, caller.address, caller.username, None).has_lost(caller)

    def _client_caller(
        self, found: TrustedCertificate, address: str, fingerprint: str, pem: str | None, *, forwarded: bool = False
    ) -> Caller:
        return Caller(
            "tls",
            found.fingerprint,
            address,
            fingerprint,
            pem,
            projects=found.projects if found.restricted else None,
            trusted=True,
            metrics_only=found.kind == "metrics",
            forwarded=forwarded,
        )

    def _member_caller(
        self, member: TrustedCertificate, peer: PeerCertificate, address: str, headers: Mapping[str, str]
    ) -> Caller:
        protocol = headers.get(FORWARDED_PROTOCOL, "")
        username = headers.get(FORWARDED_USERNAME, "")
        original = headers.get(FORWARDED_ADDRESS, address)
        if protocol == "unix":
            return Caller("unix", username, original, peer.fingerprint, trusted=True, forwarded=True)
        if protocol == "tls":
            found = self.certificate(username)
            if found is None or found.kind == "server":  # revoked meanwhile, or a member that pretends
                return Caller("untrusted", username, original, peer.fingerprint, peer.pem, forwarded=True)
            return self._client_caller(found, original, username, None, forwarded=True)
        if protocol:
            return Caller("untrusted", username, original, peer.fingerprint, peer.pem, forwarded=True)
        return Caller("member", member.name, address, peer.fingerprint, peer.pem, trusted=True)

    def _user_name(self, uid: int) -> str:
        if uid not in self._user_names:
            try:
                self._user_names[uid] = pwd.getpwuid(uid).pw_name
            except KeyError:
                self._user_names[uid] = str(uid)
        return self._user_names[uid]


class ProjectNames:
    """The requests of tenants that are under way: they end when the name of their project means another one. An upload or an export can be kept
    waiting for days, while an administrator deletes the project and gives its name to somebody else."""

    def __init__(self) -> None:
        self._meanings: Mapping[str, object] = {}
        self._requests: dict[Callable[[], None], str] = {}

    @contextlib.asynccontextmanager
    async def while_same(self, project: str) -> AsyncIterator[None]:
        """Do something in a project in this block. Raises ConflictError when its name means another one."""
        async with interruptible(ConflictError(OTHER_PROJECT)) as interrupt:
            self._requests[interrupt] = project
            try:
                yield
            finally:
                del self._requests[interrupt]

    def look(self, meanings: Mapping[str, object]) -> set[str]:
        """End the requests in projects whose names don't mean what they did (`meanings` in state/queries/projects.py); return these names."""
        others = {name for name, meant in self._meanings.items() if meanings.get(name) != meant}
        self._meanings = meanings
        for interrupt, project in self._requests.items():
            if project in others:
                interrupt()
        return others


CALLER = web.RequestKey("caller", Caller)


def caller_of(request: web.Request) -> Caller:
    """Return who sent `request`; the middleware has set it before any handler runs."""
    return request[CALLER]


def forwarding_headers(caller: Caller) -> dict[str, str]:
    """Return the headers that tell another member for whom we ask."""
    if caller.protocol == "member":
        return {}
    return {
        FORWARDED_ADDRESS: caller.address,
        FORWARDED_USERNAME: caller.username,
        FORWARDED_PROTOCOL: caller.protocol,
    }
