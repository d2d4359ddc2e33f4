"""What each driver keeps of an instance beside its volume: its own directory, and that of its logs."""

from __future__ import annotations

import asyncio
import os
import shutil

from incus_actors import lazy
from incus_actors.drivers.base import InstanceSpec

with lazy.imports():
    from incus_actors.drivers import templates

_YIELDED = "name-yielded"


def make_directories(spec: InstanceSpec) -> None:
    """Make those that aren't there."""
    for directory in (spec.instance_dir, spec.log_dir):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)


def has_yielded_name(spec: InstanceSpec) -> bool:
    """Return whether an instance was last started beside another one that had its name in DNS."""
    return (spec.instance_dir / _YIELDED).exists()


def note_name(spec: InstanceSpec, *, yielded: bool) -> None:
    """Note that, also for the next daemon. Raises OSError."""
    if yielded:
        make_directories(spec)
        (spec.instance_dir / _YIELDED).touch()
    else:
        (spec.instance_dir / _YIELDED).unlink(missing_ok=True)


def rename_directories(spec: InstanceSpec, new: InstanceSpec) -> None:
    """Bring them to where `new` has them, and note in the volume that its templates are to be filled in again. A new instance's still are."""
    volume = new.volume_dir if new.volume_dir.is_dir() else spec.volume_dir
    # The way back of a rename that a full volume has refused must not fail for the same reason
    in_place = new.instance_dir.exists() and not spec.instance_dir.exists()
    # One that has lost its volume must get through this, too, or nobody could remove it
    if volume.is_dir() and not in_place and not os.path.lexists(volume / templates.MARKER):
        make_directories(spec)  # the way back is known by them, and one that has just come has none
        templates.mark(volume, "rename")
    for old, target in ((spec.instance_dir, new.instance_dir), (spec.log_dir, new.log_dir)):
        if old.exists() and not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            old.rename(target)


async def remove_directories(spec: InstanceSpec) -> None:
    """Remove them with all that is in them."""
    for directory in (spec.instance_dir, spec.log_dir):
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
