"""How generations are written down in ZFS: the names and properties of snapshots, and what follows from a list of them.

Owns those names; pure. A *line* is the snapshots of one volume, in the order of their making: an instance has one for its own volume, and one
for each that is attached. Used by generations.py and arrival.py.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from msgspec import Struct

from incus_actors.domain.generations import newest, of, position, volume_in
from incus_actors.drivers.storage.generations import PART

COPY: Final = "copy-"  #: begins the names of snapshots that are generations
USERS: Final = "snapshot-"
KEPT: Final = "incus-actors:generation"  #: of a user's snapshot: which generation it is
_PART: Final = "_"  #: ZFS takes no PART in names


class Line(Struct, frozen=True):
    """A snapshot of a dataset, or ("") what was written since the last. `written`: bytes since the one before, None if nobody knows."""

    dataset: str
    name: str
    kept: str
    written: int | None = None

    @property
    def full(self) -> str:
        """As ZFS knows it."""
        return f"{self.dataset}@{self.name}"

    @property
    def generation(self) -> str:
        """Which generation it is, or which part of one; "" for none."""
        if self.name.startswith(COPY):
            return self.name.removeprefix(COPY).replace(":", "@", 1).replace(_PART, PART)
        return self.kept


def parse(text: str) -> list[Line]:
    """Read `zfs list -H -o name,KEPT` with `written` or without."""
    found = []
    for line in text.splitlines():
        name, kept, *written = line.split("\t")
        dataset, _, snapshot = name.partition("@")
        size = int(written[0]) if written and written[0].isdigit() else None
        found.append(Line(dataset, snapshot, "" if kept == "-" else kept, size))
    return found


def written_since(later: Sequence[Line]) -> int | None:
    """Return how much was written in all since what is before these lines, None if nobody knows."""
    sizes = [line.written for line in later]
    return None if None in sizes else sum(size for size in sizes if size is not None)


def snapshot_of(generation: str) -> str:
    """Return the name of the snapshot that is a generation, or a part of one."""
    return COPY + generation.replace("@", ":", 1).replace(PART, _PART)


def line_of(name: str) -> tuple[str, str]:
    """Return the keys of the instance and of the attached volume ("": its own) that a generation or part is of."""
    return name.partition("@")[0], name.partition(PART)[2] or volume_in(name)


def strays(names: Collection[str], *, at_rest: bool) -> set[str]:
    """Return the parts whose generation is not among these names. Unless `at_rest`, those newer than all of their instance are none: parts
    are made, and come, before their generation."""
    whole = [name for name in names if PART not in name]
    found = {name for name in names if name.partition(PART)[0] not in whole}
    return {name for name in found if at_rest or position(name) < position(newest(of(line_of(name)[0], whole)))}
