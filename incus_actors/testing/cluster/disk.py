"""What one member has on its disk: log.db and the state file, at the level of rows.

Owns what a process finds when it starts; its host writes here what the core has asked for, once the moment for that has come. Must
never hold anything that is not durable. The simulator's disk (simulation/disk.py) takes its time, and fails.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any, Protocol, Self

from msgspec import Struct

from incus_actors.consensus.core.effects import WriteLog
from incus_actors.consensus.core.log import LogDamagedError
from incus_actors.consensus.core.members.configuration import decode_configuration
from incus_actors.consensus.core.types import (
    GENESIS_CHAIN,
    NOBODY,
    Configuration,
    DurableState,
    Entry,
    EntryKind,
    HardState,
    Index,
    MemberId,
    SnapshotMark,
    Term,
)


class Image(Struct, frozen=True):
    """All of a state at one index: what a transfer snapshot holds. `content` belongs to the kind of machine."""

    index: Index
    chain: bytes
    digest: bytes
    content: object
    level: int = 0  #: the feature level that is switched on


class StateMachine(Protocol):
    """What a host needs of the state that entries are applied to."""

    @property
    def index(self) -> Index:
        """What is applied."""

    @property
    def chain(self) -> bytes:
        """The chain of hashes there."""

    @property
    def digest(self) -> bytes:
        """The running digest there."""

    @property
    def level(self) -> int:
        """The feature level that is switched on."""

    def apply(self, entries: tuple[Entry, ...]) -> Sequence[Any]:
        """Apply contiguous entries; return what each gave, None for those without a meaning here."""

    def image(self) -> Image:
        """Return a copy of everything."""

    def restore(self, image: Image) -> None:
        """Become what an image says."""


class Log:
    """The rows of log.db; `entries` follow `mark`. Whole daemons have this, too, beside a real state file (simulation/daemons)."""

    def __init__(self, member: MemberId, cluster_id: bytes, configuration: Configuration) -> None:
        self.member = member
        self.cluster_id = cluster_id
        self.hard = HardState()
        self.mark = SnapshotMark(0, 0, GENESIS_CHAIN, configuration, 0)
        self.entries: list[Entry] = []
        self.amnesia = False
        self.copied: tuple[MemberId, Index] = (NOBODY, 0)  #: whose state this one began as, until that was compared
        self.features = 0  #: the highest feature level of the release that is installed here
        self.sqlite_version = ""

    @property
    def last(self) -> Index:
        """The last durable entry."""
        return self.mark.index + len(self.entries)

    @property
    def last_term(self) -> Term:
        """The term of the last durable entry."""
        return self.entries[-1].term if self.entries else self.mark.term

    def chain_at(self, index: Index) -> bytes | None:
        """Return the chain of a durable entry, None when it is compacted away or not there."""
        if index == self.mark.index:
            return self.mark.chain
        entry = self.entry(index)
        return None if entry is None else entry.chain

    def entry(self, index: Index) -> Entry | None:
        """Return a durable entry."""
        offset = index - self.mark.index - 1
        return self.entries[offset] if 0 <= offset < len(self.entries) else None

    def has(self, index: Index, chain: bytes | None) -> bool:
        """Return whether the log holds, or has compacted away, exactly the history that ends so."""
        return index < self.mark.index or self.chain_at(index) == chain

    def mark_at(self, index: Index) -> SnapshotMark:
        """Return what a snapshot of the state at a durable index says about the log. Raises LogDamagedError."""
        if index == self.mark.index:
            return self.mark
        entry = self.entry(index)
        if entry is None:
            raise LogDamagedError(f"entry {index} is not in the log")
        decided, configuration = self.mark.configuration_index, self.mark.configuration
        for found in self.entries[: index - self.mark.index]:
            if found.kind is EntryKind.CONFIG:
                decided, configuration = found.index, decode_configuration(found.body)
        return SnapshotMark(index, entry.term, entry.chain, configuration, decided)

    def state_at(self, applied: Index, incarnation: int) -> DurableState:
        """Return what a core is started from, beside a state that has `applied` so much."""
        return DurableState(
            member_id=self.member,
            cluster_id=self.cluster_id,
            epoch=1,
            hard=self.hard,
            snapshot=self.mark,
            entries=tuple(self.entries),
            applied=applied,
            incarnation=incarnation,
            amnesia=self.amnesia,
            sqlite_version=self.sqlite_version,
            features=self.features,
            copied_from=self.copied[0],
            copied_at=self.copied[1],
        )

    def copy(self) -> Self:
        """Return one with the same rows, that goes its own way."""
        other = copy.copy(self)
        other.entries = list(self.entries)
        return other

    def store(self, write: WriteLog) -> None:
        """Make one write of the core durable. Raises LogDamagedError when its entries don't follow."""
        if write.hard is not None:
            self.hard = write.hard
        if write.truncate_from is not None and write.truncate_from <= self.last:
            keep = write.truncate_from - 1 - self.mark.index
            if keep < 0:
                raise LogDamagedError(f"truncation to {write.truncate_from - 1} below {self.mark.index}")
            del self.entries[keep:]
        if write.entries:
            if write.entries[0].index != self.last + 1:
                raise LogDamagedError(f"entry {write.entries[0].index} can't follow {self.last}")
            self.entries.extend(write.entries)
        self.copied = (write.copied_from, write.copied_at)


class Disk(Log):
    """With its state machine. `checkpoint` is the state that even a power cut leaves."""

    def __init__(
        self, member: MemberId, cluster_id: bytes, configuration: Configuration, machine: StateMachine
    ) -> None:
        super().__init__(member, cluster_id, configuration)
        self.machine = machine
        self.checkpoint = machine.image()

    def durable(self, incarnation: int) -> DurableState:
        """Return what a core is started from."""
        return self.state_at(self.machine.index, incarnation)

    def compact(self, index: Index) -> None:
        """Drop entries up to `index`, which the state file's checkpoint covers (R-TRUNC)."""
        if index <= self.mark.index:
            return
        if index > self.checkpoint.index:
            raise LogDamagedError(f"compaction to {index}, but the state is durable only to {self.checkpoint.index}")
        mark = self.mark_at(index)
        del self.entries[: index - self.mark.index]
        self.mark = mark

    def install(self, mark: SnapshotMark, image: Image, origin: MemberId, *, keep_suffix: bool) -> None:
        """Switch log and state to an installed snapshot, at once and durably (R-SNAP)."""
        mine = self.entry(mark.index)
        keep = keep_suffix and mine is not None and (mine.term, mine.chain) == (mark.term, mark.chain)
        self.entries = self.entries[mark.index - self.mark.index :] if keep else []
        self.mark = mark
        self.machine.restore(image)
        self.checkpoint = image
        self.copied = (origin, mark.index)

    def sync_state(self) -> None:
        """From now on a power cut takes nothing of what is applied."""
        self.checkpoint = self.machine.image()

    def lose_state(self, index: Index) -> None:
        """Take the state file, which is not synced, back to `index`: to its checkpoint, then forward by what the log has."""
        self.machine.restore(self.checkpoint)
        self.machine.apply(tuple(self.entries[self.machine.index - self.mark.index : index - self.mark.index]))
