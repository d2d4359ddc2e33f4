"""What the actors of instances ask of leases, and the answers where there are none."""

from __future__ import annotations

from typing import Protocol

from incus_actors.drivers.base import InstanceSpec
from incus_actors.state.queries.instances import InstanceRecord


class LeaseGate(Protocol):
    """What every start of an instance passes (actors/leases/keeper.py)."""

    async def admit(self, record: InstanceRecord, spec: InstanceSpec) -> None:
        """Return when it may be started. Raises UnavailableError, DriverError."""

    async def expect(self, instance_id: int, spec: InstanceSpec) -> None:
        """Before devices are plugged in: have the nics of `spec` cut off, too, when its lease ends. Raises DriverError."""

    async def ended(self, instance_id: int) -> None:
        """Nothing of it runs here any more."""

    def holds(self, instance_id: int) -> bool:
        """Return whether it is frozen, and ended, when another member has begun it."""

    async def token(self) -> str:
        """Return what names this daemon when it gives an instance away, "" if it has none within some seconds."""


class NoLeases:
    """Nothing is ever taken over: tests, and the time before the daemon is built."""

    async def admit(self, record: InstanceRecord, spec: InstanceSpec) -> None:
        """Anything may start."""

    async def expect(self, instance_id: int, spec: InstanceSpec) -> None:
        """Nothing is cut off."""

    async def ended(self, instance_id: int) -> None:
        """Do nothing."""

    def holds(self, instance_id: int) -> bool:
        """Nobody holds anything."""
        return False

    async def token(self) -> str:
        """Nothing is given away by itself."""
        return ""
