"""What scripts and members say to each other: one msgpack message per ZeroMQ message.

Owns the shapes, the version and the windows. Used by both ends; must import nothing but msgspec.

A connection begins with Hello, answered by Welcome. A Call is answered by one Answer; if that says `streams`, Data follows
until one with `end`. Data goes both ways for calls that take a stream. Who sends may have so many bytes under way as the
windows say, and Credit gives them back: `id` 0 for everything that a script has received, else for one stream. A watch's Data holds
one or more lines of JSON.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

VERSION: Final = 2
SOCKET_NAME: Final = "scripting.socket"  #: beside unix.socket
MESSAGE_BYTES_MAX: Final = 1 << 20  #: of one message from a script; a longer body comes as Data
#: Of its parameters, its query or its headers: nobody else is answered while names are made of them
MAP_BYTES_MAX: Final = 64 << 10
CHUNK_BYTES: Final = 64 << 10
ONCE_BYTES: Final = 16  #: of the id of a change
SESSION_WINDOW: Final = 8 << 20  #: bytes under way to a script, all answers and streams together
STREAM_WINDOW: Final = 1 << 20  #: ... of one stream, in each direction
PING_S: Final = 2.0  #: a script says so often that it is there
WATCH: Final = "changes.watch"  #: three names that are no resources of REST
NAMES: Final = "names.list"
HOOK: Final = "hooks.answer"  #: answers questions, as Data both ways
#: What lives with its connection: another daemon can't take it over.
UNREPEATABLE: Final = frozenset({"instances.exec", "instances.console.create"})
SILENT_S: Final = 15.0  #: one that hasn't for so long has gone: what it began for itself is ended


class Hello(msgspec.Struct, array_like=True, tag="hello", frozen=True):
    """First of all. `client` is for the log."""

    version: int
    client: str = ""


class Call(msgspec.Struct, array_like=True, tag="call", frozen=True):
    """Ask for something by name. `once`: 16 bytes that stay the same however often this is sent; for changes.

    `more`: the body goes on in Data. `talk`: what REST does over a websocket, as Data both ways.
    """

    id: int
    name: str
    parameters: dict[str, str] = {}
    query: dict[str, str] = {}
    headers: dict[str, str] = {}
    body: bytes = b""
    once: bytes = b""
    more: bool = False
    talk: bool = False


class Data(msgspec.Struct, array_like=True, tag="data", frozen=True):
    """A piece of a stream; `text` if it is one."""

    id: int
    data: bytes = b""
    end: bool = False
    error: str = ""
    text: bool = False

    @property
    def content(self) -> bytes | str:
        """The piece, as what it is."""
        return self.data.decode("utf-8", "replace") if self.text else self.data


class Credit(msgspec.Struct, array_like=True, tag="credit", frozen=True):
    """So many bytes more may come."""

    id: int
    bytes: int


class Cancel(msgspec.Struct, array_like=True, tag="cancel", frozen=True):
    """Nobody waits for this call any more."""

    id: int


class Ping(msgspec.Struct, array_like=True, tag="ping", frozen=True):
    """I am here."""


class Welcome(msgspec.Struct, array_like=True, tag="welcome", frozen=True):
    """What the member that answers is."""

    version: int
    member: str
    server_version: str
    daemon: str = ""  #: another one after each start
    now_ms: int = 0  #: its clock: ids of changes begin with the time, and are of no use when that is far off


class Answer(msgspec.Struct, array_like=True, tag="answer", frozen=True):
    """How a call went: status and body as in REST."""

    id: int
    status: int
    body: bytes = b""
    headers: dict[str, str] = {}
    streams: bool = False


class Goodbye(msgspec.Struct, array_like=True, tag="goodbye", frozen=True):
    """You are not connected, or no more: say Hello. `final`: it would help nothing."""

    reason: str
    final: bool = False


class Pong(msgspec.Struct, array_like=True, tag="pong", frozen=True):
    """So am I."""


FromScript: TypeAlias = Hello | Call | Data | Credit | Cancel | Ping
FromMember: TypeAlias = Welcome | Answer | Data | Credit | Goodbye | Pong


def piece(number: int, content: bytes | str, *, end: bool = False) -> Data:
    """Return a piece of stream `number`."""
    if isinstance(content, str):
        return Data(number, content.encode(), end, text=True)
    return Data(number, content, end)


class _Parts(msgspec.Struct, array_like=True):
    """The beginning of any message, as it came: what may be long in a Call, and more than bytes."""

    tag: msgspec.Raw
    id: msgspec.Raw = msgspec.Raw()
    name: msgspec.Raw = msgspec.Raw()
    parameters: msgspec.Raw = msgspec.Raw()
    query: msgspec.Raw = msgspec.Raw()
    headers: msgspec.Raw = msgspec.Raw()


_ENCODER = msgspec.msgpack.Encoder()
_PARTS = msgspec.msgpack.Decoder(_Parts)
_FROM_SCRIPT = msgspec.msgpack.Decoder(FromScript)
_FROM_MEMBER = msgspec.msgpack.Decoder(FromMember)


def encode(message: FromScript | FromMember) -> bytes:
    """Return the bytes of one ZeroMQ message."""
    return _ENCODER.encode(message)


def from_script(data: bytes) -> FromScript:
    """Return what a script says. Raises msgspec.DecodeError, RecursionError, UnicodeDecodeError."""
    if len(data) > MAP_BYTES_MAX:
        found_parts = _PARTS.decode(data)
        maps = (found_parts.parameters, found_parts.query, found_parts.headers)
        if any(len(memoryview(one)) > MAP_BYTES_MAX for one in maps):
            raise msgspec.DecodeError(f"more than {MAP_BYTES_MAX >> 10} KiB of names and values")
    found: FromScript = _FROM_SCRIPT.decode(data)
    return found


def from_member(data: bytes) -> FromMember:
    """Return what a member says. Raises as `from_script`."""
    found: FromMember = _FROM_MEMBER.decode(data)
    return found
