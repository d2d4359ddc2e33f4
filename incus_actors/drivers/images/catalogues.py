"""The catalogues of image servers: read once, then asked for again only when they have changed.

Owns what is kept of them in memory. Used by `RemoteImages`; must never keep more than fits, nor let those who are limited to projects take
away what others have read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import responses
from typing import Final, Generic, TypeVar
from urllib.parse import quote

import msgspec

from incus_actors.domain import simplestreams
from incus_actors.domain.simplestreams import Catalogue, StreamError, StreamImage
from incus_actors.drivers.images.reading import Said
from incus_actors.drivers.images.web import Way, Web, WebError
from incus_actors.errors import MemberError

T = TypeVar("T")

_INDEX_BYTES_MAX: Final = 4 << 20
_LISTS_BYTES_MAX: Final = 64 << 20  #: of one server, all together
_LISTS_MAX: Final = 8
_CATALOGUES_MAX: Final = 8
#: Of all catalogues that are kept, as they came: for callers who are limited to projects, and for others.
_KEPT_BYTES_MAX: Final[Mapping[bool, int]] = {True: 32 << 20, False: 64 << 20}
#: Not the threads that all other work needs, and one alone: several that compute leave the event loop no turn
_OF_TENANTS: Final = ThreadPoolExecutor(1, "catalogues")


class _Document(msgspec.Struct, Generic[T], frozen=True):
    """What was in a document. `headers` ask whether it has changed."""

    content: Sequence[T]
    size_bytes: int
    headers: Mapping[str, str]


class Kept(msgspec.Struct):
    """The catalogue of a server, and why it could not be compared with the server's the last time."""

    catalogue: Catalogue = msgspec.field(default_factory=lambda: Catalogue(()))
    problem: MemberError | None = None
    index: _Document[str] | None = None
    lists: Mapping[str, _Document[StreamImage]] = msgspec.field(default_factory=dict)
    lock: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)

    @property
    def size_bytes(self) -> int:
        """Return about how much memory it takes."""
        return sum(document.size_bytes for document in self.lists.values())


class Catalogues:
    """One per daemon."""

    def __init__(self, web: Web) -> None:
        self._web = web
        self._kept: dict[tuple[str, Way], Kept] = {}  #: what was asked for last is last

    async def read(self, server: str, way: Way, fingerprint: str, said: Said) -> Kept:
        """Return all images of a server; while it can't answer, what it said before will do. A whole `fingerprint` means the same for ever:
        nobody is asked then."""
        key = (server.rstrip("/"), Way(way.confined, way.certificate))
        kept = self._kept.pop(key, None) or Kept()
        self._kept[key] = kept
        if kept.catalogue.has(fingerprint):
            return kept
        try:
            async with kept.lock:  # those who come meanwhile are answered by one question more, not by one each
                await self._refresh(kept, server, way, said)
                kept.problem = None
        except (StreamError, WebError) as error:
            kept.problem = type(error)(str(error))  # the error itself knows where it arose, and all that was read there
        finally:
            self._forget(confined=way.confined)
        return kept

    async def _refresh(self, kept: Kept, server: str, way: Way, said: Said) -> None:
        index = await self._document(
            below(server, simplestreams.INDEX_PATH),
            way,
            kept.index,
            simplestreams.product_lists,
            _INDEX_BYTES_MAX,
            said,
        )
        lists, left = dict[str, _Document[StreamImage]](), _LISTS_BYTES_MAX
        for path in index.content[:_LISTS_MAX]:
            known = kept.lists.get(path)
            lists[path] = await self._document(below(server, path), way, known, simplestreams.images, left, said)
            left -= lists[path].size_bytes
        if list(lists) != list(kept.lists) or any(lists[path] is not kept.lists[path] for path in lists):
            found = [image for one in lists.values() for image in one.content]
            kept.catalogue = await _computed(way, lambda: Catalogue(found))
        kept.index, kept.lists = index, lists

    async def _document(
        self,
        url: str,
        way: Way,
        known: _Document[T] | None,
        read: Callable[[bytes], Sequence[T]],
        limit_bytes: int,
        said: Said,
    ) -> _Document[T]:
        headers = {} if known is None else known.headers
        answer = await self._web.get(url, way, limit_bytes=limit_bytes, headers=headers, said=said)
        if answer.status == 304 and known is not None:
            return known
        if answer.status != 200:
            raise StreamError(f"Unable to fetch {url}: {answer.status} {responses.get(answer.status, '')}")
        wanted = (("If-None-Match", "Etag"), ("If-Modified-Since", "Last-Modified"))
        asking = {ask: answer.headers[name] for ask, name in wanted if name in answer.headers}
        try:
            content = await _computed(way, lambda: read(answer.body))
        except StreamError as error:
            raise StreamError(f'Failed decoding stream JSON from "{url}": {error}') from error
        return _Document(content, len(answer.body), asking)

    def _forget(self, *, confined: bool) -> None:
        """Keep no more than there is room for: what was asked for last."""
        alike = [key for key in self._kept if key[1].confined == confined]
        size = sum(self._kept[key].size_bytes for key in alike)
        for key in alike:
            if len(alike) <= _CATALOGUES_MAX and size <= _KEPT_BYTES_MAX[confined]:
                return
            alike = alike[1:]
            size -= self._kept.pop(key).size_bytes


async def _computed(way: Way, work: Callable[[], T]) -> T:
    return await asyncio.get_running_loop().run_in_executor(_OF_TENANTS if way.confined else None, work)


def below(server: str, path: str) -> str:
    """Return the address of a server's file."""
    return f"{server.rstrip('/')}/{quote(path.lstrip('/'), safe='/:%')}"
