"""Pools and volumes, as those who decide name them to StorageDriver (base.py): frozen data, made afresh for each call."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct, field

from incus_actors.drivers.base import Config, disk_name

ContentType = Literal["filesystem", "block", "iso"]
#: In the volume of an instance: how it is configured, as a real Incus writes it down and reads it
NOTES: Final = "backup.yaml"


class PoolSpec(Struct, frozen=True):
    """A pool on this member; `config["source"]` may name a directory."""

    name: str
    driver: str = "dir"
    config: Config = field(default_factory=dict)


class VolumeSpec(Struct, frozen=True):
    """`kind`: container, virtual-machine, custom, image. On disk `<pool>/<kind>s/<disk_name>`. `most_bytes`: with more in it, it
    is not even taken in a move; 0: no such end."""

    pool: PoolSpec
    name: str
    project: str = "default"
    kind: str = "container"
    config: Config = field(default_factory=dict)
    content: ContentType = "filesystem"
    most_bytes: int = 0

    @property
    def disk_name(self) -> str:
        """Return the directory name. Names of custom volumes may hold "_", so theirs always begin with the project.

        Raises ValueError for names that could leave their directory.
        """
        if self.kind != "custom":
            return disk_name(self.project, self.name)
        found = f"{self.project}_{self.name}"
        if not self.name or not self.project or set("/\0\n") & set(found) or len(found.encode()) > 200:
            raise ValueError(f"unsafe name {self.name!r}")
        return found

    @property
    def is_disk(self) -> bool:
        """Whether what matters in it is one file, a disk: that has the volume's size then."""
        return self.content != "filesystem" or self.kind == "virtual-machine"

    @property
    def label(self) -> str:
        """Return how messages name it."""
        return f'"{self.name}" in storage pool "{self.pool.name}"'


class FoundVolume(Struct, frozen=True):
    """A volume as it is in a pool, whoever knows of it. `notes`: what an Incus has written down beside an instance (NOTES); `disk_bytes`:
    the size of the disk that it is, 0 for files."""

    kind: str
    disk_name: str
    snapshots: tuple[str, ...] = ()
    notes: bytes = b""
    disk_bytes: int = 0


class Usage(Struct, frozen=True):
    """Bytes and inodes; total 0 means unknown."""

    used_bytes: int
    total_bytes: int
    used_inodes: int = 0
    total_inodes: int = 0
