"""One request over HTTP or HTTPS as blocking calls, for threads that download.

Owns names, addresses, a proxy's tunnel and TLS of a connection; called by `Web` and by the copies between members, who say whom it
may reach. Must never connect to an address that was not allowed just before.
"""

from __future__ import annotations

import base64
import http.client
import io
import socket
import ssl
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

from incus_actors.drivers.images.pulled import BrokenOffError, Line, WebError

CONNECT_S: Final = 10.0
SILENCE_S: Final = 30.0  #: a server that sends nothing for this long is asked again, or given up
_HEAD_BYTES_MAX: Final = 16 << 10
_LINES_BYTES_MAX: Final = 128 << 10  #: of headers, trailers and the like, with nothing of the file between them
_STEPS: Final = 64  #: if so many reads bring less than _STEPS_BYTES of the file, the thread rests
_STEPS_BYTES: Final = 32 << 10
_REST_S: Final = 0.02


class _Reader(io.BufferedReader):
    """What an answer is read through. A thread that takes tiny pieces apart all the time leaves the event loop hardly a turn, and http.client
    reads trailers and "100 Continue" for as long as they come."""

    line: Line
    _steps = _file_bytes = _lines_bytes = 0

    def readline(self, size: int | None = -1, /) -> bytes:
        """Raises OSError, WebError."""
        found = super().readline(size)
        self._lines_bytes += len(found)
        if self._lines_bytes > _LINES_BYTES_MAX:
            raise WebError("The server sends headers without end")
        self._step()
        return found

    def read1(self, size: int = -1, /) -> bytes:
        """Raises OSError, WebError."""
        found = super().read1(size)
        self._file_bytes += len(found)
        self._lines_bytes = 0
        self._step()
        return found

    def _step(self) -> None:
        self._steps += 1
        if self._steps == _STEPS:
            if self._file_bytes < _STEPS_BYTES:
                self.line.pause(_REST_S)
            self._steps = self._file_bytes = 0


def request(
    url: str,
    line: Line,
    headers: Mapping[str, str],
    *,
    tls: ssl.SSLContext | None,
    proxy: str | None = None,
    check_address: Callable[[str], None] = lambda _address: None,
    check_certificate: Callable[[bytes | None], None] = lambda _der: None,
) -> http.client.HTTPResponse:
    """Return the answer to a GET. Blocks. Raises BrokenOffError, WebError, and what the checks raise, before anything is sent."""
    parts = urlsplit(url)
    door = urlsplit(proxy) if proxy else parts
    sock: socket.socket | None = None
    try:
        sock = _connected(door.hostname or "", _port(door), line, check_address)
        if parts.scheme == "https":
            assert tls is not None
            if proxy:
                _tunnel(sock, f"{parts.hostname}:{_port(parts)}", door)
            secure = tls.wrap_socket(sock, server_hostname=parts.hostname, do_handshake_on_connect=False)
            sock = secure
            line.hold(secure)
            secure.do_handshake()
            check_certificate(secure.getpeercert(binary_form=True))
        sock.settimeout(SILENCE_S)
        return _asked(sock, line, url, {**_authorization("Authorization", parts), **headers}, door if proxy else None)
    except ssl.SSLError as error:
        raise WebError(f'Get "{url}": {_tls_reason(error)}') from error
    except (OSError, http.client.HTTPException) as error:
        raise BrokenOffError(f'Get "{url}": {_reason(error, door)}') from error
    finally:
        if sock is not None:
            sock.close()  # the answer, if there is one, keeps it open until it is closed itself


def _port(parts: SplitResult) -> int:
    return parts.port or (443 if parts.scheme == "https" else 80)


def _connected(host: str, port: int, line: Line, check_address: Callable[[str], None]) -> socket.socket:
    last = OSError("no address")
    for family, kind, protocol, _, target in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        check_address(str(target[0]))
        found = socket.socket(family, kind, protocol)
        try:
            found.settimeout(CONNECT_S)
            line.hold(found)
            found.connect(target)
        except OSError as error:
            found.close()
            last = error
        except BaseException:
            found.close()
            raise
        else:
            return found
    raise last


def _tunnel(sock: socket.socket, target: str, proxy: SplitResult) -> None:
    """Have a proxy connect to the server itself. Raises OSError."""
    lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
    lines += [f"{name}: {value}" for name, value in _authorization("Proxy-Authorization", proxy).items()]
    sock.sendall("\r\n".join([*lines, "", ""]).encode())
    answer = b""
    while not answer.endswith(b"\r\n\r\n"):
        byte = sock.recv(1)  # not one more: what follows is TLS
        if not byte or len(answer) > _HEAD_BYTES_MAX:
            raise OSError("the proxy ended the connection")
        answer += byte
    if answer.split()[1:2] != [b"200"]:
        raise OSError(f"the proxy says: {answer.splitlines()[0].decode(errors='replace')}")


def _authorization(name: str, parts: SplitResult) -> dict[str, str]:
    if not parts.username:
        return {}
    words = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
    return {name: f"Basic {base64.b64encode(words.encode()).decode()}"}


def _asked(
    sock: socket.socket, line: Line, url: str, headers: Mapping[str, str], proxy: SplitResult | None
) -> http.client.HTTPResponse:
    def answer(sock: socket.socket, method: str) -> http.client.HTTPResponse:
        found = http.client.HTTPResponse(sock, method=method)
        reader = _Reader(found.fp.detach())
        reader.line, found.fp = line, reader
        return found

    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.hostname or "")
    connection.response_class = answer  # type: ignore[assignment]
    connection.sock = sock
    target = f"{parts.path or '/'}{'?' if parts.query else ''}{parts.query}"
    sent = {"Host": parts.netloc.rpartition("@")[2], "Accept-Encoding": "identity", "Connection": "close", **headers}
    if proxy is not None and parts.scheme == "http":
        target = url
        sent.update(_authorization("Proxy-Authorization", proxy))
    connection.request("GET", target, headers=sent)
    return connection.getresponse()


def _tls_reason(error: ssl.SSLError) -> str:
    said = str(getattr(error, "verify_message", "") or error)
    if "self-signed" in said or "unable to get local issuer" in said:
        return "tls: failed to verify certificate: x509: certificate signed by unknown authority"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"tls: failed to verify certificate: {said}"
    return said


def _reason(error: Exception, door: SplitResult) -> str:
    match error:
        case socket.gaierror():
            return f"dial tcp: lookup {door.hostname}: no such host"
        case TimeoutError():
            return "the server doesn't answer in time"
        case ConnectionRefusedError():
            return f"dial tcp {door.hostname}:{_port(door)}: connect: connection refused"
        case OSError():
            return (error.strerror or str(error)).lower()
        case _:
            return str(error) or type(error).__name__
