"""What `GET /1.0/metrics` tells: the instances of this member, the server, and its consensus.

Owns who is measured and when; instance_metrics.py has the names for instances, consensus_metrics.py what only we have.
Called by rest/routes/server/metrics_routes.py; the library that writes the text is loaded with the first question. Must never
ask another member.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from msgspec.structs import replace

from incus_actors.actors.host import Host, pool_spec
from incus_actors.drivers.base import InstanceSpec
from incus_actors.drivers.measured import Measured
from incus_actors.drivers.processes import own_age_s
from incus_actors.drivers.storage.specs import VolumeSpec
from incus_actors.errors import UNREADABLE, ApiError, ForbiddenError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.services.server.consensus_metrics import consensus_families, gauge
from incus_actors.services.server.instance_metrics import Labels, instance_families
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord

if TYPE_CHECKING:
    from prometheus_client.core import Metric

_log = logging.getLogger(__name__)


class MetricsService:
    """`operations()` returns how many this member runs, `warnings()` how many there are, `lanes()` what each lane of
    the transport has counted."""

    def __init__(
        self,
        host: Host,
        *,
        operations: Callable[[], int],
        warnings: Callable[[], int],
        lanes: Callable[[], dict[str, dict[str, int]]],
    ) -> None:
        self._host = host
        self._operations = operations
        self._warnings = warnings
        self._lanes = lanes
        #: Scrapers of the same projects read one after the other; nobody waits for the silent machines of a project that isn't his
        self._measuring: WeakValueDictionary[frozenset[str] | None, asyncio.Lock] = WeakValueDictionary()

    async def shown_to(self, caller: Caller, project: str | None) -> bytes:
        """Return the `text` of one project, or of all the caller's (None). Raises ForbiddenError."""
        if project is not None and caller.projects is not None and project not in caller.projects:
            raise ForbiddenError
        return await self.text(
            caller.projects if project is None else (project,), with_consensus=caller.projects is None
        )

    async def text(self, projects: Collection[str] | None, *, with_consensus: bool = True) -> bytes:
        """Return everything in Prometheus' text format; instances of these projects only (None: all). `with_consensus`: that
        tells how busy all projects are."""
        async with self._measuring.setdefault(None if projects is None else frozenset(projects), asyncio.Lock()):
            with self._host.database().snapshot() as snapshot:
                records = queries.all_of(snapshot, projects=projects, node_id=self._host.member_id())
                pools = queries.volume_pools(snapshot, self._host.member_id())
            found = await self._measured(records, pools)
            consensus = (self._host.consensus().status(), self._lanes()) if with_consensus else None
            server = (own_age_s(), self._operations(), self._warnings())
            exposed = self._exposed(records)

            def written() -> bytes:
                ours = consensus_families(*consensus) if consensus else []
                return exposition([*instance_families(found), *_server(*server), *exposed, *ours])

            return await asyncio.to_thread(written)

    async def _measured(
        self, records: Sequence[InstanceRecord], pools: Mapping[tuple[str, str], str]
    ) -> list[tuple[Labels, Measured]]:
        """Return those that run; `pools`: the pool of each, by project and name."""
        found: list[tuple[Labels, Measured]] = []

        async def measure(some: Sequence[InstanceRecord]) -> None:
            for record in some:
                pool = pools.get((record.project, record.name), "")
                try:
                    one = await self._host.driver.measure(self._spec(record, pool))
                except (ApiError, OSError, *UNREADABLE) as error:
                    _log.warning("%s can't be measured: %s", record.name, error)
                    continue
                if one is not None:
                    found.append(((record.name, record.project, record.type), one))
                await asyncio.sleep(0)  # others have their turn: each one takes a millisecond

        ready = [record for record in records if not record.phase]
        machines = [[record] for record in ready if record.type != "container"]  # side by side: agents may be silent
        await asyncio.gather(*map(measure, ([record for record in ready if record.type == "container"], *machines)))
        return found

    def _exposed(self, records: Sequence[InstanceRecord]) -> list[Metric]:
        """Return what would be lost of each protected instance; nothing where none is."""
        found = self._host.exposed_s()
        if not found:
            return []
        from prometheus_client.core import GaugeMetricFamily

        text = "What would be lost of an instance if this server died now"
        family = GaugeMetricFamily("incus_actors_ha_exposed_seconds", text, labels=("name", "project"))
        for record in records:
            if record.id in found:
                family.add_metric((record.name, record.project), found[record.id])
        return [family]

    def _spec(self, record: InstanceRecord, pool: str) -> InstanceSpec:
        """Return what the driver needs for this: a `Host.spec` looks at all devices, which costs more than measuring."""
        spec = self._host.status_spec(record)
        with contextlib.suppress(NotFoundError):  # without its pool there is still the rest to tell
            volume = VolumeSpec(pool_spec(self._host.pool(pool)), record.name, record.project, record.type)
            spec = replace(spec, volume_dir=self._host.volume_path(volume))
        return spec


def _server(uptime_s: float, operations: int, warnings: int) -> Iterator[Metric]:
    yield gauge("incus_uptime_seconds", "The daemon uptime in seconds", uptime_s)
    yield gauge("incus_operations_total", "The number of running operations", operations)
    yield gauge("incus_warnings_total", "The number of active warnings", warnings)


def exposition(families: list[Metric]) -> bytes:
    """Return these in Prometheus' text format."""
    from prometheus_client import CollectorRegistry, generate_latest

    class Collected:
        """The library asks a collector."""

        def collect(self) -> Iterator[Metric]:
            """Return what there is."""
            return iter(families)

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Collected())
    return generate_latest(registry)
