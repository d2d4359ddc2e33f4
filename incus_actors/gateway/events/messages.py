"""What members say to each other about events and operations.

Owns only data; sent and received by relay.py.
"""

from __future__ import annotations

import msgspec

from incus_actors.actors.runtime.messages import remote_message


@remote_message("gateway.event")
class RelayedEvent(msgspec.Struct, frozen=True, array_like=True):
    """One event as it travels; see gateway.events.hub.Event."""

    kind: str
    project: str | None
    encoded: bytes
    time_ns: int
    operation_id: str
    final: bool


@remote_message("gateway.events")
class EventBatch(msgspec.Struct, frozen=True, array_like=True):
    """Events `first`, `first` + 1, ... of the process that drew `epoch`. Also the answer to EventReplay."""

    epoch: int
    first: int
    events: tuple[RelayedEvent, ...]


@remote_message("gateway.event-mark")
class EventMark(msgspec.Struct, frozen=True, array_like=True):
    """I have published up to `last`, and heard that you have up to `heard`. Releases before that field confirm nothing, and
    want to be told again and again. `asks`: a mark is wanted back. Releases before `listens` always send everything at once."""

    epoch: int
    last: int
    heard: tuple[int, int] = (0, 0)  #: the receiver's `epoch` and `last`
    asks: bool = False
    listens: bool = True  #: I want your events at once: somebody here listens
    prompt: bool = True  #: you get mine at once


@remote_message("gateway.event-replay")
class EventReplay(msgspec.Struct, frozen=True, array_like=True):
    """Give me the events from `first` on that are not older than `since_ns`. Answered by one EventBatch."""

    first: int
    since_ns: int


@remote_message("gateway.operations")
class OperationsQuery(msgspec.Struct, frozen=True, array_like=True):
    """Which operations do you have? See gateway.operations.Scope. Answered by OperationsPart: those whose ids follow `after`.
    Older members don't say `after`: they get the JSON of a list, with as many as fit into one message."""

    projects: tuple[str, ...] | None = None
    strict: bool = False
    after: str | None = None


@remote_message("gateway.operations-part")
class OperationsPart(msgspec.Struct, frozen=True, array_like=True):
    """The JSON of a list; `last`: go on after this id, "" when that was all."""

    encoded: bytes
    last: str
