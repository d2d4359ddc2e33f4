"""What crosses between the main loop and the consensus loop.

Owns the notices that the driver tells (to runtime.py) and the union of what its inbox takes (from runtime.py and
the disk threads). Must never carry anything mutable: two threads see it.
"""

from __future__ import annotations

from pathlib import Path
from typing import TypeAlias

from msgspec import Struct

from incus_actors.consensus.api import ConsensusStatus, RoleChange
from incus_actors.consensus.core import effects as fx
from incus_actors.consensus.core import events as ev
from incus_actors.consensus.core.types import Index
from incus_actors.consensus.storage.apply_thread import ApplyDone, ApplyTrouble
from incus_actors.consensus.storage.log_thread import JobDone, LogDone, LogTrouble
from incus_actors.state.changes import Change


class StartedNotice(Struct, frozen=True):
    """Told to the main loop before anything else: consensus runs, with the state in this file."""

    status: ConsensusStatus
    path: Path


class AppliedNotice(Struct, frozen=True):
    """Told to the main loop: the state has got this far, and these topics were touched. `changes` None: nobody has noted them."""

    index: Index
    topics: frozenset[str]
    changes: tuple[Change, ...] | None = None


class FatalNotice(Struct, frozen=True):
    """Told to the main loop: consensus has stopped for good."""

    reason: str
    kind: str


class GenerationNotice(Struct, frozen=True):
    """Told to the main loop: the state is in another file now."""

    path: Path


Notice: TypeAlias = (
    StartedNotice | fx.Resolve | RoleChange | fx.ConfigurationChanged | AppliedNotice | FatalNotice | GenerationNotice
)
Incoming: TypeAlias = (
    ev.ProposeBatch
    | ev.ReadIndex
    | ev.AskContact
    | ev.Bar
    | ev.Unbar
    | ev.ChangeConfiguration
    | ev.Transfer
    | ev.Shutdown
    | LogDone
    | LogTrouble
    | ApplyDone
    | ApplyTrouble
    | JobDone
)
