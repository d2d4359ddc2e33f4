"""A change of a network that this member can't live with, or that cuts it off from the others, is taken back by the member itself.

Owns the look after each change whether the cluster can still be reached, and the way back: first on the machine, then,
when the others are in reach again, in the rows. Used by NetworkActor. Must never leave a member that only its console
can reach.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from incus_actors import lazy
from incus_actors.actors.host import Host
from incus_actors.drivers.networks.bridge import NetworkDriver, NetworkSpec
from incus_actors.errors import BadRequestError, MemberError, UnavailableError
from incus_actors.model.transaction import Transaction
from incus_actors.state.queries.networks import NetworkRow
from incus_actors.state.transactions import networks as transactions

with lazy.imports():
    from incus_actors.domain.networks.networks import check_interfaces
    from incus_actors.model import network_keys

_log = logging.getLogger(__name__)

CONFIRM_S: Final = 5.0  #: longer than an election takes
CUT_OFF: Final = "The change cut this server off from its cluster and was taken back"

Config = Mapping[str, str]


class Rollback:
    """Remembers which configurations of networks were taken back, until their rows are others."""

    def __init__(self, host: Host, driver: NetworkDriver) -> None:
        self._host = host
        self._driver = driver
        self._refused: dict[str, tuple[Config, Config, str]] = {}  #: name → (what was refused, what was before, why)

    def refuses(self, spec: NetworkSpec) -> str:
        """Return why a network can't have what it would get again, "" if it can; any other configuration ends the matter."""
        refused = self._refused.get(spec.name)
        if refused is not None and refused[0] != spec.config:
            del self._refused[spec.name]
            return ""
        return "" if refused is None else refused[2]

    def check(self, before: NetworkSpec, now: NetworkSpec) -> None:
        """Raise BadRequestError for a change that this machine's other interfaces forbid; nothing is done then."""
        changed = {key: value for key, value in now.config.items() if before.config.get(key) != value}
        try:
            check_interfaces(now.name, changed, self._driver.other_subnets(now.name))
        except BadRequestError as error:
            self._refused[now.name] = (now.config, before.config, str(error))
            raise

    async def confirm(self, before: NetworkSpec, now: NetworkSpec) -> None:
        """Return if the cluster is in reach after a change; else undo that here and raise MemberError."""
        try:
            await self._host.consensus().read_barrier(timeout_s=CONFIRM_S)
        except UnavailableError as error:
            _log.error("network %s goes back: with its new configuration %s", now.name, error)
            self._refused[now.name] = (now.config, before.config, CUT_OFF)
            await self._driver.ensure(replace(before, hosts=now.hosts))
            raise MemberError(CUT_OFF) from error

    def undoing(self, row: NetworkRow) -> Transaction:
        """Return what gives the rows of a refused network their configuration of before. Conflict "changed"."""
        own = self._host.member_id()
        shared, local = network_keys.split(self._refused[row.name][1])
        present = row.local.get(own, {})
        hidden = {key: value for key, value in present.items() if key.startswith(transactions.HIDDEN_PREFIX)}
        return transactions.update(
            row.id,
            row.name,
            (row.description, row.config, present),
            (row.description, shared, {**hidden, **local}),
            own,
        )
