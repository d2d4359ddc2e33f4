"""The code that a daemon has not imported yet, as it was when the daemon started (docs/lazy-loading.md).

Owns one file without a name that holds it, and the finder that imports from there; called by daemon.run. Must never let a
daemon mix two releases because the package was upgraded under it.
"""

from __future__ import annotations

import logging
import marshal
import os
import struct
import sys
import tempfile
from collections.abc import Iterator, Mapping
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import MAGIC_NUMBER, cache_from_source, spec_from_file_location
from types import ModuleType
from typing import IO, Final

log = logging.getLogger(__name__)

_PLACE: Final = "/var/tmp"  # noqa: S108 - the file has no name; /tmp is often memory
_NOT_OF_A_DAEMON: Final = frozenset({"__pycache__", "cli", "testing"})
_HEADER: Final = struct.Struct("<4sIII")  #: of a .pyc: magic, flags, time and size of the source (PEP 552)


def keep(package: ModuleType) -> None:
    """Have the modules of `package` imported from now on as they are now. Takes 10 ms if they are compiled. Raises OSError."""
    file = tempfile.TemporaryFile(dir=_PLACE if os.access(_PLACE, os.W_OK) else None)  # noqa: SIM115 - until we end
    extents = {}
    for name, path in _modules(package.__name__, package.__path__[0]):
        if name not in sys.modules:
            extents[name] = path, file.tell(), file.write(_compiled(name, path))
    file.flush()
    sys.meta_path.insert(0, _Finder(file, extents))


def _modules(package: str, directory: str) -> Iterator[tuple[str, str]]:
    """Yield name and path of each."""
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.endswith(".py"):
                yield f"{package}.{entry.name[:-3]}".removesuffix(".__init__"), entry.path
            elif entry.is_dir() and entry.name not in _NOT_OF_A_DAEMON:
                yield from _modules(f"{package}.{entry.name}", entry.path)


def _compiled(name: str, path: str) -> bytes:
    """Return a module's marshalled code: that of its .pyc if Python would take it, which spares us making objects of it."""
    source = os.stat(path)  # noqa: PTH116 - a Path for each would double the time
    try:
        with open(cache_from_source(path), "rb") as cached:  # noqa: PTH123
            if cached.read(_HEADER.size) == _HEADER.pack(MAGIC_NUMBER, 0, int(source.st_mtime), source.st_size):
                return cached.read()
    except OSError as problem:
        log.debug("%s is compiled now: %s", name, problem)
    return marshal.dumps(SourceFileLoader(name, path).get_code(name))


class _Finder:
    """`extents`: module → its source, and where its code begins in `file` and how long it is."""

    def __init__(self, file: IO[bytes], extents: dict[str, tuple[str, int, int]]) -> None:
        self._file = file
        self._extents = extents

    def find_spec(self, name: str, _path: object = None, _target: object = None, /) -> ModuleSpec | None:
        if name not in self._extents:
            return None
        path, offset, size = self._extents[name]
        return spec_from_file_location(name, path, loader=_Loader(name, path, self._file.fileno(), offset, size))


class _Loader(SourceFileLoader):
    """Shows Python a .pyc that fits its source, whatever has become of both."""

    def __init__(self, name: str, path: str, descriptor: int, offset: int, size: int) -> None:
        super().__init__(name, path)
        self._extent = descriptor, size, offset

    def path_stats(self, path: str) -> Mapping[str, int]:
        return {"mtime": 0, "size": 0}

    def get_data(self, path: str) -> bytes:
        if path == self.path:  # the source, for a traceback
            return super().get_data(path)
        return _HEADER.pack(MAGIC_NUMBER, 0, 0, 0) + os.pread(*self._extent)
