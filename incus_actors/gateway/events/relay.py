"""Events of every member reach the websockets of every member, none lost and none twice (docs/rest-api.md 3, 16).

Owns the numbered ring of this member's events, the place reached in every other member's, and the operations that
are known to run elsewhere: when their member dies, their watchers are told. Members talk through EventRelayActor. Where
nobody listens events come together, once a second. It must never hold up who publishes, nor believe that an operation
elsewhere goes on for ever.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec
from msgspec.structs import replace

from incus_actors.actors.runtime.actor import Actor
from incus_actors.actors.runtime.messages import Terminated
from incus_actors.actors.runtime.parts import first_part
from incus_actors.actors.runtime.ref import AskError
from incus_actors.errors import ApiError
from incus_actors.gateway.events.hub import Event, EventHub, timestamp
from incus_actors.gateway.events.messages import (
    EventBatch,
    EventMark,
    EventReplay,
    OperationsPart,
    OperationsQuery,
    RelayedEvent,
)
from incus_actors.gateway.operations import EVERYTHING, FAILURE, SUCCESS, Operations, Scope

if TYPE_CHECKING:
    from incus_actors.actors.runtime.system import ActorSystem

_log = logging.getLogger(__name__)

RING_EVENTS = 2048
RING_BYTES = 4 << 20
BATCH_BYTES = 128 << 10
FLUSH_S = 0.002  #: events made together travel together
MARK_S = 1.0  #: how often members say how far they are until that is confirmed: the last event of a burst may be the lost one
LINGER_S = 60.0  #: who has listened comes again soon: each command of the client does
LISTEN_S = 0.5  #: so long a new listener waits at most for members that may have something older for him
ASK_S = 2.0
GRACE_S = 5.0  #: how long a member may be silent before its operations are given up
PARTS_MAX = 64  #: of one member's list of operations


class _Tick(msgspec.Struct, frozen=True):
    """Time to say how far we are."""


class _Origin(msgspec.Struct):
    """How far we are with one other member."""

    epoch: int = 0  #: 0: never heard of
    next: int = 1
    last_known: int = 0
    first_contact: bool = True
    catching_up: bool = False
    silent_since: float | None = None
    unanswered: int = 0  #: marks since its last word, while somebody here may wait for an operation of its
    watched: bool = False
    confirmed: tuple[int, int] = (0, 0)  #: what it has heard of us
    sent: int = 0  #: up to which of our events it was sent them
    listens: bool = True  #: it wants them at once
    told: bool = True  #: that we want its events at once
    prompt: bool = True  #: it does send them at once, as it has said itself since
    running: dict[str, bytes] = msgspec.field(default_factory=dict)  #: operation id → its last event


class EventRelay:
    """The state of the relay; one per daemon, it survives a restart of its actor.

    `members()` gives id → name of every other member, empty while standalone.
    """

    def __init__(
        self,
        hub: EventHub,
        operations: Operations,
        *,
        system: ActorSystem,
        members: Callable[[], dict[int, str]],
        path: str = "events",
    ) -> None:
        self._hub = hub
        self._operations = operations
        self._system = system
        self.members = members
        self._path = path
        self.epoch = secrets.randbits(62) | 1
        self.last = 0
        self._ring: deque[RelayedEvent] = deque()
        self._ring_bytes = 0
        self._flushed = 0
        self._flushing = False
        self._origins: dict[int, _Origin] = {}
        self._coming = 0  #: who is about to listen
        self._lingers_s = 0.0
        self._answered = asyncio.Event()
        hub.tap(self._published)
        hub.everywhere = self.hear_all

    # -- our events -------------------------------------------------------------------------------------------------

    def _published(self, event: Event) -> None:
        relayed = RelayedEvent(event.kind, event.project, event.encoded, event.time_ns, event.operation_id, event.final)
        self.last += 1
        self._ring.append(relayed)
        self._ring_bytes += len(relayed.encoded)
        while len(self._ring) > RING_EVENTS or (self._ring_bytes > RING_BYTES and len(self._ring) > 1):
            self._ring_bytes -= len(self._ring.popleft().encoded)
        if not self._flushing:
            self._flushing = True
            asyncio.get_running_loop().call_later(FLUSH_S, self.flush)

    def flush(self, *, to_all: bool = False) -> None:
        """Send what waits to those who listen."""
        self._flushing = False
        self.send(member for member in self.members() if to_all or self.origin(member).listens)
        self._flushed = self.last

    def send(self, members: Iterable[int]) -> None:
        """Send these members the events that they haven't been sent."""
        batches: dict[int, list[EventBatch]] = {}
        for member in members:
            origin = self.origin(member)
            if origin.sent not in batches:
                batches[origin.sent] = self._since(origin.sent)
            for batch in batches[origin.sent]:
                self._system.ref(self._path, member).tell(batch)
            origin.sent = self.last

    def _since(self, sent: int) -> list[EventBatch]:
        count = min(self.last - sent, len(self._ring))
        events, first = list(islice(reversed(self._ring), count))[::-1], self.last - count + 1
        found = []
        while events:
            part = first_part(events, _size, BATCH_BYTES)
            del events[: len(part)]
            found.append(EventBatch(self.epoch, first, tuple(part)))
            first += len(part)
        return found

    def replay(self, query: EventReplay) -> EventBatch:
        """Return what is left in the ring of that; no events means that there are no more."""
        oldest = self.last - len(self._ring) + 1
        first = max(query.first, oldest)
        wanted = list(self._ring)[first - oldest :]
        while wanted and wanted[0].time_ns < query.since_ns:
            del wanted[0]
            first += 1
        return EventBatch(self.epoch, first, tuple(first_part(wanted, _size, BATCH_BYTES)))

    def local_operations(self, query: OperationsQuery) -> bytes | OperationsPart:
        """Answer OperationsQuery."""
        projects, after = None if query.projects is None else frozenset(query.projects), query.after or ""
        found = sorted((one["id"], one) for one in self._operations.local(Scope(projects, query.strict)))
        rest = [(id_, one) for id_, one in found if id_ > after]
        part = first_part(((id_, msgspec.json.encode(one)) for id_, one in rest), lambda one: len(one[1]))
        encoded = b"[" + b",".join(one for _, one in part) + b"]"
        if query.after is None:
            return encoded
        return OperationsPart(encoded, part[-1][0] if len(part) < len(rest) else "")

    # -- other members' events ------------------------------------------------------------------------------------

    def origin(self, member: int) -> _Origin:
        """Return what we know of `member`."""
        if member not in self._origins:
            self._origins[member] = _Origin(sent=self._flushed)
        return self._origins[member]

    def accept(self, member: int, batch: EventBatch) -> bool:
        """Deliver what is new in `batch`; return whether something before or behind it is missing."""
        if batch.epoch == self.epoch:
            return False  # ours: while a server joins it still goes by the id that another member has there
        origin = self.origin(member)
        origin.silent_since, origin.unanswered = None, 0
        if self._new_epoch(member, origin, batch.epoch):
            return True
        end = batch.first + len(batch.events)
        origin.last_known = max(origin.last_known, end - 1)
        if batch.first <= origin.next:
            for event in batch.events[origin.next - batch.first :]:
                origin.next += 1
                self._deliver(origin, event)
        return origin.next <= origin.last_known

    def marked(self, member: int, mark: EventMark) -> bool:
        """Note how far `member` is; return whether we miss something."""
        if mark.epoch == self.epoch:
            return False
        origin = self.origin(member)
        origin.silent_since, origin.unanswered, origin.confirmed = None, 0, mark.heard
        origin.listens, origin.prompt = mark.listens, mark.prompt
        if mark.listens:
            self.send([member])
        self._answered.set()
        if self._new_epoch(member, origin, mark.epoch):
            return True
        origin.last_known = max(origin.last_known, mark.last)
        return origin.next <= origin.last_known

    def _new_epoch(self, member: int, origin: _Origin, epoch: int) -> bool:
        if origin.epoch == epoch:
            return False
        if origin.epoch:
            self.give_up(member, "was restarted")
        origin.epoch, origin.next, origin.last_known = epoch, 1, 0
        return True

    def _deliver(self, origin: _Origin, event: RelayedEvent) -> None:
        if event.operation_id:
            if event.final:
                origin.running.pop(event.operation_id, None)
            else:
                origin.running[event.operation_id] = event.encoded
        self._hub.deliver(
            Event(event.kind, event.project, event.encoded, event.time_ns, event.operation_id, event.final)
        )

    async def catch_up(self, member: int) -> None:
        """Fetch what we miss of `member`, if that isn't under way already."""
        origin = self.origin(member)
        if origin.catching_up:
            return
        origin.catching_up = True
        try:
            while True:
                # only at first: later a member whose clock is behind ours must not lose anything
                query = EventReplay(origin.next, self._hub.started_ns if origin.first_contact else 0)
                batch = await self._system.ref(self._path, member).ask(query, deadline_s=ASK_S)
                if not isinstance(batch, EventBatch):
                    raise TypeError(f"member {member} answered a replay with {type(batch).__name__}")
                if batch.epoch == self.epoch:
                    return
                if not self._new_epoch(member, origin, batch.epoch) and batch.first > origin.next:
                    await self._skip(member, origin, batch.first)
                self.accept(member, batch)
                if not batch.events:
                    origin.first_contact = False
                    origin.next = max(origin.next, origin.last_known + 1)  # older than our start: nobody missed them
                    return
        except AskError as error:
            _log.info("events of member %s: %s", member, error)
        except ApiError as error:
            # An older member has one that is too large for a message: it is lost, those behind it aren't
            _log.warning("an event of member %s is lost: %s", member, error)
            await self._skip(member, origin, origin.next + 1)
        finally:
            origin.catching_up = False

    async def _skip(self, member: int, origin: _Origin, first: int) -> None:
        """Events before `first` are gone (or older than we are): see from the list which operations have ended."""
        origin.next = first
        if not origin.running:
            return
        found = await self._ask_operations(member, EVERYTHING)
        if found is None:
            return
        by_id = {o["id"]: o for o in found}
        for operation_id, encoded in list(origin.running.items()):
            current = by_id.get(operation_id)
            if current is None:
                self._end(origin, operation_id, encoded, "Its result was lost on the way: look for yourself")
            elif current["status_code"] >= SUCCESS:
                self._end(origin, operation_id, encoded, "", current)

    def is_confirmed(self, member: int) -> bool:
        """Return whether `member` knows how far we are, as it has said itself."""
        return self.origin(member).confirmed == (self.epoch, self.last)

    def mark(self, member: int) -> EventMark:
        """Return what to tell `member` now."""
        origin = self.origin(member)
        heard = (origin.epoch, origin.next - 1)
        return EventMark(self.epoch, self.last, heard, listens=self.listens, prompt=origin.listens)

    def tell(self, member: int, *, asks: bool = True) -> None:
        """Tell `member` how far we are, and whether somebody listens here."""
        origin, mark = self.origin(member), self.mark(member)
        if mark.listens and not origin.told:
            origin.prompt = False
        origin.told = mark.listens
        self._system.ref(self._path, member).tell(replace(mark, asks=asks))

    # -- who listens here --------------------------------------------------------------------------------------------

    @property
    def listens(self) -> bool:
        """Whether somebody here listens, or did a moment ago."""
        here = self._coming > 0 or self._hub.has_subscribers("operation", "lifecycle")
        return here or time.monotonic() < self._lingers_s

    async def hear_all(self) -> None:
        """Return when the other members send their events at once, and older ones are here: who listens from now on hears nothing of the
        past. Those that don't answer aren't waited for."""
        self._coming += 1
        self._lingers_s = time.monotonic() + LINGER_S
        try:
            for member in self._late():
                self.tell(member)
            async with asyncio.timeout(LISTEN_S):
                while self._late():
                    self._answered.clear()
                    await self._answered.wait()
        except TimeoutError:
            _log.info("events of members %s may come late", self._late())
        finally:
            self._coming -= 1

    def _late(self) -> list[int]:
        """Return the members in reach that keep their events for a while."""
        origins = [(member, self.origin(member)) for member in self.members()]
        return [member for member, one in origins if not (one.told and one.prompt) and one.silent_since is None]

    # -- members that are gone -----------------------------------------------------------------------------------

    def silent(self, member: int) -> None:
        """Called when `member` can't be reached: its operations are given up after a while."""
        origin = self.origin(member)
        origin.watched, origin.confirmed = False, (0, 0)
        origin.listens = origin.told = origin.prompt = True  # as it is when both begin
        if origin.silent_since is None:  # the link to a host without power breaks only after seconds: these count
            origin.silent_since = time.monotonic() - max(origin.unanswered - 2, 0) * MARK_S

    def overdue(self) -> None:
        """Give up operations of members that have been silent for too long, or are members no more."""
        known, now = self.members(), time.monotonic()
        for member, origin in list(self._origins.items()):
            if member not in known:
                self.give_up(member, "is no member any more")
                del self._origins[member]
            elif origin.silent_since is not None and now - origin.silent_since > GRACE_S:
                self.give_up(member, "can't be reached")

    def give_up(self, member: int, why: str) -> None:
        """Tell the watchers here that the operations of `member` failed."""
        origin, name = self.origin(member), self.members().get(member, str(member))
        for operation_id, encoded in list(origin.running.items()):
            self._end(origin, operation_id, encoded, f'Member "{name}" {why}: the operation may have been interrupted')

    def _end(
        self, origin: _Origin, operation_id: str, encoded: bytes, err: str, metadata: dict[str, Any] | None = None
    ) -> None:
        origin.running.pop(operation_id, None)
        now_ns, body = time.time_ns(), msgspec.json.decode(encoded)
        if metadata is None:
            changes = {"status": "Failure", "status_code": FAILURE, "err": err, "may_cancel": False}
            metadata = {**body["metadata"], **changes, "updated_at": timestamp(now_ns)}
        body["metadata"], body["timestamp"] = metadata, timestamp(now_ns)
        self._hub.deliver(
            Event("operation", body.get("project"), msgspec.json.encode(body), now_ns, operation_id, final=True)
        )

    # -- operation lists -------------------------------------------------------------------------------------------

    async def operations_elsewhere(self, scope: Scope) -> list[dict[str, Any]]:
        """Return the operations of all members that answer within a second (`Operations.elsewhere`)."""
        answers = await asyncio.gather(*(self._ask_operations(member, scope) for member in self.members()))
        return [operation for answer in answers if answer is not None for operation in answer]

    async def _ask_operations(self, member: int, scope: Scope) -> list[dict[str, Any]] | None:
        """Return None when it doesn't answer."""
        projects, after = None if scope.projects is None else tuple(sorted(scope.projects)), ""
        found: list[dict[str, Any]] = []
        try:
            for _ in range(PARTS_MAX):
                query = OperationsQuery(projects, scope.strict, after)
                answer = await self._system.ref(self._path, member).ask(query, deadline_s=1.0)
                part = answer if isinstance(answer, OperationsPart) else OperationsPart(answer, "")
                found += msgspec.json.decode(part.encoded, type=list[dict[str, Any]])
                after = part.last
                if not after:
                    break
        except (ApiError, msgspec.DecodeError, TypeError) as error:
            _log.info("operations of member %s: %s", member, error)
            return None
        return sorted(found, key=lambda one: str(one.get("created_at")))


