"""Storage volumes between members, over HTTPS with the member certificates (docs/design.md D9).

Owns the private requests `GET /internal/storage-volumes/<id>/stream`, whose frames tell a whole stream from a broken one
(drivers/storage/volume_frames.py), `…/rsync`, a websocket, and `/internal/sockets/<name>`, one to the QEMU of a machine that moves. Used by the services of copies.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING
from urllib.parse import urlencode

import aiohttp

from incus_actors import lazy
from incus_actors.drivers.rsync import Wire
from incus_actors.errors import MemberError, MemberUnreachableError
from incus_actors.gateway.forwarding import NOT_READY
from incus_actors.gateway.wires import WebSocketWire
from incus_actors.memory import streaming
from incus_actors.services.storage.streams import SUMS, StreamRequest

with lazy.imports():
    from incus_actors.websocket_turns import read_in_turns

if TYPE_CHECKING:
    from incus_actors.gateway.forwarding import Forwarder

STREAM_PATH = "/internal/storage-volumes/{id}/stream"
WIRE_PATH = "/internal/storage-volumes/{id}/rsync"
SOCKET_PATH = "/internal/sockets/{name}"
SILENCE_S = 60.0  #: a member that sends nothing for this long is given up
_CHUNK_BYTES = 256 << 10


class MemberVolumes:
    """A VolumeFetcher."""

    def __init__(self, forwarder: Forwarder) -> None:
        self._forwarder = forwarder

    @asynccontextmanager
    async def __call__(self, member_id: int, request: StreamRequest) -> AsyncIterator[AsyncIterator[bytes]]:
        """See VolumeFetcher. Raises MemberError."""
        query = urlencode(
            {
                "forms": ",".join(request.forms),
                "volume-only": "1" if request.volume_only else "",
                "snapshot": request.snapshot,
                "departure": request.departure,
            }
        )
        url = self._forwarder.url(member_id, f"{STREAM_PATH.format(id=request.volume_id)}?{query}")
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=3, sock_read=SILENCE_S)
        try:
            async with self._forwarder.session().get(
                url, ssl=self._forwarder.tls(), timeout=timeout, read_bufsize=_CHUNK_BYTES
            ) as response:
                if response.status != 200:
                    raise MemberError(f"The source failed: {_reason(await response.read())}")
                with streaming():
                    yield _reported(response.content.iter_any(), member_id)
        except (aiohttp.ClientConnectorError, aiohttp.ServerTimeoutError, TimeoutError) as error:
            reason = self._forwarder.offline(member_id)
            raise MemberUnreachableError(f"{NOT_READY}: {reason}" if reason else NOT_READY) from error
        except aiohttp.ClientError as error:  # it has died with the question
            raise MemberError(f"Lost the connection to member {member_id}: {error}") from error

    def wire(self, member_id: int, volume_id: int, snapshot: str) -> AbstractAsyncContextManager[Wire]:
        """See VolumeFetcher. Raises MemberError."""
        query = urlencode({"snapshot": snapshot, "forms": SUMS})
        return self._wire(member_id, f"{WIRE_PATH.format(id=volume_id)}?{query}")

    def socket(self, member_id: int, name: str) -> AbstractAsyncContextManager[Wire]:
        """Open a socket that another member offers: an OpenSocket. Raises MemberError."""
        return self._wire(member_id, SOCKET_PATH.format(name=name), ping_s=SILENCE_S)

    @asynccontextmanager
    async def _wire(self, member_id: int, path: str, *, ping_s: float | None = None) -> AsyncIterator[Wire]:
        url, tls = self._forwarder.url(member_id, path), self._forwarder.tls()
        try:
            ws = await self._forwarder.session().ws_connect(url, ssl=tls, max_msg_size=0, heartbeat=ping_s)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise MemberUnreachableError(NOT_READY) from error
        read_in_turns(ws)
        async with ws:
            yield WebSocketWire(ws)

    def departure(
        self, member_id: int, departure: str, forms: Sequence[str]
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Open the volume of an instance that leaves another member: an OpenDeparture. Raises MemberError."""
        return self(member_id, StreamRequest(0, tuple(forms), departure=departure))


def _reason(answer: bytes) -> str:
    """Return the text of an error envelope; of anything else its beginning."""
    try:
        return str(json.loads(answer)["error"])
    except (ValueError, KeyError, TypeError):
        return answer[:300].decode(errors="replace")


async def _reported(chunks: AsyncIterator[bytes], member_id: int) -> AsyncIterator[bytes]:
    """Yield the same; a broken connection is an error of ours."""
    try:
        async for chunk in chunks:
            yield chunk
    except (aiohttp.ClientError, TimeoutError) as error:
        raise MemberError(f"Lost the connection to member {member_id} in the middle of a volume: {error}") from error


def read_request(volume_id: str, query: Mapping[str, str]) -> StreamRequest:
    """Return what another member asks for. Raises MemberError for nonsense."""
    if not volume_id.isascii() or not volume_id.isdigit():
        raise MemberError("Not a volume id")
    forms = tuple(form for form in query.get("forms", "").split(",") if form)
    return StreamRequest(
        int(volume_id),
        forms,
        query.get("volume-only", "") == "1",
        query.get("snapshot", ""),
        query.get("departure", ""),
    )
