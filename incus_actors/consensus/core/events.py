"""What happens to the core. Counterpart: effects.py.

Owns the input vocabulary of `Core.step(now_ms, event)`; the driver and the simulator make these. Must never
carry behaviour.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from incus_actors.consensus.core.messages import Envelope
from incus_actors.consensus.core.types import Configuration, EntryKind, Index, Member, MemberId


class Tick(Struct, frozen=True):
    """Time has passed; every 10 ms from the driver. `wall_ms` only stamps entries."""

    wall_ms: int
    free_kib: int = 1 << 30


class Stalled(Struct, frozen=True):
    """This process was late by `ms`; its own stall says nothing about the leader (3.8)."""

    ms: int


class Receive(Struct, frozen=True):
    """A message arrived."""

    envelope: Envelope


class LinkUp(Struct, frozen=True):
    """A link to `peer` works in both directions."""

    peer: MemberId


class LinkDown(Struct, frozen=True):
    """Both links to `peer` broke. Evidence as in 3.7: "E2" refused, "E1" nothing for 25 ms (already waited)."""

    peer: MemberId
    evidence: str


class LogWritten(Struct, frozen=True):
    """WriteLog `write_id`, and every one before it, is durable."""

    write_id: int


class LogFailed(Struct, frozen=True):
    """WriteLog `write_id` failed. `kind`: "full" (rolled back; the driver keeps it and all later ones queued in
    order and tries again with backoff, a later LogWritten covers it) or "io" (fail-stop)."""

    write_id: int
    kind: str


class Applied(Struct, frozen=True):
    """The state has everything up to `index`. `results`: proposal id and opaque outcome of each entry that
    carried one; `digest`: running digest of the state at `index`."""

    index: Index
    digest: bytes
    results: tuple[tuple[bytes, object], ...] = ()


class Propose(Struct, frozen=True):
    """A local wish to append. Answered by Resolve(proposal_id): the outcome of applying it here, or a status
    (busy, too_large, disk_full, unknown). `deadline_ms` is on the core's clock."""

    proposal_id: bytes
    kind: EntryKind
    body: bytes
    wall_ms: int
    deadline_ms: int


class ProposeBatch(Struct, frozen=True):
    """Several local wishes in one step: a leader writes them in one WriteLog and sends them in one Append."""

    proposals: tuple[Propose, ...]


class ReadIndex(Struct, frozen=True):
    """A local wish to read linearizably. Answered by Resolve(request_id) once applied >= the read point."""

    request_id: int
    deadline_ms: int


class AskContact(Struct, frozen=True):
    """This member wants a proof of contact with a quorum. Answered by Resolve(number, "granted"), or not at all: nobody waits for a
    question that was lost. Numbers are never used again, by no process of this member."""

    number: int


class Bar(Struct, frozen=True):
    """Only on the leader of `term`: give `member` no more proofs, if its last question is `wait_ms` old. Answered by Resolve."""

    request_id: int
    term: int
    member: MemberId
    wait_ms: int


class Unbar(Struct, frozen=True):
    """Give it proofs again."""

    term: int
    member: MemberId


class ChangeConfiguration(Struct, frozen=True):
    """Only on the leader: go to these members, through a joint configuration if the voters change.

    Answered by Resolve(request_id): applied when the final configuration is committed, else not_leader,
    busy (a change is in flight, or no own-term commit yet), invalid.
    """

    request_id: int
    target: tuple[Member, ...]


class Transfer(Struct, frozen=True):
    """Hand leadership to `target` (0: the heir). Answered by Resolve(request_id): applied, timeout, ..."""

    request_id: int
    target: MemberId


class Shutdown(Struct, frozen=True):
    """The daemon is about to stop: say Goodbye and answer nothing more."""

    why: str = "shutdown"


class Compacted(Struct, frozen=True):
    """The driver has made the state durable up to `index`; the core may forget entries up to there."""

    index: Index


class SnapshotReady(Struct, frozen=True):
    """A transfer snapshot exists for `peer`, as asked by TakeSnapshot."""

    peer: MemberId
    snapshot_id: str
    index: Index
    term: int
    chain: bytes
    configuration: Configuration
    configuration_index: Index
    size: int
    digest: bytes


class SnapshotChunkRead(Struct, frozen=True):
    """Bytes of a transfer snapshot, as asked by ReadSnapshotChunk."""

    peer: MemberId
    snapshot_id: str
    offset: int
    data: bytes
    crc: int


class SnapshotChunkStored(Struct, frozen=True):
    """A received chunk is in the temporary file up to `next_offset`."""

    snapshot_id: str
    next_offset: int


class SnapshotInstalled(Struct, frozen=True):
    """The generation switch is durable; the log now begins after `index`."""

    snapshot_id: str
    index: Index
    digest: bytes


class SnapshotFailed(Struct, frozen=True):
    """Taking, reading or installing did not work; nothing changed."""

    peer: MemberId
    snapshot_id: str
    reason: str


Event: TypeAlias = (
    Tick
    | Stalled
    | Receive
    | LinkUp
    | LinkDown
    | LogWritten
    | LogFailed
    | Applied
    | Propose
    | ProposeBatch
    | ReadIndex
    | AskContact
    | Bar
    | Unbar
    | ChangeConfiguration
    | Transfer
    | Shutdown
    | Compacted
    | SnapshotReady
    | SnapshotChunkRead
    | SnapshotChunkStored
    | SnapshotInstalled
    | SnapshotFailed
)