def _size(event: RelayedEvent) -> int:
    return len(event.encoded) + 256


class EventRelayActor(Actor):
    """The relay's mailbox on this member, at the same path everywhere."""

    mailbox_limit: ClassVar[int] = 4096

    def __init__(self, relay: EventRelay) -> None:
        self._relay = relay

    async def started(self) -> None:
        """Begin to mark, and to watch the others."""
        for member in self._relay.members():
            self._relay.origin(member).watched = False
        self.context.tell_every(MARK_S, _Tick())

    async def stopped(self, reason: str) -> None:
        """The last events, ends of operations above all, must still leave."""
        self._relay.flush(to_all=True)

    async def receive(self, message: object) -> object:
        """Handle a batch, a mark, a question, the end of a peer, or a tick."""
        member = self.context.sender_member
        match message:
            case EventBatch():
                self._follow(member, self._relay.accept(member, message))
            case EventMark():
                self._follow(member, self._relay.marked(member, message))
                if message.asks:
                    self._relay.tell(member, asks=False)  # an answer that asked back would never end
            case EventReplay():
                return self._relay.replay(message)
            case OperationsQuery():
                return self._relay.local_operations(message)
            case Terminated():
                self._relay.silent(message.member)
            case _Tick():
                self._tick()
            case _:
                return self.unhandled(message)
        return None

    def _follow(self, member: int, behind: bool) -> None:
        if behind and not self._relay.origin(member).catching_up:
            self.context.run(self._relay.catch_up(member), name=f"events of member {member}")

    def _tick(self) -> None:
        self._relay.overdue()
        for member in self._relay.members():
            origin = self._relay.origin(member)
            if not origin.watched and origin.silent_since is None:
                origin.watched = True
                self.context.watch(self.context.system.ref(self.context.path, member))
            awaited = bool(origin.running) and self._relay.listens
            origin.unanswered = origin.unanswered + 1 if awaited else 0
            if awaited or not self._relay.is_confirmed(member):
                self._relay.send([member])
                self._relay.tell(member)
