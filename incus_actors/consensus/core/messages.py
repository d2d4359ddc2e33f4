"""What members say to each other (docs/consensus.md 3.2).

Owns the message vocabulary; the core makes and reads these, transport/codec.py puts them on the wire, and
nothing here knows how. `term` travels in the envelope: the sender's current term, or for PreVote and a PreVoteResponse
that is granted, or refused with NO_SPACE, the term that is asked for.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from incus_actors.consensus.core.types import Configuration, EntryKind, Index, MemberId, Term

PROTOCOL_VERSION = 1
NO_SPACE = "disk_full"  #: why a pre-vote is refused by who could not write the vote either


class Hello(Struct, frozen=True):
    """First message on each link. A changed incarnation proves that the old process is gone (E3)."""

    version_min: int  #: nobody reads these two: feature levels say it. Fields travel by their places, so they stay
    version_max: int
    last_index: Index
    last_term: Term
    commit: Index
    answer: bool = False  #: True when this Hello answers one
    sqlite_version: str = ""  #: what the sender applies entries with (3.11); shown, and decides nothing
    features: int = 0  #: the highest feature level that the sender can apply; 0 from releases before there were any


class PreVote(Struct, frozen=True):
    """Would you vote for me in this term? Changes nothing anywhere. `why`: timeout, lost, heir."""

    last_index: Index
    last_term: Term
    why: str


class PreVoteResponse(Struct, frozen=True):
    """`reason` when refused: log, has_leader, term, startup, amnesia, disk_full."""

    granted: bool
    reason: str
    leader: MemberId
    for_term: Term

    @property
    def names_future_term(self) -> bool:
        """Whether its envelope names the term that was asked for, which nobody is in, and not the sender's."""
        return self.granted or self.reason == NO_SPACE


class Vote(Struct, frozen=True):
    """`transfer` skips stickiness and nothing else."""

    last_index: Index
    last_term: Term
    transfer: bool


class VoteResponse(Struct, frozen=True):
    """Counted only when `for_term` is the candidate's current term."""

    granted: bool
    reason: str
    for_term: Term


class WireEntry(Struct, frozen=True):
    """An entry without its index, which follows from its place behind `Append.previous_index`."""

    term: Term
    kind: EntryKind
    timestamp_ms: int
    proposal_id: bytes
    body: bytes


class Append(Struct, frozen=True):
    """Entries after `previous_index`. `sequence` numbers the messages of one leader to one follower."""

    previous_index: Index
    previous_term: Term
    previous_chain: bytes
    commit: Index
    sequence: int
    entries: tuple[WireEntry, ...]


class AppendResponse(Struct, frozen=True):
    """`match`: verified by this stream and durable. On refusal the hint speeds up backtracking."""

    ok: bool
    match: Index
    sequence: int
    hint_index: Index
    hint_term: Term
    applied: Index
    digest: bytes
    free_kib: int
    reason: str = ""  #: "", "conflict", "corrupt", "disk"


class Heartbeat(Struct, frozen=True):
    """Small, on the control lane, never behind entries. `commit` is min(match, commit)."""

    commit: Index
    read_sequence: int
    heir: MemberId
    digest_at: Index
    digest: bytes
    sent_ms: int = 0  #: leader's monotonic time, echoed for the round-trip time
    sound: Index = 0  #: whose state equals ours behind this entry has it from nobody (divergence.py)
    quiet: bool = False  #: no answer is needed from who has nothing to say that this leader does not know


class HeartbeatResponse(Struct, frozen=True):
    """Confirms every read registered up to `read_sequence`."""

    read_sequence: int
    applied: Index
    digest: bytes
    unused: int  #: 0; it keeps the places of those behind it, for older releases
    free_kib: int
    links: tuple[MemberId, ...]
    last_index: Index = 0  #: verified by this leader's stream, perhaps not durable yet
    sent_ms: int = 0
    match: Index = 0  #: verified and durable, as in AppendResponse: a lost one costs no more than a heartbeat
    copied_from: MemberId = 0  #: whose state it was given and only repeats; 0: it speaks for itself


class SnapshotOffer(Struct, frozen=True):
    """A state file to install instead of entries that are gone."""

    snapshot_id: str
    index: Index
    term: Term
    chain: bytes
    configuration: Configuration
    configuration_index: Index
    size: int
    digest: bytes
    origin: MemberId = 0  #: whose state it is at heart: the sender's, unless that one was given it; 0: not said


class SnapshotChunk(Struct, frozen=True):
    """Bulk lane only."""

    snapshot_id: str
    offset: int
    data: bytes
    crc: int


class SnapshotAck(Struct, frozen=True):
    """`state`: receiving, installed, abort. Transfer goes on from `next_offset` after any break."""

    snapshot_id: str
    next_offset: int
    state: str
    reason: str = ""


class TimeoutNow(Struct, frozen=True):
    """Leadership transfer: the target must have exactly this last entry, durable."""

    last_index: Index
    last_term: Term


class Goodbye(Struct, frozen=True):
    """Best effort. `why`: shutdown, stepdown, diskfail."""

    why: str
    heir: MemberId


class NextProposal(Struct, frozen=True):
    """One more proposal in the same message; as Propose."""

    proposal_id: bytes
    kind: EntryKind
    body: bytes
    attempt: int


class Propose(Struct, frozen=True):
    """A follower hands a proposal to the leader, and `more` behind it, if that leader knows of such."""

    proposal_id: bytes
    kind: EntryKind
    body: bytes
    wall_ms: int
    attempt: int = 0  #: which of all that this process has sent; 0 from releases before there were any
    more: tuple[NextProposal, ...] = ()


class ProposeResponse(Struct, frozen=True):
    """Sent for refusals: not_leader, busy, disk_full, too_large, dropped; success is seen in the log. `attempt`: of the
    proposal that it answers."""

    proposal_id: bytes
    status: str
    leader: MemberId
    attempt: int = 0


class ReadIndex(Struct, frozen=True):
    """A follower asks for a point at which a local read is linearizable. `request_id` is never re-used."""

    request_id: int


class ReadIndexResponse(Struct, frozen=True):
    """`ok` False: not the leader, try `leader`."""

    request_id: int
    index: Index
    ok: bool
    leader: MemberId


class ContactAsk(Struct, frozen=True):
    """A member that may run something only while it is in contact asks for a proof (docs/ha.md 2). `number` is never re-used."""

    number: int


class ContactProof(Struct, frozen=True):
    """A quorum has acknowledged this leader since question `number` came. It counts once `commit` is applied."""

    number: int
    commit: Index


Message: TypeAlias = (
    Hello
    | PreVote
    | PreVoteResponse
    | Vote
    | VoteResponse
    | Append
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | SnapshotOffer
    | SnapshotChunk
    | SnapshotAck
    | TimeoutNow
    | Goodbye
    | Propose
    | ProposeResponse
    | ReadIndex
    | ReadIndexResponse
    | ContactAsk
    | ContactProof
)


class Envelope(Struct, frozen=True):
    """One message on its way. Wrong cluster, epoch or destination, or a stale incarnation: dropped, counted."""

    version: int
    cluster_id: bytes  #: first 8 bytes of the cluster's UUID
    epoch: int
    source: MemberId
    destination: MemberId
    incarnation: int
    term: Term
    message: Message
