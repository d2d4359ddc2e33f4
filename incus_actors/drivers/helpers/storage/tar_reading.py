"""What tarfile needs to see an archive as tar does: its true end, and files with holes.

Used by archive_helper.py; must never judge an entry.
"""

import tarfile
from typing import IO, Any

HEADER_BYTES_MAX = 1 << 20  #: of pax records, or one of GNU's long names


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
    """Files with holes as tar reads them. Raises MemoryError for a header that is too large to be read whole, as tarfile does."""

    def _proc_member(self, archive: tarfile.TarFile) -> Any:
        if self.type in b"xXgLK" and not 0 <= self.size <= HEADER_BYTES_MAX:
            raise MemoryError
        return super()._proc_member(archive)  # type: ignore[misc]

    def _proc_gnusparse_10(self, entry: tarfile.TarInfo, said: dict[str, str], archive: tarfile.TarFile) -> None:
        # With a size of its own (from 8 GiB on) tarfile would count the list of holes twice, and miss the next header
        if "size" not in said:
            super()._proc_gnusparse_10(entry, said, archive)  # type: ignore[misc]
