"""Files from servers that users name: HTTP and HTTPS with a bound on everything, and a wall around our own network.

Owns every connection that the daemon makes to an address out of a request; used by the sources of images. Must never let a
caller who is limited to projects reach anything but public addresses: neither this host, nor other members, nor the
network that they stand in. Redirects, names that resolve to another address each time, and proxies change nothing in that.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import ssl
import zlib
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import cache, partial
from http.client import HTTPResponse
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any
from urllib.parse import SplitResult, urljoin, urlsplit
from urllib.request import getproxies_environment

import aiohttp
from msgspec import Struct, field
from msgspec.structs import replace

from incus_actors import __version__
from incus_actors.drivers.images import dialing
from incus_actors.drivers.images.dialing import CONNECT_S, SILENCE_S
from incus_actors.drivers.images.names import Names, apart
from incus_actors.drivers.images.pulled import BrokenOffError, Download, Line, Pulled
from incus_actors.drivers.images.pulled import WebError as WebError
from incus_actors.errors import ForbiddenError
from incus_actors.pacing import TENANT_MESSAGE_BYTES_MAX, Pace
from incus_actors.tasks import let_others
from incus_actors.websocket_turns import read_in_turns

REDIRECTS_MAX = 5
GOODBYE_S = 0.5  #: Incus servers don't answer the end of a websocket
CLOSING_S = 3.0  #: whatever they send instead
SMALL_S = 60.0  #: for a whole document that fits in memory
ATTEMPTS_MAX = 5  #: in a row, without a new byte
SLOWEST_BYTES_S = 1024  #: on average, after the first minute
CHUNK_BYTES = 256 << 10
MESSAGE_BYTES_MAX = 16 << 20  #: of a websocket
_NAT64 = ip_network("64:ff9b::/96")
_COMPATIBLE = ip_network("::/96")  #: an old way to write an address of IPv4, which tunnels still follow
#: ValueError: names, headers and forms that are none, as whoever has named the server can make them
_FAILURES = (aiohttp.ClientError, OSError, ValueError, zlib.error)
_REDIRECTS = frozenset((301, 302, 303, 307, 308))
INTERIM_MAX = 5  #: answers that say that another one follows


class Proxies(Struct, frozen=True):
    """`core.proxy_http`, `core.proxy_https`, `core.proxy_ignore_hosts`; empty ones are the environment's."""

    http: str = ""
    https: str = ""
    ignore_hosts: str = ""

    def choose(self, url: str) -> str | None:
        """Return the proxy for an address, None for a direct way."""
        parts, environment = urlsplit(url), getproxies_environment()
        ignored = self.ignore_hosts or environment.get("no", "")
        if any(_names(word.strip(), parts.hostname or "") for word in ignored.split(",")):
            return None
        return (self.https if parts.scheme == "https" else self.http) or environment.get(parts.scheme) or None


def _names(word: str, host: str) -> bool:
    """Whether a word of `NO_PROXY` means a host: "*", an address, a network, or a domain with all below it."""
    if not word:
        return False
    try:
        return ip_address(host) in ip_network(word, strict=False)
    except ValueError:
        domain = word.lstrip(".").lower()
        return word == "*" or host == domain or host.endswith(f".{domain}")


class Way(Struct, frozen=True):
    """How a server is reached. `confined`: for a caller who may reach public addresses only. `certificate`: PEM of the one
    that the server must show; empty: any that this machine's authorities vouch for. `project`: for which it is asked."""

    confined: bool = False
    certificate: str = ""
    project: str = ""

    @property
    def tenant(self) -> str | None:
        """Return the project whose share of the daemon is used; None for an administrator."""
        return self.project if self.confined else None


class Answer(Struct, frozen=True):
    """A small document. Header names are case-insensitive."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class _Response(aiohttp.ClientResponse):
    async def start(self, connection: Any) -> aiohttp.ClientResponse:
        """As aiohttp's, which reads "100 Continue" for as long as it comes, with all of a processor."""
        read, heads = connection.protocol.read, itertools.count()

        async def counted() -> Any:
            if next(heads) > INTERIM_MAX:
                raise aiohttp.ClientConnectionError("too many 1xx informational responses")
            return await read()

        connection.protocol.read = counted
        return await super().start(connection)


_session = partial(aiohttp.ClientSession, response_class=_Response)


