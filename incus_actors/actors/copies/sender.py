"""The owner's half of copies: looks about once a second which of its instances have changed, and sends the difference to whoever follows.

Owns a Chain for each instance that has copies, and says how old these are; run by CopiesActor. Idle instances cost a look at their
volume. Must never say that a copy is younger than it is, and never hold an instance up.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Final

from incus_actors.actors.copies.kept import LITTLE_BYTES, Kept, Sending, kept_snapshots, still_instance
from incus_actors.actors.copies.messages import PATH, Follow, Have, Wanted
from incus_actors.actors.copies.status import CopyStatus
from incus_actors.actors.host import Host
from incus_actors.actors.instances.copies import attached_volumes, tied
from incus_actors.actors.instances.disks import spec_of
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage import growth
from incus_actors.clock import Moment, moment, raw_ms
from incus_actors.domain.evacuation import host_bridges
from incus_actors.domain.generations import UNREACHED, Chain, Part, key_of, of
from incus_actors.domain.leases.settings import aim_ms, too_seldom
from incus_actors.drivers.storage.generations import Subject
from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec
from incus_actors.errors import ApiError, MemberError
from incus_actors.state.queries import config, leases
from incus_actors.state.queries import instance_snapshots as snapshot_queries
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.tasks import SETTLE_S, spawn

_log = logging.getLogger(__name__)

LOOK_S: Final = 1.0  #: at least so often somebody is due, and is sent what the last time has not come
AHEAD: Final = 0.8  #: of the aim, while something writes: some rounds take longer than usual
EARLY_MS: Final = 500  #: who is due within this time is looked at together with the others
ASK_S: Final = 5.0
WORK_S: Final = 24 * 3600.0
STILL_S: Final = 30.0  #: a member that takes nothing for so long has failed
HEAVY_BYTES: Final = 64 << 20  #: who has sent more goes alone the next time, so that nobody waits for it
HEAVY_MOST: Final = 2  #: of these at a time, for each member
SILENT_MS: Final = 120_000  #: who has said nothing for so long is none of them
GONE_MS: Final = 2000  #: until a member that can't be reached is tried again


class CopySender:
    """One per daemon. `watch(member)`: have `doubt` called when that member's daemon may be another one."""

    def __init__(self, host: Host, system: ActorSystem, *, now: Callable[[], Moment] = moment) -> None:
        self._host = host
        self._system = system
        self._now = now
        self._kept: dict[int, Kept] = {}
        self._changed = asyncio.Event()
        self._stale = True
        self._lanes: dict[tuple[int, int], asyncio.Task[None]] = {}  #: (member, instance that goes alone, or 0)
        self._took_s = 0.0
        self._capturing = asyncio.Lock()
        self.busy = asyncio.Event()  #: set while any instance here has copies
        self.watch: Callable[[int], None] = lambda _member: None

    # --- what others want to know ---------------------------------------------------------------------------

    def ages(self, record: InstanceRecord) -> Mapping[int, int]:
        """See Copies."""
        kept = self._kept.get(record.id)
        return {} if kept is None or kept.seldom else kept.chain.ages(self._now())

    def placed(self, instance_id: int, member: int) -> str:
        """See Copies."""
        kept = self._kept.get(instance_id)
        follower = None if kept is None else kept.chain.followers.get(member)
        return "" if follower is None else follower.placed

    def volumes(self) -> dict[int, VolumeSpec]:
        """Return the volume of each instance that has copies."""
        return {instance_id: kept.volume for instance_id, kept in self._kept.items()}

    def status(self) -> CopyStatus:
        """Return how every copy of ours stands now."""
        return CopyStatus(self._kept, self._now(), raw_ms())

    def applied(self) -> None:
        """Rows have changed."""
        self._stale = True
        self._changed.set()

    def doubt(self, member: int) -> None:
        """It may have lost what it had, and what it was about to answer."""
        for lane, task in self._lanes.items():
            if lane[0] == member:
                task.cancel()
        for kept in self._kept.values():
            follower = kept.chain.followers.get(member)
            if follower is not None:
                follower.ask, follower.due_ms = True, 0

    @contextlib.asynccontextmanager
    async def leaving(self, instance_id: int, member: int) -> AsyncIterator[Kept | None]:
        """Give an instance that a member follows to somebody who is alone with it until the end of the block; None if it follows none."""
        kept = self._kept.get(instance_id)
        follower = None if kept is None else kept.chain.followers.get(member)
        if kept is None or kept.leaves or follower is None or follower.ask or not follower.newest:
            yield None
            return
        kept.leaves = True
        try:
            async with self._capturing:
                pass  # what the loop has begun is done
            own = self._lanes.get((member, instance_id))
            busy = [lane for lane in (own, self._lanes.get((member, 0)) if follower.sending else None) if lane]
            if busy:
                await asyncio.wait(busy)
            yield kept
        finally:
            kept.leaves = False

    # --- the loop -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """For as long as the daemon lives."""
        try:
            await self._host.certain()
            while True:
                self._changed.clear()
                begin = time.monotonic()
                try:
                    if self._stale:
                        self._stale = False
                        await self._look()
                    if self._kept:
                        await self._round()
                except ApiError as error:
                    _log.warning("copies can't follow: %s", error)
                if not self._kept:
                    self.busy.clear()
                    await self._changed.wait()
                    await asyncio.sleep(SETTLE_S)
                    continue
                self.busy.set()
                aim_s = min([LOOK_S, *(kept.aim_ms / 1000 for kept in self._kept.values())])
                aim_s *= AHEAD if any(kept.chain.busy for kept in self._kept.values()) else 1
                pause_s = max(aim_s - self._took_s, 2 * self._took_s) - (time.monotonic() - begin)
                await asyncio.sleep(max(pause_s, 0.05))
        finally:
            for task in self._lanes.values():
                task.cancel()

    async def _look(self) -> None:
        """Take in which instances of ours are to have copies, and where."""
        host, me = self._host, self._host.member_id()
        followers: dict[int, dict[int, tuple[str, str]]] = {}
        epochs: dict[int, int] = {}
        with host.database().snapshot() as snapshot:
            for row in leases.copies(snapshot):
                if row.owner == me and not row.given and row.member_id != me:
                    followers.setdefault(row.instance_id, {})[row.member_id] = (row.state, row.since)
                    epochs[row.instance_id] = row.epoch
            records = queries.by_ids(snapshot, followers, whole=False)
            snapshots = snapshot_queries.snapshots(snapshot, followers, whole=False)
            server, volumes = config.global_config(snapshot), attached_volumes(snapshot, host.storage)
            attached = {instance_id: volumes.of(record) for instance_id, record in records.items()}
            others_of = {
                one: its.snapshots(snapshot, key_of(one, records[one].created_at)) for one, its in attached.items()
            }
        kept: dict[int, Kept] = {}
        for instance_id, record in records.items():
            its = attached[instance_id]
            if record.phase or tied(record, its):
                continue
            try:
                if one := await self._one(record, epochs[instance_id]):
                    one.stream_bytes_max = growth.stream_bytes_max(host, record, one.volume)
                others = {key: spec_of(host, row) for key, row in its.keyed.items()}
            except ApiError as error:
                _log.warning("instance %s can't have copies now: %s", record.name, error)
                self._stale = True
                continue
            if one is not None:
                every_ms = self._every_ms(one.pool)
                one.aim_ms = aim_ms(record.expanded_config, server, every_ms)
                one.seldom = bool(too_seldom(record.expanded_config, server, every_ms))
                own = kept_snapshots(one.chain.key, snapshots.get(instance_id, []))
                one.chain.snapshots = {**own, **others_of[instance_id]}
                one.chain.accompany(others)
                one.attached, one.taken = others, its.taken & followers[instance_id].keys()
                one.volume_names = {row.id: row.name for row in its.volumes}
                one.rests = one.is_unsettled(host.database())
                one.chain.assign({who: row for who, row in followers[instance_id].items() if who not in its.taken})
                kept[instance_id] = one
        gone = [one.chain for one in self._kept.values() if one not in kept.values()]
        self._kept = kept
        for member in {member for chain in gone for member, one in chain.followers.items() if one.sending}:
            # It refuses the rest, and its answer may be lost with the leader that gave the instance away.
            self.doubt(member)

    async def _one(self, record: InstanceRecord, epoch: int) -> Kept | None:
        """Return what is known of an instance, None if its pool has no generations."""
        volume, key = self._host.volume_of(record), key_of(record.id, record.created_at)
        generations = self._host.generations(volume.pool)
        if generations is None:
            return None
        known = self._kept.get(record.id)
        if known is None or known.volume.pool != volume.pool or (known.chain.key, known.chain.epoch) != (key, epoch):
            own = set(of(key, await generations.there(volume.pool)))
            chain = Chain(key, epoch, self._host.incarnation, own, generations.every_ms > 0, generations.any_order)
            return Kept(record, volume, chain)
        if host_bridges(record.expanded_devices).items() - host_bridges(known.record.expanded_devices).items():
            known.chain.needs_more()
        known.record, known.volume = record, volume
        return known

    def _every_ms(self, pool: PoolSpec) -> int:
        generations = self._host.generations(pool)
        return 0 if generations is None else generations.every_ms

    async def _round(self) -> None:
        async with self._capturing:
            await self._capture_due()
        for member in {member for kept in self._kept.values() for member in kept.chain.followers}:
            if (member, 0) not in self._lanes and self._lacks(member):
                self._begin((member, 0), self._serve(member), f"copies to member {member}")

    def _lacks(self, member: int) -> bool:
        """Whether there is anything to ask a member, or to send it."""
        now_ms = raw_ms()
        its = [(kept.chain, kept.chain.followers.get(member)) for kept in self._kept.values()]
        return any(one and one.due_ms <= now_ms and (one.ask or chain.pending(member)) for chain, one in its)

    async def _capture_due(self) -> None:
        now_ms, pools = raw_ms(), dict[str, list[Kept]]()
        for kept in self._kept.values():
            if kept.leaves or kept.rests or now_ms < kept.looked_ms + kept.aim_ms - EARLY_MS:
                continue
            if any(not one.sending and one.due_ms <= now_ms for one in kept.chain.followers.values()):
                pools.setdefault(kept.pool.name, []).append(kept)
        for result in await asyncio.gather(*map(self.capture, pools.values()), return_exceptions=True):
            if isinstance(result, ApiError):
                _log.warning("copies can't follow: %s", result)
            elif result is not None:
                raise result

    async def capture(self, together: Sequence[Kept]) -> None:
        """Keep what has changed in one pool, and let go of what nobody needs any more."""
        pool, generations = together[0].pool, self._host.generations(together[0].pool)
        assert generations is not None
        at, looked_ms, names = self._now(), raw_ms(), {kept.chain.next_name(): kept for kept in together}
        subjects = [
            Subject(
                kept.volume,
                kept.chain.last,
                name,
                always=kept.chain.anew or bool(kept.chain.unkept),
                busy=kept.chain.busy,
                snapshots=kept.chain.snapshots if kept.chain.apart else kept.chain.unkept,
                attached=kept.attached,
                still=still_instance(self._system, kept.record.id),
            )
            for name, kept in names.items()
        ]
        found = await generations.capture(pool, subjects)
        for name in found.gone:
            names[name].chain.left(await generations.there(pool))
        for name, kept in names.items():
            kept.problem = found.failed.get(name, "")
            if name in found.made and kept.is_unsettled(self._host.database()):  # that has only just begun
                kept.problem, kept.chain.anew = "It is being refreshed, or a volume renamed", True
                await generations.drop(pool, [name])
                continue
            if not kept.problem:  # else it is due at once, however seldom its copies follow
                kept.looked_ms = looked_ms
            if name in found.made:
                kept.chain.captured(name, at)
            elif not kept.problem:
                kept.chain.unchanged(at)
        surplus = {kept.chain.key: kept.chain.surplus() for kept in together}
        if any(surplus.values()):
            stay = await generations.drop(pool, [name for gone in surplus.values() for name in gone])
            for kept in together:
                kept.chain.dropped(set(surplus[kept.chain.key]).difference(stay))

    # --- sending --------------------------------------------------------------------------------------------

    def _begin(self, lane: tuple[int, int], work: Coroutine[Any, Any, None], name: str) -> None:
        task = self._lanes[lane] = spawn(work, name=name)
        task.add_done_callback(lambda _task: self._lanes.pop(lane, None))

    async def _serve(self, member: int) -> None:
        """Bring all copies of one member up to date: small differences together, each large one by itself."""
        now_ms, pools = raw_ms(), dict[str, list[Kept]]()
        for kept in self._kept.values():
            follower = kept.chain.followers.get(member)
            if follower is not None and not (follower.sending or kept.leaves) and follower.due_ms <= now_ms:
                pools.setdefault(kept.pool.name, []).append(kept)
        for together in _in_turn(member, pools.values()):
            unsure = [kept for kept in together if (one := kept.chain.followers.get(member)) and one.ask]
            if unsure and not await self._ask(member, unsure):
                continue
            batch = []
            for kept in together:
                parts = kept.chain.pending(member) if member in kept.chain.followers else ()
                if not parts or kept.leaves or kept.chain.followers[member].ask:
                    continue
                if parts[0].before and kept.bytes < HEAVY_BYTES and not (kept.chain.apart or kept.spoils):
                    batch.append((kept, parts))
                elif self._alone(member, now_ms) < HEAVY_MOST:
                    kept.alone_ms[member] = now_ms
                    work = self.send(member, [(kept, parts)])
                    self._begin((member, kept.record.id), work, f"copy of {kept.record.name} to member {member}")
            if batch:
                batch.sort(key=lambda one: one[0].bytes)
                begin = time.monotonic()
                await self.send(member, batch, shared=True)
                self._took_s = 0.7 * self._took_s + 0.3 * (time.monotonic() - begin)

    def _alone(self, member: int, now_ms: int) -> int:
        """Return how many are being sent to a member by themselves."""
        lanes = [self._kept.get(instance_id) for to, instance_id in self._lanes if to == member and instance_id]
        silent = [
            kept
            for kept in lanes
            if kept and kept.bytes < LITTLE_BYTES and now_ms - kept.alone_ms.get(member, now_ms) >= SILENT_MS
        ]
        return len(lanes) - len(silent)

    async def _ask(self, member: int, unsure: Sequence[Kept]) -> bool:
        """Learn what a member has; return whether it has answered."""
        self.watch(member)
        wish = Have(unsure[0].pool.name, [(kept.record.id, kept.chain.epoch) for kept in unsure])
        try:
            answers = await self._system.ref(PATH, member).ask(wish, deadline_s=ASK_S)
        except ApiError as error:
            self._failed(member, unsure, error)
            return False
        for kept, (problem, *names) in zip(unsure, answers, strict=False):
            if problem:
                kept.chain.failed(member, str(problem), raw_ms(), most_ms=GONE_MS)
            else:
                kept.chain.told(member, [str(name) for name in names])
        return True

    def _failed(self, member: int, together: Iterable[Kept], error: ApiError) -> None:
        for kept in together:
            if isinstance(error, AskError):
                kept.chain.failed(member, UNREACHED, raw_ms(), most_ms=GONE_MS)
            else:
                kept.chain.failed(member, str(error), raw_ms())

    async def send(
        self,
        member: int,
        together: Sequence[tuple[Kept, tuple[Part, ...]]],
        sending: Sending | None = None,
        *,
        shared: bool = False,
    ) -> None:
        """Send these, and take in what has become of them. `sending`: how, if not as they are; `shared`: all small differences wait."""
        pool, wanted = together[0][0].pool, []
        generations = self._host.generations(pool)
        assert generations is not None
        sending = sending or Sending(pool, generations, member)
        sending.shared = shared
        for kept, parts in together:
            chain = kept.chain
            keep = chain.let_go(member)
            chain.followers[member].sending, kept.bytes = parts, 0
            for part in parts:
                wanted.append(Wanted(kept.record.id, chain.epoch, part.name, part.before, keep))
                sending.parts[part.name] = (part.before, kept)
        try:
            answers = await self._answered(member, sending, wanted)
        except ApiError as error:
            if sending.gave_way:
                for kept, _ in together:
                    kept.chain.failed(member, sending.failure, raw_ms(), most_ms=0)
                return
            reason = MemberError(sending.failure) if sending.failure else error
            self._failed(member, (kept for kept, _ in together), reason)
            self._let_rest(member, together)
            return
        except asyncio.CancelledError:  # nobody knows what has come
            self._failed(member, (kept for kept, _ in together), AskError("interrupted"))
            raise
        sending.answered(answers)
        at = 0
        for kept, parts in together:
            kept.chain.confirmed(member, [str(answer) for answer in answers[at : at + len(parts)]], raw_ms())
            at += len(parts)
        self._let_rest(member, together)

    def _let_rest(self, member: int, together: Iterable[tuple[Kept, tuple[Part, ...]]]) -> None:
        """Whose instances stand still for a copy are not asked for another one at once, also when it has failed."""
        for kept, _ in together:
            follower = kept.chain.followers.get(member)
            if kept.chain.apart and kept.bytes and follower is not None and follower.problem:
                follower.due_ms = raw_ms() + kept.aim_ms

    async def _answered(self, member: int, sending: Sending, wanted: list[Wanted]) -> Sequence[object]:
        """Return the answer of a member that takes these in. Raises ApiError, also when it has stopped doing so."""
        departure = secrets.token_hex(16)
        self._host.departures[departure] = sending
        wish = Follow(departure, sending.pool.name, wanted)
        asking = spawn(self._asked(member, wish), name="ask to follow")
        try:
            while not asking.done():
                if time.monotonic() - sending.moved_s > STILL_S:
                    raise MemberError(f"it has taken nothing for {STILL_S:.0f} s")
                await asyncio.wait({asking}, timeout=STILL_S / 10)
            answers = asking.result()
            if isinstance(answers, ApiError):
                raise answers
            return answers
        finally:
            asking.cancel()
            sending.over = True
            del self._host.departures[departure]

    async def _asked(self, member: int, wish: Follow) -> Sequence[object] | ApiError:
        """Return what went wrong, too: that is nobody's failure but the member's."""
        try:
            answers: Sequence[object] = await self._system.ref(PATH, member).ask(wish, deadline_s=WORK_S)
        except ApiError as error:
            return error
        return answers


def _in_turn(member: int, pools: Iterable[list[Kept]]) -> list[list[Kept]]:
    """Return the same with those first that have waited for longest to go alone, as there are few such lanes: who has much that changes all
    the time would keep everybody behind him from being copied."""
    found = [sorted(together, key=lambda kept: kept.alone_ms.get(member, 0)) for together in pools]
    return sorted(found, key=lambda together: together[-1].alone_ms.get(member, 0))
