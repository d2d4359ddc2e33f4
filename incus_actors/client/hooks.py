"""Answering questions of the cluster: where shall this go, may this happen?

Owns the loop that a hook is for its script; used by Cluster.hook.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from incus_actors.client.answers import opened
from incus_actors.client.errors import DisconnectedError
from incus_actors.client.wire import HOOK
from incus_actors.tasks import spawn

if TYPE_CHECKING:
    from incus_actors.client.cluster import Cluster
    from incus_actors.client.link import Talk

_log = logging.getLogger(__name__)

AGAIN_S: Final = 0.5
Kind = Literal["place", "may", "gone"]
#: Gets the question, returns the answer; None leaves it to the cluster.
Answer = Callable[[dict[str, Any]], Awaitable[Any]]


class _Asked(msgspec.Struct):
    id: int
    question: dict[str, Any]


_decoder = msgspec.json.Decoder(_Asked)


async def serve(cluster: Cluster, query: Mapping[str, str], answer: Answer) -> None:
    """Answer until cancelled, or until the hook is taken away; a lost connection is made again."""
    while True:
        try:
            async with cluster.link.call(HOOK, {}, query=query, headers={}, talk=True) as (begun, talk):
                opened(begun)
                while (data := await talk.receive()) is not None:
                    spawn(_answer(talk, _decoder.decode(data), answer), name="answer of a hook")
                return
        except DisconnectedError:
            if cluster.link.closed:
                raise
            await asyncio.sleep(AGAIN_S)


def _object(body: str) -> dict[str, Any] | None:
    try:
        return msgspec.json.decode(body, type=dict[str, Any])
    except (msgspec.DecodeError, RecursionError):
        return None


async def _answer(talk: Talk, asked: _Asked, answer: Answer) -> None:
    if "body" in asked.question:
        asked.question["body"] = _object(asked.question["body"])
    try:
        found = await answer(asked.question)
    except Exception:  # the cluster decides without it, at once
        _log.exception("a hook has failed")
        found = None
    await talk.send(msgspec.json.encode({"id": asked.id, "answer": found}))
