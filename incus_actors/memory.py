"""How glibc gives memory of this process back to the machine.

Owns three settings of malloc, made before the first thread starts; called by the daemon's command line, its collector, and around streams of volumes. By default glibc
keeps a pool for every thread and returns hardly anything: a daemon with ten threads then holds megabytes that it freed.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_THRESHOLD_BYTES: Final = 64 << 10
_STREAMING_BYTES: Final = 16 << 20
_libc: Final = ctypes.CDLL(None)
_streams: Final[list[None]] = []  #: one for each that is under way


def keep_small() -> bool:
    """Use one pool, and return what is free above 64 KiB. Returns False where malloc can't be told (no glibc)."""
    return _tell(_M_ARENA_MAX, 1) and _return_above(_THRESHOLD_BYTES)


@contextmanager
def streaming() -> Iterator[None]:
    """Keep free memory meanwhile: a stream needs a few large buffers again and again, and getting each from the kernel costs more than
    encrypting it. For the event loop's thread."""
    if not _streams:
        _return_above(_STREAMING_BYTES)
    _streams.append(None)
    try:
        yield
    finally:
        _streams.pop()
        if not _streams and _return_above(_THRESHOLD_BYTES):
            give_back()


def give_back() -> None:
    """Return free pages in the middle of the pool, too: by itself glibc returns only its end."""
    if not _streams and hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(0)


def untie(error: BaseException | None) -> None:
    """Let an error that an object keeps forget where it arose. That is a cycle: the object's buffers would stay until the next collection."""
    if error is not None:
        error.__traceback__ = error.__context__ = None


def _return_above(size: int) -> bool:
    return _tell(_M_TRIM_THRESHOLD, size) and _tell(_M_MMAP_THRESHOLD, size)


def _tell(setting: int, value: int) -> bool:
    return hasattr(_libc, "mallopt") and _libc.mallopt(setting, value) == 1
