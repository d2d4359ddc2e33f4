"""What a storage pool must be able to do for copies that follow an instance on other members (docs/ha.md 6).

Owns the protocol Generations. A *generation* is a volume as it was at one moment: read-only, complete or not there, under a name that no
other ever has. Implemented beside the drivers whose pools keep moments at no cost; called by actors/copies. Must never decide which
generations are still wanted.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, Protocol, TypeAlias, runtime_checkable

from msgspec import Struct, field

from incus_actors.drivers.storage.specs import PoolSpec, VolumeSpec

DIRECTORY: Final = "replicas"  #: of a pool: where its generations are
PART: Final = "+"  #: between the name of a generation and the key of an attached volume: what it holds of that


def part_of(name: str, volume: str) -> str:
    """Return what `differs`, `made_s` and `promote` call an attached volume in a generation, by its key in Subject."""
    return f"{name}{PART}{volume}"


Work: TypeAlias = Callable[[], Awaitable[None]]
#: Does some work while nothing is written to a volume
Still: TypeAlias = Callable[[Work], Awaitable[None]]


async def at_once(work: Work) -> None:
    """Nobody writes to it anyway."""
    await work()


class Subject(Struct, frozen=True):
    """A volume that is looked at. `last`: its newest generation here, "" without one; `new`: the name of the next; `always`: there is to be a
    next one even if nothing has changed; `busy`: it had changed the last time, so it probably has again. `snapshots`: those that are to be
    kept as generations, too: by their names, under which name. `attached`: other volumes, by keys, that belong to every generation of this one:
    all as they were at the same moment; their snapshots are called "KEY/NAME". `still`: how to have nobody write to it."""

    volume: VolumeSpec
    last: str
    new: str
    always: bool = False
    busy: bool = False
    snapshots: Mapping[str, str] = field(default_factory=dict)
    attached: Mapping[str, VolumeSpec] = field(default_factory=dict)
    still: Still = at_once


class Captured(Struct, frozen=True):
    """What was found, by the names of the next generations: `made` are there now; `failed` says why one is not, though its volume has perhaps
    changed; `gone`: of those the last one is not there any more, nor what came after the snapshot that was restored. The others have not changed."""

    made: Collection[str]
    failed: Mapping[str, str]
    gone: Collection[str] = ()


@runtime_checkable
class Weighs(Protocol):
    """Generations that can take more room than what they were sent from: holes and pieces of compressed files may be written out."""

    async def weight(self, pool: PoolSpec, name: str) -> int:
        """Return the bytes that a generation holds. Raises DriverError."""


class Generations(Protocol):
    """Nothing of this touches a volume, but `promote`, which makes one. `attaches`: whether a generation can have attached volumes. `every_ms`:
    copies follow so seldom, as each moment costs time; 0: as often as anybody likes. `any_order`: `difference` takes any two, also an older
    generation behind a later snapshot."""

    attaches: bool
    any_order: bool
    every_ms: int

    async def there(self, pool: PoolSpec) -> list[str]:
        """Return the names of all complete generations, sorted."""

    async def made_s(self, pool: PoolSpec, name: str) -> float | None:
        """Return when a generation was made here, or began to come, in seconds since 1970; None if it isn't there."""

    async def capture(self, pool: PoolSpec, subjects: Sequence[Subject]) -> Captured:
        """Keep what has changed as new generations. What is written before the call is in them. Raises DriverError."""

    def difference(
        self, pool: PoolSpec, name: str, before: str, to: int = 0, base: str = "", /
    ) -> AsyncGenerator[bytes, None]:
        """Yield what makes the generation `before`, "" for nothing, to `name` on the member `to`. Attached volumes are sent as their difference to
        those of `base`, if given: a snapshot of the user's has none. Raises DriverError, at the end too."""

    async def take_in(
        self, pool: PoolSpec, parts: AsyncIterator[tuple[str, AsyncIterator[bytes]]]
    ) -> Mapping[str, str]:
        """Make generations of what `difference` yields elsewhere; return name → "" when it is there and on the disk, else why not. Raises what
        `parts` raises; what is incomplete is gone then."""

    async def drop(self, pool: PoolSpec, names: Collection[str]) -> Collection[str]:
        """Remove generations; return those that can't go yet, as they are being sent. Idempotent. Raises DriverError."""

    async def differs(self, pool: PoolSpec, name: str, volume: VolumeSpec) -> bool:
        """Return whether a volume holds anything that this generation of it does not. One that was made of a generation, and never written to
        since, does not. Raises DriverError."""

    async def whose(self, volume: VolumeSpec) -> Collection[str]:
        """Return what begins the names of the generations here that are of this very volume: one instance's, or nobody knows. Raises DriverError."""

    async def promote(self, pool: PoolSpec, name: str, volume: VolumeSpec, snapshots: Mapping[str, str]) -> None:
        """Make a volume of a generation, complete or not at all, and its snapshots (by their names) of others; those that are not there are left
        out. Raises DriverError when there is a volume of that name."""