class Web(Struct, frozen=True):
    """`members()`: addresses of the cluster, which are out of reach for confined callers even if they are public."""

    proxies: Callable[[], Proxies] = Proxies
    members: Callable[[], frozenset[str]] = frozenset
    headers: Mapping[str, str] = field(default_factory=lambda: {"User-Agent": f"incus_actors/{__version__}"})
    pace: Pace = field(default_factory=Pace)  #: of all servers of tenants together

    async def get(
        self,
        url: str,
        way: Way,
        *,
        limit_bytes: int,
        headers: Mapping[str, str] | None = None,
        method: str = "GET",
        said: Callable[[int], None] = lambda _more: None,
    ) -> Answer:
        """Return a whole document, `said` is told of so many bytes more. Raises WebError, ForbiddenError; also for one that is larger than
        `limit_bytes`."""
        shown = f'{method.capitalize()} "{url.partition("?")[0]}"'  # the rest may be a secret
        sent = {"Accept-Encoding": "gzip", **(headers or {})}
        try:
            async with asyncio.timeout(SMALL_S), self._open(url, way, sent, method) as response:
                body = bytearray()
                async for chunk in _unpacked(response):
                    body += chunk
                    said(len(chunk))
                    if len(body) > limit_bytes:
                        raise WebError(f"{shown}: the answer is larger than {limit_bytes >> 10} KiB")
                    await let_others()  # a packed answer may be unpacked for long without anything to wait for
                return Answer(response.status, response.headers.copy(), bytes(body))
        except _FAILURES as error:
            raise WebError(f"{shown}: {reason(error)}") from error

    def file(
        self,
        url: str,
        way: Way,
        *,
        size_bytes: int | None,
        limit_bytes: int,
        told: Callable[[int], None] = lambda _done: None,
    ) -> Pulled:
        """Return a file that a thread will fetch; after an interruption it goes on where it stopped. Fetching raises WebError,
        ForbiddenError; also when there is more, or in the end less, than `size_bytes` (None: not known) or `limit_bytes`."""
        web = self._as_now()
        download = Download(
            lambda begin, line: web.answer_from(url, way, begin, line),
            name=f'Get "{url}"',
            attempts_max=ATTEMPTS_MAX,
            slowest_bytes_s=SLOWEST_BYTES_S,
        )
        return Pulled(download, size_bytes, limit_bytes, told=told)

    def answer_from(self, url: str, way: Way, begin: int, line: Line) -> HTTPResponse:
        """Return an answer that goes on with a byte of a file. Blocks. Raises BrokenOffError if trying again may help."""
        headers = {**self.headers, **({"Range": f"bytes={begin}-"} if begin else {})}
        answer, url = self._request(url, way, line, headers)
        try:
            if answer.status not in (200, 206):
                reason = "resource not found" if answer.status == 404 else f"{answer.status} {answer.reason}"
                raise (BrokenOffError if answer.status >= 500 else WebError)(f"Unable to fetch {url}: {reason}")
            if answer.status == 200 and begin and not line.may_skip:
                raise WebError(f'Get "{url}": the server sends whole files only')
            if answer.status == 200:
                skip = begin
                while skip and (data := answer.read1(min(skip, CHUNK_BYTES))):
                    skip -= len(data)
            elif begin and not answer.headers.get("Content-Range", "").startswith(f"bytes {begin}-"):
                raise WebError(f'Get "{url}": the server sent another part than was asked for')
        except BaseException:
            answer.close()
            raise
        return answer

    def _request(self, url: str, way: Way, line: Line, headers: Mapping[str, str]) -> tuple[HTTPResponse, str]:
        """Return the answer to a GET and the address that gave it, as `_open` does, but for a thread."""

        def check(address: str) -> None:
            if way.confined and not self._is_public(address):
                raise ForbiddenError(_REFUSED)

        trail = _Trail(url)
        while True:
            proxy, tls = self.hop(trail.url, way)
            if proxy is None:
                answer = dialing.request(trail.url, line, headers, tls=tls, check_address=check)
            else:
                answer = dialing.request(trail.url, line, headers, tls=tls, proxy=proxy)
            target = answer.headers.get("Location")
            if answer.status not in _REDIRECTS or not target:
                return answer, trail.url
            answer.close()
            trail.follow(target)

    @asynccontextmanager
    async def response(
        self, url: str, way: Way, *, headers: Mapping[str, str] | None = None, data: AsyncIterator[bytes] | None = None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Open an answer that can't be continued after an interruption; with `data`, to a POST of it. Raises WebError,
        ForbiddenError."""
        sent = {"Accept-Encoding": "identity", **(headers or {})}
        try:
            async with self._open(url, way, sent, "GET" if data is None else "POST", data) as response:
                yield response
        except _FAILURES as error:
            raise WebError(f'Get "{url.partition("?")[0]}": {reason(error)}') from error

    @asynccontextmanager
    async def websocket(self, url: str, way: Way) -> AsyncIterator[aiohttp.ClientWebSocketResponse]:
        """Open a websocket to another server; nothing leads it elsewhere, and no proxy is used. Who reads it answers its pings: there may
        be no end of them. Raises WebError, ForbiddenError."""
        connect = partial(self._socket, way, None)
        connector = aiohttp.TCPConnector(socket_factory=connect, resolver=Names(way.tenant), force_close=True)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S)
        shown = url.partition("?")[0]  # the rest is a secret
        async with _session(connector=connector, timeout=timeout, headers=self.headers) as session:
            try:
                timeout_ = aiohttp.ClientWSTimeout(ws_close=GOODBYE_S)
                tls = await asyncio.to_thread(_tls, way)
                most = TENANT_MESSAGE_BYTES_MAX if way.confined else MESSAGE_BYTES_MAX
                async with asyncio.timeout(SMALL_S):
                    ws = await session.ws_connect(url, ssl=tls, max_msg_size=most, timeout=timeout_, autoping=False)
            except _FAILURES as error:
                raise WebError(f'Get "{shown}": {reason(error)}') from error
            read_in_turns(ws)
            try:
                yield ws
            finally:
                with suppress(TimeoutError):  # aiohttp's time begins anew with each message that isn't the last
                    await asyncio.wait_for(ws.close(), CLOSING_S)

    # --- connections ------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _open(
        self,
        url: str,
        way: Way,
        headers: Mapping[str, str],
        method: str,
        data: AsyncIterator[bytes] | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Open an address, following redirects ourselves. Nothing is unpacked: a few bytes may become megabytes."""
        proxy: str | None = None

        def connect(address: Any) -> socket.socket:
            return self._socket(way, proxy, address)

        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=SILENCE_S)
        connector = aiohttp.TCPConnector(socket_factory=connect, resolver=Names(way.tenant), force_close=True)
        async with _session(
            connector=connector, timeout=timeout, headers=self.headers, auto_decompress=False
        ) as session:
            trail = _Trail(url)
            while True:
                proxy, tls = await apart(partial(self._as_now().hop, trail.url, way), way.tenant)
                async with session.request(
                    method, trail.url, headers=headers, proxy=proxy, ssl=tls or True, data=data, allow_redirects=False
                ) as response:
                    target = response.headers.get("Location")
                    if response.status not in _REDIRECTS or not target:
                        yield response
                        return
                if data is not None:
                    raise WebError(f'Post "{trail.url}": it leads to another address')
                trail.follow(target)

    def _socket(self, way: Way, proxy: str | None, address: Any) -> socket.socket:
        """Make the socket for an address that is about to be connected: the last moment to say no."""
        family, kind, protocol, _name, target = address
        if way.confined and proxy is None and not self._is_public(target[0]):
            raise ForbiddenError(_REFUSED)
        return (self.pace.socket if way.confined else socket.socket)(family, kind, protocol)

    def _as_now(self) -> Web:
        """Return the same with what holds now: a thread can't ask for it."""
        proxies, members = self.proxies(), self.members()
        return replace(self, proxies=lambda: proxies, members=lambda: members)

    def hop(self, url: str, way: Way) -> tuple[str | None, ssl.SSLContext | None]:
        """Return the proxy for an address, and whom to trust there: each is looked at as the first was. Blocks. Raises WebError,
        ForbiddenError."""
        parts = _parts(url)
        proxy = self.proxies().choose(url)
        if proxy is not None and way.confined:
            self._check_found(str(parts.hostname))
        return proxy, _tls(way) if parts.scheme == "https" else None

    def _check_found(self, host: str) -> None:
        """The proxy resolves the name, not we: what we see of it must be public, too. Blocks. Raises ForbiddenError."""
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except OSError:
            return  # a name that only the proxy knows is none of this network
        if not all(self._is_public(str(target[0])) for *_, target in found):
            raise ForbiddenError(_REFUSED)

    def _is_public(self, text: str) -> bool:
        address = _meant(ip_address(text.partition("%")[0]))
        return is_public(address) and str(address) not in self.members() and not _is_local(address)


