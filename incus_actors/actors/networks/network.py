"""The networks of this member: made, changed and removed as the rows say, after every change and after every start.

Owns the network driver and one DnsmasqActor per bridge; asked by NetworkService (also of other members) and by
InstanceActors. A member that was away catches up here. Must never remove anything on a state that may be old: that
waits for a read barrier.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sqlite3
from collections.abc import Callable, Coroutine
from functools import cache, partial
from typing import Any, Final

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.host import Host
from incus_actors.actors.networks.messages import ApplyNetwork, CollectLeases, Converge, NicsReady, Serve
from incus_actors.actors.networks.rollback import Rollback
from incus_actors.actors.runtime.actor import Actor, ChildSpec, Later
from incus_actors.domain.networks.acls import KEY
from incus_actors.domain.networks.static_addresses import StaticAddress
from incus_actors.drivers.base import DriverError, RunStatus
from incus_actors.drivers.instance_directories import has_yielded_name
from incus_actors.drivers.networks.bridge import NetworkDriver, NetworkSpec
from incus_actors.errors import UNREADABLE, ApiError, ConflictError, MemberError, UnavailableError
from incus_actors.model.phases import Phase
from incus_actors.model.transaction import Transaction
from incus_actors.state.queries import acls as acl_queries
from incus_actors.state.queries import forwards as forward_queries
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries import networks as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.queries.networks import NetworkRow
from incus_actors.state.transactions import networks as transactions
from incus_actors.tasks import let_others

with lazy.imports():
    from incus_actors.actors.networks.dnsmasq import DnsmasqActor
    from incus_actors.actors.networks.specs import network_spec, nics_on, read_static, with_static
    from incus_actors.domain.networks.networks import check_interfaces
    from incus_actors.drivers.lxc.nics import noted
    from incus_actors.drivers.networks.links import look

_log = logging.getLogger(__name__)

BARRIER_S: Final = 5.0
AGAIN_S: Final = 1.0
AGAIN_MAX_S: Final = 30.0
SERVE_S: Final = 30.0

#: Tells what can't be done here ("" network: nothing is wrong any more); the daemon makes warnings of it.
Report = Callable[[dict[str, str]], Coroutine[Any, Any, None]]

#: Those that are here, or are to be.
_STAYING = frozenset({Phase.CREATED, Phase.CREATING, Phase.ERRORED})
_FIREWALL: Final = "the firewall"  #: among the problems; no network can be called so
_TOPICS = frozenset({"networks", "instances", "profiles", "projects"})


class NetworkActor(Actor):
    """One piece of work at a time, beside the mailbox, so that questions are answered meanwhile."""

    serves_many = True

    def __init__(self, host: Host, driver: NetworkDriver, report: Report) -> None:
        self._host = host
        self._driver = driver
        self._report = report
        self._rollback = Rollback(host, driver)
        self._static: dict[str, tuple[StaticAddress, ...]] = {}  #: read when rows change, not for each start
        self._working = asyncio.Lock()
        self._wake = asyncio.Event()
        self._certain = False  #: a read barrier has been passed: what has no row may be removed
        self._done: dict[str, NetworkSpec] = {}  #: as made since this actor began
        self._problems: dict[str, str] = {}
        self._tidy: set[str] | None = None  #: the networks beside which nothing of others was left at the last look
        self._odd: dict[str, str] = {}  #: instance → what of its rows can't be read
        self._unserved: set[str] = set()  #: networks whose dnsmasq ended and could not be started again
        self._checked: set[int] = set()  #: instances whose first start has found their addresses free
        self._reported: dict[str, str] | None = None
        self._unsubscribe: Callable[[], None] | None = None
        self._unwatch: Callable[[], None] | None = None
        self._lost = asyncio.Event()  #: tables of the firewall may be gone
        self._unrestored: dict[str, str] = {}  #: as `_problems`, of those that can't be brought back

    async def started(self) -> None:
        """Look at what is here; the work begins beside the mailbox."""
        self._unsubscribe = self._host.consensus().subscribe_applied(self._applied)
        self._wake.set()
        self.context.run(self._follow(), name="networks: follow the rows")
        self.context.run(self._become_certain(), name="networks: read barrier")
        if self._driver.availability().available:
            self._unwatch = self._driver.watch_tables(self._lost.set)
            self.context.run(self._keep_tables(), name="networks: tables that others remove")

    async def stopped(self, reason: str) -> None:
        """Follow no more; networks go on."""
        if self._unsubscribe is not None:
            self._unsubscribe()
        if self._unwatch is not None:
            self._unwatch()
        await self._driver.close()

    def _applied(self, _index: int, topics: frozenset[str]) -> None:
        if topics & _TOPICS:
            self._wake.set()

    async def receive(self, message: object) -> object:
        """Answer; work is done beside the mailbox."""
        match message:
            case Converge():
                return Later(self._converge_now())
            case ApplyNetwork(name):
                return Later(self._apply(name))
            case NicsReady(record):
                return Later(self._nics_ready(record))
            case CollectLeases(name):
                return [[lease.address, lease.hwaddr, lease.hostname] for lease in self._driver.leases(name)]
            case _:
                return self.unhandled(message)

    # -- following the rows -------------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        again_s = AGAIN_S
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                async with self._working:
                    await self._converge()
            except (ApiError, OSError, sqlite3.OperationalError) as error:  # no quorum, or a database just exchanged
                _log.info("networks are looked at again: %s", error)
                complete = False
            else:
                complete = not self._problems
            await self._tell_problems()
            if complete:
                again_s = AGAIN_S
                continue
            try:
                await asyncio.wait_for(self._wake.wait(), again_s)
            except TimeoutError:
                self._wake.set()
            again_s = min(AGAIN_MAX_S, again_s * 2)

    async def _keep_tables(self) -> None:
        """A reload of the host's firewall removes all tables: tenants would be without filters, networks without their lists."""
        problems = await self._driver.restore_nics()
        while True:
            told = {_FIREWALL: f"tables can't be made again: {'; '.join(problems)}"} if problems else {}
            if told != self._unrestored:
                self._unrestored = told
                self._wake.set()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._lost.wait(), AGAIN_MAX_S if problems else None)
            async with self._working:
                self._lost.clear()
                try:
                    problems = await self._driver.restore_tables(list(self._done.values()))
                except (DriverError, OSError) as error:
                    problems = [str(error)]

    async def _become_certain(self) -> None:
        await self._host.certain()
        self._certain = True
        self._wake.set()

    async def _converge_now(self) -> None:
        await self._host.consensus().read_barrier(timeout_s=BARRIER_S)
        self._certain = True
        async with self._working:
            await self._converge()
        self._wake.set()  # whoever follows the rows tells of problems, and tries again
        if self._problems:
            name, text = sorted(self._problems.items())[0]
            raise MemberError(f'Network "{name}": {text}')

    def _rows(self) -> list[NetworkRow]:
        return queries.networks(self._host.database())

    async def _instances(self) -> list[InstanceRecord]:
        found: list[InstanceRecord] = []
        with self._host.database().snapshot() as snapshot:
            for portion in instance_queries.with_nics(snapshot, self._host.member_id()):
                found += filter(self._has_its_addresses, portion)
                await let_others()
        return [self._host.plugging.get(record.id, record) for record in found]

    def _has_its_addresses(self, record: InstanceRecord) -> bool:
        """A tenant's new instance may name a neighbour's addresses: only its first start asks, so DHCP knows nothing of it until then."""
        if record.last_used_at is not None:
            self._checked.discard(record.id)
            return True
        if record.id in self._checked or not self._host.is_restricted(record.project):
            return True
        return self._host.status(record) is not RunStatus.STOPPED

    def _spec(self, row: NetworkRow, instances: list[InstanceRecord]) -> NetworkSpec:
        cluster_id, own = self._host.consensus().status().cluster_id, self._host.member_id()
        forwards = forward_queries.forwards(self._host.database(), row.id, own)
        named = acl_queries.acls(self._host.database()) if row.config.get(KEY) else []
        acls = {acl.name: acl.rules for acl in named}
        claim = partial(self._claim, row.name)
        spec = network_spec(row, own, instances, forwards, acls, cluster_id, self._odd, claim, self._has_yielded)
        return with_static(spec, self._static.get(row.name, ()), instances, cache(self._host.is_restricted))

    def _has_yielded(self, record: InstanceRecord) -> bool:
        return has_yielded_name(self._host.status_spec(record))

    def _claim(self, network: str, record: InstanceRecord) -> int:
        """Return 2 for an instance that is on a bridge or comes there now, 1 if it runs without the nic that a profile has for it, else 0."""
        if record.id in self._host.starting or record.id in self._host.plugging:
            return 2
        if self._host.status(record) is RunStatus.STOPPED:
            return 0
        return 1 + any(nic.get("parent") == network for nic in noted(self._host.status_spec(record)).values())

    async def _converge(self) -> None:
        """Raises UnavailableError when a result can't be written down; the rest is noted as a problem."""
        rows = self._rows()
        own = self._host.member_id()
        if rows:
            with self._host.database().snapshot() as snapshot:
                self._static = await read_static(snapshot, cache(self._host.is_restricted))
        instances = await self._instances() if rows else []
        self._odd.clear()
        wanted = {row.name for row in rows if row.members.get(own) in _STAYING}
        for row in rows:
            try:
                await self._converge_one(row, own, instances)
            except UNREADABLE as error:
                problem = f"its configuration can't be read: {error}"
                if self._problems.get(row.name) != problem:  # said once, not with every change of anything
                    _log.error("network %s: %s", row.name, problem)
                self._problems[row.name] = problem
        await self._forget(wanted)

    async def _converge_one(self, row: NetworkRow, own: int, instances: list[InstanceRecord]) -> None:
        match row.members.get(own):
            case Phase.CREATED:
                spec = self._spec(row, instances)
                if self._rollback.refuses(spec):
                    await self._commit(self._rollback.undoing(row))  # applied, it wakes us again
                    return
                await self._keep(spec)
            case Phase.CREATING:
                await self._make(row, self._spec(row, instances))
            case Phase.DELETING:
                await self._unmake(row, Phase.DELETING, transactions.removed(row.id, own))
            case Phase.UNDOING:
                await self._unmake(row, Phase.UNDOING, transactions.undone(row.id, own))
            case Phase.PENDING:
                await self._prepare()
            case _:  # what an errored one left is removed by the next try, or by the deletion
                return

    async def _forget(self, wanted: set[str]) -> None:
        for name in [name for name in self._problems if name not in wanted]:
            del self._problems[name]
        if not self._certain or wanted == self._tidy:
            return
        tidy = True
        for name in sorted(await self._driver.made() - wanted):
            _log.info("network %s is no more: it is removed from this machine", name)
            try:
                await self._remove(name)
            except (DriverError, OSError) as error:
                self._problems[name] = str(error)
                tidy = False
        self._tidy = wanted if tidy else None

    async def _prepare(self) -> None:
        """A pending definition means work soon: the helper takes a while to load."""
        if self._driver.availability().available:
            await self._driver.helper.warm_up()

    # -- one network --------------------------------------------------------------------------------------------------

    async def _keep(self, spec: NetworkSpec) -> None:
        """Have what is created stay so; a failure is a problem until it is over."""
        try:
            await self._ensure(spec)
        except (ApiError, OSError) as error:
            if self._problems.get(spec.name) != str(error):
                _log.error("network %s: %s", spec.name, error)
            self._problems[spec.name] = str(error)

    async def _ensure(self, spec: NetworkSpec) -> None:
        """Raises ApiError, OSError."""
        if self._done.get(spec.name) == spec and spec.name not in self._problems:
            return
        if reason := self._rollback.refuses(spec):
            raise MemberError(reason)
        old = self._done.get(spec.name)
        if old is not None and old.config != spec.config:
            await look()
            self._rollback.check(old, spec)
        self._done.pop(spec.name, None)
        problems: list[str] = []
        if old is None or spec.name in self._problems or replace(old, hosts=spec.hosts, static=spec.static) != spec:
            problems = await self._driver.ensure(spec)
            if old is not None and old.config != spec.config:
                await self._rollback.confirm(old, spec)
        self._done[spec.name] = spec
        try:
            await self._serve(spec)
        except BaseException:
            self._done.pop(spec.name, None)
            raise
        if problems:
            self._problems[spec.name] = "; ".join(problems)
        else:
            self._problems.pop(spec.name, None)

    async def _serve(self, spec: NetworkSpec) -> None:
        if spec.type != "bridge":
            return
        child = self.context.child(spec.name)
        if child is None:
            name = spec.name
            child = await self.context.spawn_child(
                ChildSpec(
                    name,
                    lambda: DnsmasqActor(
                        self._driver, name, lambda: self._done.get(name), lambda text: self._trouble(name, text)
                    ),
                    max_restarts=None,
                )
            )
        await child.ask(Serve(spec), deadline_s=SERVE_S)

    def _trouble(self, name: str, text: str) -> None:
        """A DnsmasqActor tells what is wrong, or ("") that nothing is."""
        if text:
            self._problems[name] = text
            self._unserved.add(name)
            self._wake.set()
        elif name in self._unserved:
            self._unserved.discard(name)
            self._wake.set()

    async def _make(self, row: NetworkRow, spec: NetworkSpec) -> None:
        own = self._host.member_id()
        self._done.pop(spec.name, None)
        try:
            await look()
            check_interfaces(spec.name, spec.config, self._driver.other_subnets(spec.name))
            await self._ensure(spec)
        except (ApiError, OSError) as error:
            _log.error("network %s can't be made: %s", row.name, error)
            await self._remove_carefully(row.name)
            await self._commit(transactions.failed(row.id, row.name, own, Phase.CREATING, str(error)))
            return
        await self._commit(transactions.made(row.id, own))

    async def _unmake(self, row: NetworkRow, state: Phase, after: Transaction) -> None:
        try:
            await self._remove(row.name)
        except (ApiError, OSError) as error:
            _log.error("network %s can't be removed: %s", row.name, error)
            own = self._host.member_id()
            await self._commit(transactions.failed(row.id, row.name, own, state, str(error)))
            return
        await self._commit(after)

    async def _remove(self, name: str) -> None:
        self._done.pop(name, None)
        self._problems.pop(name, None)
        await self.context.stop_child(name)
        await self._driver.remove(name)

    async def _remove_carefully(self, name: str) -> None:
        try:
            await self._remove(name)
        except (DriverError, OSError) as error:
            _log.warning("what is left of network %s can't be removed: %s", name, error)

    async def _commit(self, transaction: Transaction) -> None:
        try:
            await self._host.commit(transaction)
        except ConflictError as conflict:
            _log.info("a network was changed meanwhile: %s", conflict)
            self._wake.set()

    # -- asked --------------------------------------------------------------------------------------------------------

    async def _apply(self, name: str) -> None:
        await self._host.consensus().read_barrier(timeout_s=BARRIER_S)
        async with self._working:
            row = queries.network(self._host.database(), name)
            if row is None or row.members.get(self._host.member_id()) is not Phase.CREATED:
                return
            await self._ensure_row(row, await self._instances())
        self._wake_to_tell()

    async def _ensure_row(self, row: NetworkRow, instances: list[InstanceRecord]) -> None:
        """Raises ApiError, whatever is wrong: that of one network is no reason to start this actor anew."""
        try:
            await self._ensure(self._spec(row, instances))
        except OSError as error:
            raise DriverError(f"Network: {error}") from error
        except UNREADABLE as error:
            raise DriverError(f'Network "{row.name}": its configuration can\'t be read: {error}') from error

    async def _nics_ready(self, record: InstanceRecord) -> None:
        named = {d.get("network") or d.get("parent", "") for d in record.expanded_devices.values()}
        rows = [row for row in self._rows() if row.name in named]
        if not rows:
            return
        if record.last_used_at is None:
            self._checked.add(record.id)
        async with self._working:
            instances = [*(other for other in await self._instances() if other.id != record.id), record]
            for row in rows:
                if not nics_on(row.name, record) and row.type == "bridge":
                    continue
                if row.members.get(self._host.member_id()) is not Phase.CREATED:
                    raise DriverError(f'Network "{row.name}" unavailable on this server')
                await self._ensure_row(row, instances)
        self._wake_to_tell()

    def _wake_to_tell(self) -> None:
        """What was asked of us may have ended a problem."""
        if {**self._odd, **self._problems, **self._unrestored} != self._reported:
            self._wake.set()

    async def _tell_problems(self) -> None:
        """Only on a certain state: whether there is a warning to resolve is read from it."""
        told = {**self._odd, **self._problems, **self._unrestored}  # they may be others when the answer comes
        if told == self._reported or not self._certain:
            return
        try:
            await self._report(told)
        except UnavailableError as error:
            _log.info("warnings about networks wait for a quorum: %s", error)
            self._wake.set()
        else:
            self._reported = told
            self._wake_to_tell()
