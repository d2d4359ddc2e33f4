"""A split image as it travels: a multipart form of `metadata` and `rootfs`, which a stranger may have written.

Owns what is read of one besides its files. Used for uploads, and for the answers of other servers; must never raise anything but ValueError for
what a form says.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from aiohttp import BodyPartReader, MultipartReader
from aiohttp.http_exceptions import BadHttpMessage, PayloadEncodingError

_INVALID: Final = "Invalid multipart image"
LINES_MAX: Final = 100  #: before and between the parts
_CHUNK_BYTES: Final = 256 << 10


class ImageForm(MultipartReader):
    """Made of the headers and the content of a message. Raises ValueError if they name no boundary."""

    _lines = 0

    async def _readline(self) -> bytes:
        """The first boundary is looked for as long as lines come, and these count for no limit."""
        self._lines += 1
        if self._lines > LINES_MAX:
            raise ValueError("too many lines before a boundary")
        return await super()._readline()

    async def part(self, *names: str) -> AsyncIterator[bytes]:
        """Yield the next part, which has one of these names. Raises ValueError, and what the connection does."""
        try:
            part = await self.next()
            if isinstance(part, BodyPartReader) and part.name in names:
                while chunk := await part.read_chunk(_CHUNK_BYTES):
                    yield chunk
                return
        except PayloadEncodingError:
            raise
        except (ValueError, BadHttpMessage, RuntimeError, AssertionError) as error:  # aiohttp has all for a bad form
            raise ValueError(f"{_INVALID}: {str(error)[:200]}") from error
        raise ValueError(_INVALID)
