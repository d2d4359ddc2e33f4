"""Warns when instances are protected worse than asked for, and takes that back when it is over (docs/ha.md 7).

Owns ProtectionWatch, one per daemon: it speaks for the instances of its member, and on the leader for those of silent ones. What is wrong is
decided by domain/leases/concerns.py; what has been said is in the database, so whoever looks next goes on. Must never hold anything up.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from incus_actors.actors.cluster.heartbeat import HeartbeatTable
from incus_actors.actors.copies.sender import CopySender
from incus_actors.actors.copies.views import Rows, Said, wanting
from incus_actors.actors.host import Host
from incus_actors.actors.instances.copies import Copies
from incus_actors.actors.leases.keeper import LeaseKeeper
from incus_actors.consensus.commit import commit_if_current
from incus_actors.consensus.core.types import RaftRole
from incus_actors.domain.instance_config import is_false
from incus_actors.domain.leases.concerns import Concern, Patience, columns, concerns
from incus_actors.domain.leases.settings import ARMED
from incus_actors.domain.members import MemberState
from incus_actors.drivers.base import RunStatus
from incus_actors.errors import ApiError
from incus_actors.model.host_paths import told_to_all
from incus_actors.state.queries import cluster, leases, plans
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.warnings import open_texts
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import leases as transactions

_log = logging.getLogger(__name__)

LOOK_S: Final = 5.0

#: Told of a kind of concern, the member that it is about, and what is wrong there: "" when nothing is any more.
Warn: TypeAlias = Callable[[Concern, int, str], Awaitable[None]]


async def nobody(_concern: Concern, _member: int, _text: str) -> None:
    """Nobody is warned."""


class ProtectionWatch:
    """`heartbeats` says who is silent."""

    def __init__(
        self,
        host: Host,
        sender: CopySender,
        copies: Copies,
        keeper: LeaseKeeper,
        heartbeats: HeartbeatTable,
        warn: Warn = nobody,
    ) -> None:
        self._host = host
        self._sender = sender
        self._copies = copies
        self._keeper = keeper
        self._heartbeats = heartbeats
        self._warn = warn
        self._patience: dict[int, Patience] = {}
        self._late: dict[tuple[int, Concern], str] = {}  #: what could not be said when it was so
        self._changed = asyncio.Event()
        self._rows: Rows | None = None  #: None: to be read again
        self._whole: set[tuple[int, int]] = set()  #: (instance, member): first copies that were whole at the last look

    def applied(self) -> None:
        """Rows have changed."""
        self._rows = None
        self._changed.set()

    def _wanting(self) -> Rows:
        if self._rows is None:
            with self._host.database().snapshot() as snapshot:
                self._rows = wanting(snapshot, self._host.storage)
        return self._rows

    async def run(self) -> None:
        """For as long as the daemon lives. Idle where nothing is to be protected."""
        await self._host.certain()
        while True:
            self._changed.clear()
            if not await self.look():
                await self._changed.wait()
            await asyncio.sleep(
                LOOK_S if self._whole else 2 * LOOK_S
            )  # who has his first copy waits for the second look

    def columns(self) -> dict[int, dict[str, str]]:
        """Return what a list of instances shows of those that are protected, by id: as all members have said last, nobody is asked."""
        rows = self._wanting()
        if not rows.instances:
            return {}
        me, status, said = self._host.member_id(), self._host.consensus().status(), Said()
        for member in self._heartbeats.view():
            said.heard(self._heartbeats.exposed(member))
        said.take(me, self.said())
        voters = min(len(found) for found in status.configuration.voter_sets())
        return {
            one: {
                key: told_to_all(text, self._host.directory)
                for key, text in columns(view, voters, said.troubles.get(record.node_id, {})).items()
            }
            for one, (record, view) in rows.told(said).items()
        }

    # --- what this member says ------------------------------------------------------------------------------

    def said(self) -> dict[str, Any]:
        """Return the answer to a Report."""
        me = self._host.member_id()
        own = [record for record, _ in self._wanting().instances.values() if record.node_id == me]
        with self._host.database().snapshot() as snapshot:
            down = [record.id for record in own if self._is_down(snapshot, record)]
        copies = self._sender.status().report()
        followed = {row[0] for row in copies}
        for record in own:
            if record.id not in followed:
                copies += [[record.id, member, age_ms, ""] for member, age_ms in self._copies.ages(record).items()]
        return {
            "copies": copies,
            "unguarded": self._keeper.unguarded(),
            "frozen": self._keeper.frozen(),
            "down": down,
            "troubles": [[int(concern), text] for concern, text in self._troubles().items()],
        }

    def _is_down(self, snapshot: Reader, record: InstanceRecord) -> bool:
        """Whether it ran, is to run, and does not, though nobody is at it."""
        return (
            record.config.get("volatile.last_state.power") == "RUNNING"
            and not record.phase
            and not is_false(record.expanded_config.get("boot.autostart"))
            and self._host.status(record) is RunStatus.STOPPED
            and cluster.member_state(snapshot, record.node_id) == MemberState.CREATED
            and plans.about(snapshot, "instance", record.id) is None
        )

    def _troubles(self) -> Mapping[Concern, str]:
        found = {}
        if not self._keeper.armed:
            found[Concern.UNPROTECTED] = f'{ARMED} is "false": nothing is taken over'
        if self._keeper.guard_problem:
            found[Concern.GUARD] = f"this server can't freeze instances: {self._keeper.guard_problem}"
        apart = self._keeper.clocks()
        if apart:
            names = ", ".join(cluster.known_member(self._host.database(), one) or str(one) for one in apart)
            found[Concern.CLOCK] = f"the clocks of this server and of {names} run at different rates"
        return found

    # --- warnings -------------------------------------------------------------------------------------------

    async def look(self) -> bool:
        """Say what is to be said now; return whether there is anything to look at again without a change of rows."""
        me, status = self._host.member_id(), self._host.consensus().status()
        voters = min(len(found) for found in status.configuration.voter_sets())
        said, now_s = Said(), time.monotonic()
        said.take(me, self.said())
        speak_for = {me, *(self._silent() if status.role is RaftRole.LEADER else ())}
        views = self._wanting().told(said)
        with self._host.database().snapshot() as snapshot:
            known = {member: open_texts(snapshot, member, [int(one) for one in Concern]) for member in speak_for}
            rows = [
                row for row in leases.copies(snapshot) if row.owner == me and row.state == "seeding" and not row.given
            ]
        await self._note_whole([row for row in rows if (row.instance_id, row.member_id) in said.ages])
        self._patience = {member: self._patience.get(member) or Patience() for member in speak_for}
        for member in sorted(speak_for):
            its = [view for record, view in views.values() if record.node_id == member]
            found = concerns(its, voters, said.troubles.get(member, {}), gone=member != me)
            texts = self._patience[member].look(now_s, found)
            for concern, text in texts.items():
                await self._say(concern, member, text, known[member].get(int(concern), ""))
        return bool(views or self._late or any(known.values()))

    async def _note_whole(self, rows: Sequence[leases.CopyRow]) -> None:
        """Write down which first copies are whole. Those of instances that are taken over are current long before the second look."""
        before, self._whole = self._whole, {(row.instance_id, row.member_id) for row in rows}
        for row in rows:
            if (row.instance_id, row.member_id) in before:
                done = transactions.complete(row.instance_id, row.owner, row.epoch, row.member_id)
                try:
                    await commit_if_current(self._host.consensus(), done)
                except ApiError as error:  # the next look finds it again
                    _log.info("a copy is whole, and that is not written down yet: %s", error)

    def _silent(self) -> set[int]:
        """Return the members of which nobody hears anything: they can't speak for their instances."""
        database, me = self._host.database(), self._host.member_id()
        threshold_s = cluster.settings(database).offline_threshold_s
        members = {facts.id for facts in cluster.members(database)} - {me}
        silent = {member for member in members if not self._heartbeats.online(member, me, threshold_s)}
        return silent | (members & leases.lost(database))

    async def _say(self, concern: Concern, member: int, text: str, known: str) -> None:
        """Without a quorum nobody can be told. What was so then is told afterwards, and taken back by the look after that."""
        late = self._late.pop((member, concern), "")
        text = text or late
        if text == known:
            return
        try:
            await self._warn(concern, member, text)
        except ApiError as error:
            _log.warning("nobody is warned yet (%s: %s): %s", concern.name, text, error)
            if text:
                self._late[member, concern] = text