_REFUSED = "Certificate is restricted: other servers are reached at public addresses only"


async def _unpacked(response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    """Yield a document in small pieces. aiohttp loses the end of one that it still unpacks when the server hangs up. Raises zlib.error."""
    is_packed = response.headers.get("Content-Encoding", "").lower() == "gzip"
    unpacker = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
    async for chunk in response.content.iter_any():
        if not is_packed:
            yield chunk
            continue
        rest = chunk
        while not unpacker.eof and (piece := unpacker.decompress(rest, CHUNK_BYTES)):
            rest = unpacker.unconsumed_tail
            yield piece


def _parts(url: str) -> SplitResult:
    """Return the parts of an address of a web server. Raises WebError for any other."""
    try:
        parts = urlsplit(url)
        _port, _name = parts.port, (parts.hostname or "").encode("idna")
    except ValueError as error:
        raise WebError(f'Get "{url}": {error}') from None
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise WebError(f'Get "{url}": unsupported protocol scheme "{parts.scheme}"')
    return parts


def leads_to(url: str, target: str) -> str:
    """Return the address that the answer from `url` names. Raises WebError if that is none."""
    if not target.isprintable():  # what is no UTF-8 can't even be repeated in an error
        raise WebError(f"Get {target!a}: that is no address")
    try:
        return urljoin(url, target)
    except ValueError as error:
        raise WebError(f'Get "{target}": {error}') from None


class _Trail(Struct):
    """An address, and where it leads."""

    url: str
    redirects: int = 0

    def follow(self, target: str) -> None:
        """Go on to where an answer leads. Raises WebError after too many, and if TLS would end there."""
        if self.redirects == REDIRECTS_MAX:
            raise WebError(f'Get "{self.url}": stopped after {REDIRECTS_MAX} redirects')
        new = leads_to(self.url, target)
        if urlsplit(self.url).scheme == "https" and urlsplit(new).scheme != "https":
            raise WebError(f'Get "{self.url}": it leads to an address without TLS')
        self.url, self.redirects = new, self.redirects + 1


def is_public(address: IPv4Address | IPv6Address) -> bool:
    """Return whether an address is of the internet, also when it wraps another one."""
    address = _meant(address)
    old = isinstance(address, IPv6Address) and address.is_site_local  # what fc00::/7 has replaced
    return address.is_global and not address.is_multicast and not old


def _meant(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Return the address of IPv4 that is written in one of IPv6, if there is one: the same server has both names."""
    if not isinstance(address, IPv6Address):
        return address
    inner = address.ipv4_mapped or address.sixtofour or (address.teredo or (None, None))[1]
    is_at_end = address in _NAT64 or address in _COMPATIBLE
    return inner or (IPv4Address(int(address) & 0xFFFFFFFF) if is_at_end else address)


def _is_local(address: IPv4Address | IPv6Address) -> bool:
    """Return whether it is one of this host's: only those can be bound."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((str(address), 0))
        except OSError:
            return False
    return True


@cache
def _authorities() -> ssl.SSLContext:
    """Return a context that trusts whom this machine trusts. Made once: it reads hundreds of certificates."""
    return ssl.create_default_context()


def _tls(way: Way) -> ssl.SSLContext:
    """Return whom to trust there. Blocks the first time."""
    if not way.certificate:
        return _authorities()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # exactly this certificate, whatever names are in it
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        context.load_verify_locations(cadata=way.certificate)
    except (ssl.SSLError, ValueError, TypeError) as error:  # the last for text that is not ASCII
        raise WebError("Invalid certificate of the image server") from error
    return context


def reason(error: BaseException) -> str:
    """Return why there was no connection, in the words that Incus' users know."""
    match error:
        case aiohttp.ClientConnectorCertificateError():
            said = str(error.certificate_error)
            if "self-signed" in said or "unable to get local issuer" in said:
                return "tls: failed to verify certificate: x509: certificate signed by unknown authority"
            return f"tls: failed to verify certificate: {said}"
        case aiohttp.ClientConnectorDNSError():
            return f"dial tcp: lookup {error.host}: no such host"
        case aiohttp.ClientConnectorError():
            number = error.os_error.errno
            said = os.strerror(number) if number else error.os_error.strerror or str(error)
            proxy = "proxyconnect tcp: " if isinstance(error, aiohttp.ClientProxyConnectionError) else ""
            return f"{proxy}dial tcp {error.host}:{error.port}: connect: {said.lower()}"
        case TimeoutError():
            return "the server doesn't answer in time"
        case _:
            return str(error) or type(error).__name__
