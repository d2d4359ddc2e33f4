"""Following a cluster's changes across lost connections.

Owns Change, and where a watcher is in the log; used by Cluster.watch.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from incus_actors.client.answers import opened
from incus_actors.client.errors import DisconnectedError
from incus_actors.client.wire import WATCH

if TYPE_CHECKING:
    from incus_actors.client.cluster import Cluster


AGAIN_S: Final = 0.1  #: a member that can't tell now isn't asked as fast as it can refuse


class _Told(msgspec.Struct):
    path: str
    project: str | None
    time_ms: int
    before: dict[str, Any] | None
    after: dict[str, Any] | None


class _News(msgspec.Struct):
    kind: Literal["change", "at", "reset", "state"]
    position: int
    change: _Told | None = None


class Change(msgspec.Struct, frozen=True):
    """Something has changed. `position`: go on behind it with `since=`, at any member.

    kind: "change": `before` and `after` hold what differs, all of it for what was made (`before` None) or removed (`after`
    None). "reset": the position that you came with is too long ago: forget what you know; everything that matches
    follows, each as "state", then changes again.
    """

    kind: str
    position: int
    path: str = ""
    project: str | None = None
    time_ms: int = 0
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None


_NEWS = msgspec.json.Decoder(_News)


async def watch(cluster: Cluster, pattern: str, since: int | None) -> AsyncIterator[Change]:
    """Give every change behind `since`, in order and once. Raises DisconnectedError when the connection has ended."""
    position = since
    while True:
        query = {"path": pattern} | ({} if position is None else {"since": str(position)})
        try:
            async with cluster.link.call(WATCH, {}, query=query, headers={}) as (answer, talk):
                opened(answer)
                settled = position  #: while a state is being told, a lost connection begins it anew
                while (data := await talk.receive()) is not None:
                    for news in _NEWS.decode_lines(data):
                        settled = position if news.kind in ("reset", "state") else news.position
                        told = news.change
                        if told is not None or news.kind == "reset":
                            yield _change(news, told)
                        position = settled
                        cluster.position = position
        except DisconnectedError:
            if cluster.link.closed:
                raise
            await asyncio.sleep(AGAIN_S)


async def bookmark(cluster: Cluster) -> int:
    """Return how far the log is at the member that answers. Raises DisconnectedError."""
    async with cluster.link.call(WATCH, {}, query={"path": ""}, headers={}) as (answer, talk):
        opened(answer)
        return _NEWS.decode(await talk.receive() or b"").position


def _change(news: _News, told: _Told | None) -> Change:
    if told is None:
        return Change(news.kind, news.position)
    return Change(news.kind, news.position, told.path, told.project, told.time_ms, told.before, told.after)
