"""Websockets of strangers are read in turns with everything else, also where aiohttp reads them by itself: pings, and all that comes
while it closes. What has come already it would take apart without a pause, and a message may have two bytes.

Owns how many are taken at once, and how many may say nothing. Used by every websocket that a tenant, his server or his machine can write to.
"""

from __future__ import annotations

import time
from typing import Any, Final

from aiohttp import ClientWebSocketResponse, WSMessage, WSMsgType, web

from incus_actors.tasks import let_others

SHORT_BYTES: Final = 1 << 10
SHORT_AT_ONCE: Final = 16
EMPTY_MAX: Final = (
    1024  #: pings, pongs and messages without a byte, besides EMPTY_PER_S for as long as it has been open
)
EMPTY_PER_S: Final = 10


class InTurns:
    """Stands in for aiohttp's queue of the messages that have come."""

    def __init__(self, messages: Any, singly: bool) -> None:
        self._messages = messages
        self._singly = singly
        self._since_s = time.monotonic()
        self._short = 0  #: since others had their turn
        self._empty = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._messages, name)

    async def read(self) -> WSMessage:
        """Return the next one. Raises what aiohttp's does, and ConnectionError, at which aiohttp closes, if too many have said nothing."""
        if self._empty > EMPTY_MAX + EMPTY_PER_S * (time.monotonic() - self._since_s):
            raise ConnectionAbortedError("the other side sends nothing but empty messages")
        if self._singly or self._short == SHORT_AT_ONCE:
            self._short = 0
            await let_others()  # before anything is taken: who gives up here has lost nothing
        message: WSMessage = await self._messages.read()
        self._short += message.type is not WSMsgType.BINARY or len(message.data) < SHORT_BYTES
        self._empty += message.type in (WSMsgType.PING, WSMsgType.PONG) or message.data == b""
        return message


def read_in_turns(ws: ClientWebSocketResponse | web.WebSocketResponse, *, singly: bool = False) -> None:
    """Have an open websocket read so from now on; `singly`: one message in a turn, however long it is."""
    in_turns: Any = InTurns(ws._reader, singly)  # noqa: SLF001 - aiohttp has no other way to what it reads by itself
    ws._reader = in_turns  # noqa: SLF001
