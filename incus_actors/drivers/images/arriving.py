"""An image file that is still being written: how far it has come, for the program that unpacks it meanwhile.

Owns the few numbers that the receiver, the event loop and helpers/arriving_helper.py share. Made by the receiver of images; must
never be taken for an image: only when `is_sound` were these the bytes that the fingerprint promises.
"""

from __future__ import annotations

import os
import struct
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from incus_actors.drivers.base import DriverError

#: Bytes so far, where an end begins that came first (0: none), state; and how much the program has read.
_PROGRESS: Final = struct.Struct("=QQQ")
_READ_AT: Final = _PROGRESS.size
COMING, WHOLE, FAILED = range(3)
PAGE_BYTES: Final = 4096  #: who reads it is given whole ones


class Arrival:
    """One file. Written to by the receiver's thread; its descriptors are closed when it has ended and nobody reads it."""

    def __init__(self, path: Path, size_bytes: int) -> None:
        self.directory = path.parent
        self.size_bytes = size_bytes  #: 0: not known yet
        self.file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self.progress = os.memfd_create("arrival", os.MFD_CLOEXEC)
        self.is_sound = False
        self.end_at = 0
        self._spoilt = False
        self._readers = 0
        self._has_ended = False
        self._close = weakref.finalize(self, _close, self.file, self.progress)
        self.came(0)

    def came(self, done_bytes: int, state: int = COMING) -> None:
        """Say how much is there."""
        os.pwrite(self.progress, _PROGRESS.pack(done_bytes, self.end_at, FAILED if self._spoilt else state), 0)

    def came_first(self, begin: int) -> None:
        """Say that everything from a byte on, the first one of a page, is there already."""
        self.end_at = begin

    @property
    def is_spoilt(self) -> bool:
        """Return whether somebody may have read other bytes than those that came."""
        return self._spoilt

    def spoil(self) -> None:
        """What came first was not what came then: whoever has read it has read something else."""
        self._spoilt = True

    def end(self, done_bytes: int, *, is_sound: bool) -> None:
        """Say that nothing more will come."""
        self.is_sound = is_sound and not self._spoilt
        self.came(done_bytes, WHOLE if is_sound else FAILED)
        self._has_ended = True
        self._close_unless_read()

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Keep the descriptors open in this block. Raises DriverError if they are closed already."""
        if not self._close.alive:
            raise DriverError("nothing arrives any more")
        self._readers += 1
        try:
            yield
        finally:
            self._readers -= 1
            self._close_unless_read()

    def _close_unless_read(self) -> None:
        """A file that was removed takes its room until it is closed."""
        if self._has_ended and not self._readers:
            self._close()

    def bytes_read(self) -> int:
        """Return how much of the file has been read."""
        return int.from_bytes(os.pread(self.progress, 8, _READ_AT), "little")


def _close(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
