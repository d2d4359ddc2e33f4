"""How generations on btrfs are made: which volumes have changed, and one moment of those that belong together.

Owns the order of the snapshots, and the mark of a generation that is being made. Called by generations.py, in threads; must never leave a
part of a generation without that mark.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

from msgspec import Struct

from incus_actors.drivers.storage.btrfs import calls as kernel
from incus_actors.drivers.storage.btrfs.nested import Nested
from incus_actors.drivers.storage.generations import PART, Captured, Subject, part_of

_TOGETHER: Final = 12  #: snapshots that are made at the same moment wait for one commit of the file system
#: For so long all subjects of a call together may try again to have one moment of their volumes: others' copies wait for them
_AGAIN_S: Final = 0.3
_NESTED_S: Final = 2.0  #: and so long for the subvolumes inside one volume; the next call goes on with them


class Sources(Struct, frozen=True):
    """Where a subject is: its volume, its snapshots (→ their names as generations), and what is attached, by keys."""

    volume: Path
    snapshots: Mapping[Path, str]
    attached: Mapping[str, Path]

    def of(self, name: str) -> dict[str, Path]:
        """Return what a generation consists of → which volume that is of. The volume itself is first: programs write more to what is attached."""
        return {name: self.volume, **{part_of(name, key): path for key, path in self.attached.items()}}


def remove(directory: Path, names: Iterable[str]) -> set[str]:
    """First the generation itself: what is left of it without that is none. Return those that stay, whole or in part: somebody is being sent
    them."""
    names, stay = set(names), set[str]()
    there = [entry.name for entry in directory.iterdir() if entry.name.partition(PART)[0] in names]
    for name in sorted({*names, *there}):
        if (whole := name.partition(PART)[0]) in stay:
            continue
        try:
            if name.endswith(PART):
                (directory / name).unlink()
            else:
                kernel.destroy(directory / name)
        except FileNotFoundError:
            continue
        except PermissionError:
            stay.add(whole)
    return stay


def has_changed(generation: kernel.Subvolume, volume: kernel.Subvolume) -> bool:
    """Whether a volume is not what a generation has kept: it is another subvolume, or was written to in a later transaction."""
    return generation.parent_uuid != volume.uuid or volume.changed > generation.made


def capture(nested: Nested, directory: Path, subjects: Sequence[Subject], sources: Mapping[str, Sources]) -> Captured:
    """Those that have probably changed first, all at the same moment; then the sync that shows who else has."""
    made: set[str] = set()
    failed: dict[str, str] = {}
    patience = _Patience()

    def keep(subject: Subject) -> None:
        source = sources[subject.new]
        try:
            for path, name in source.snapshots.items():
                if not (directory / name).exists():
                    _keep(nested, directory, name, Sources(path, {}, {}), patience, None)
            _keep(nested, directory, subject.new, source, patience, None if subject.always else _NESTED_S)
            made.add(subject.new)
        except OSError as error:
            failed[subject.new] = _reason(error)

    at_once = [subject for subject in subjects if subject.busy or subject.always or not subject.last]
    _together(keep, at_once)
    if not all(subject.always for subject in subjects):  # else nobody asks who has changed
        kernel.settle(directory)
    later = []
    for subject in subjects:
        if subject in at_once:
            continue
        try:
            if _is_another(nested, directory, subject.last, sources[subject.new]):
                later.append(subject)
        except OSError as error:
            failed[subject.new] = _reason(error)
    _together(keep, later)
    for subject in at_once:
        if subject.new in made and subject.last and not subject.always and _is_same(nested, directory, subject):
            made.discard(subject.new)
            remove(directory, [subject.new])
    nested.sweep_pieces()
    return Captured(made, failed)


@lru_cache(maxsize=4096)
def _kept(path: Path) -> kernel.Subvolume:
    """Return what is known of a generation that is whole: it never changes, nor is there another one of that name. Raises OSError."""
    return kernel.about(path)


def _is_another(nested: Nested, directory: Path, last: str, source: Sources) -> bool:
    """Return whether anything has changed since the `last` generation, or was attached. Raises OSError."""
    for name, volume in source.of(last).items():
        found = kernel.about(volume)
        if PART in name and not (directory / name).is_dir():
            return True
        if has_changed(_kept(directory / name), found) or nested.changed_inside(directory / name, volume):
            return True
    return False


class _Patience(Struct):
    """What is left of _AGAIN_S."""

    left_s: float = _AGAIN_S


def _keep(
    nested: Nested, directory: Path, name: str, source: Sources, patience: _Patience, within_s: float | None
) -> None:
    """Make a generation, whole or not at all. `within_s`: see Nested.clone_whole. Raises OSError."""
    if not source.attached and not nested.has_any(source.volume):
        kernel.snapshot(source.volume, directory / name)
        return
    try:
        _keep_together(partial(nested.clone_whole, within_s=within_s), directory, name, source, patience)
    except OSError:
        remove(directory, [name])
        raise


def _keep_together(
    clone: Callable[[Path, Path], None], directory: Path, name: str, source: Sources, patience: _Patience
) -> None:
    """Keep a volume and what is attached as they were at the moment of the last snapshot: what was changed since its own one is kept anew. What a
    program knows to be on the disk is in them in that order, as after a power cut, and nobody has to stand still for it. Raises OSError."""
    volumes = source.of(name)
    mark, kept, due = directory / f"{name}{PART}", list[str](), list(volumes)
    mark.touch(0o600)
    while patience.left_s > 0 or len(kept) < len(volumes):
        began, part = time.monotonic(), due.pop(0)
        if part in kept:
            kept.remove(part)
            kernel.destroy(directory / part)
            clone(volumes[part], directory / part)
            patience.left_s -= time.monotonic() - began
        else:
            clone(volumes[part], directory / part)
        kept.append(part)
        due = due or [
            one for one in kept[:-1] if has_changed(kernel.about(directory / one), kernel.about(volumes[one]))
        ]
        if not due:
            mark.unlink()
            return
    raise OSError("its volumes are written to all the time: there is no moment of all of them")


def _is_same(nested: Nested, directory: Path, subject: Subject) -> bool:
    for part in ("", *(part_of("", key) for key in subject.attached)):
        paths = [directory / f"{name}{part}" for name in (subject.last, subject.new)]
        try:
            (before, had), (after, has) = ((kernel.about(path), nested.entries_of(path)) for path in paths)
        except OSError:
            return False
        if before.parent_uuid != after.parent_uuid or after.changed > before.made or had != has:
            return False
    return True


def _together(work: Callable[[Subject], None], subjects: Sequence[Subject]) -> None:
    """Those with attached volumes last, and alone: nobody else's snapshots are to be between theirs."""
    alone = [subject for subject in subjects if subject.attached or len(subjects) == 1]
    if len(alone) < len(subjects):
        with ThreadPoolExecutor(min(_TOGETHER, len(subjects)), "btrfs-snapshot") as threads:
            list(threads.map(work, [subject for subject in subjects if subject not in alone]))
    for subject in alone:
        work(subject)


def _reason(error: OSError) -> str:
    """Return it without its path, which is the host's: tenants read this in their lists."""
    return error.strerror or str(error)
