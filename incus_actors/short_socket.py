"""Connections to strangers, of which little is read at once: each byte may be a message, and they are taken apart on the event loop.

Owns how much that is. Used by whoever talks with servers and machines of tenants; listeners let theirs take turns, too (pacing.py).
"""

from __future__ import annotations

import socket
from typing import Final

READ_BYTES: Final = 16 << 10  #: at once
#: Of a websocket: aiohttp keeps a message until it is whole, and a tenant may have hundreds that never are
TENANT_MESSAGE_BYTES_MAX: Final = 1 << 20


class ShortSocket(socket.socket):
    """A socket that gives less than it is asked for."""

    def most(self, wanted: int) -> int:
        """Return how many of the wanted bytes may be read now. Raises BlockingIOError if none may."""
        return min(wanted, READ_BYTES)

    def recv(self, bufsize: int, flags: int = 0, /) -> bytes:
        """See socket.socket."""
        return super().recv(self.most(bufsize), flags)

    def recv_into(self, buffer: bytearray | memoryview, nbytes: int = 0, flags: int = 0) -> int:  # type: ignore[override]
        """See socket.socket."""
        return super().recv_into(buffer, self.most(nbytes or len(buffer)), flags)
