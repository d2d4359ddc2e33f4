"""What tarfile needs to see an archive as tar does: its true end, and files with holes.

Used by archive_helper.py; must never judge an entry.
"""

import tarfile
from typing import IO, Any


class Tail:
    """A stream that counts, and remembers where its zeros began: a good tar ends in zeros, a bomb never ends."""

    def __init__(self, source: IO[bytes], check: Any) -> None:
        self.source = source
        self.zeros_from = 0
        self.total = 0
        self.check = check

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes."""
        data = self.source.read(size)
        if data:
            if filled := len(data.rstrip(b"\0")):
                self.zeros_from = self.total + filled
            self.total += len(data)
            self.check(self.total)
        return data


class Entry(tarfile.TarInfo):
    """Files with holes as tar reads them."""

    def _proc_gnusparse_10(self, entry: tarfile.TarInfo, said: dict[str, str], archive: tarfile.TarFile) -> None:
        # With a size of its own (from 8 GiB on) tarfile would count the list of holes twice, and miss the next header
        if "size" not in said:
            super()._proc_gnusparse_10(entry, said, archive)  # type: ignore[misc]
