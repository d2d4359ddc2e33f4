"""A change of a script is in the log before it is done, under the id that the script gave it, and its answer behind it.

Owns both entries. They change no row: what they say is remembered with the answers to proposals (docs/consensus.md 3.11), for a day, on
every member. So a script that has lost its connection may ask anybody, and nobody does the change twice: whoever's entry came first
does it. Must never say that something was done which may not have been.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Final

import msgspec

from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import commit
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    MemberError,
    OutcomeUnknownError,
    UnavailableError,
)
from incus_actors.rest.calls import Answer
from incus_actors.state.apply import TOO_OLD
from incus_actors.state.queries.outcomes import outcome_of
from incus_actors.state.reader import Reader
from incus_actors.state.transactions.rows import note
from incus_actors.tasks import spawn

_log = logging.getLogger(__name__)

ID_BYTES: Final = 16
CLOCK_MS: Final = 600_000  #: so far the time in an id may be from ours
BODY_BYTES: Final = 2 << 10  #: of an answer that is remembered
#: Of those limited to projects: all members keep 200,000 answers, whoever asks for so much
LIMITED_BODY_BYTES: Final = 200
_TEXT: Final = 60  #: characters that are left of a longer error
LOOK_S: Final = 0.1
#: The answer and the news for watchers leave first: the threads of consensus, which write the entry, run before those that carry them
KEEP_AFTER_S: Final = 0.005
_TIME_BYTES: Final = 6

Key = tuple[str, str, bytes]  #: protocol and name of who asks, and the id that was given


class Kept(msgspec.Struct, array_like=True, frozen=True):
    """An answer as it is remembered."""

    status: int
    body: bytes


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(Kept)


class Claims:
    """`daemon` is this one, another after each start; `is_alive(daemon)` whether one that has begun a change may still be at it."""

    def __init__(self, consensus: Consensus, database: Reader, *, daemon: str, is_alive: Callable[[str], bool]) -> None:
        self._consensus = consensus
        self._database = database
        self._daemon = daemon
        self._is_alive = is_alive
        self._keeping: set[asyncio.Task[None]] = set()

    async def begin(self, key: Key, *, frees: bool = False) -> Answer | None:
        """Return None when the change is ours to do now, else what came of it, once that is known.

        Raises BadRequestError for an id that can't be one, OutcomeUnknownError when who was at it has ended, UnavailableError.
        """
        made_ms = int.from_bytes(key[2][:_TIME_BYTES], "big")
        if len(key[2]) != ID_BYTES or abs(made_ms - time.time_ns() // 1_000_000) > CLOCK_MS:
            raise BadRequestError("The id of a change begins with the time at which it is asked for")
        entry = note(self._daemon, frees=frees)
        try:
            outcome = await commit(self._consensus, entry, proposal_id=_id(key, b"begun"))
        except UnavailableError:
            raise
        except MemberError as error:
            if str(error) == TOO_OLD:
                raise ConflictError("This change is too long ago to be repeated") from None
            raise UnavailableError(f"The change can't be noted: {error}") from error
        owner = str(outcome.rows[0][0][0])
        found = self._kept(key)
        while found is None and owner != self._daemon:
            gone = not self._is_alive(owner)
            if gone:
                await self._consensus.read_barrier()
            found = self._kept(key)
            if found is None and gone:
                raise OutcomeUnknownError(
                    "The server that did this has ended in the middle of it: look how far it came"
                )
            await asyncio.sleep(LOOK_S)
        return found

    def _kept(self, key: Key) -> Answer | None:
        outcome = outcome_of(self._database, _id(key, b"ended"))
        if outcome is None:
            return None
        kept = _decoder.decode(outcome.rows[0][0][0])  # type: ignore[arg-type]
        return Answer(kept.status, {}, kept.body)

    def keep(self, key: Key, answer: Callable[[], Awaitable[Answer]], *, limited: bool = False) -> None:
        """Remember what came of a change, when that is known, without anybody waiting for it; for who is `limited` to projects only how it
        ended."""

        async def keeping() -> None:
            try:
                found = await answer()
                await asyncio.sleep(KEEP_AFTER_S)
                body = shortened(found, LIMITED_BODY_BYTES if limited else BODY_BYTES)
                entry = note(_encode(Kept(found.status, body)), frees=True)
                await commit(self._consensus, entry, proposal_id=_id(key, b"ended"))
            except ApiError as problem:
                _log.debug("what came of a change is not remembered: %s", problem)

        task = spawn(keeping(), name="remember a script's change")
        self._keeping.add(task)
        task.add_done_callback(self._keeping.discard)

    def close(self) -> None:
        """Nobody waits for what is still to be remembered."""
        for task in tuple(self._keeping):
            task.cancel()


class _Operation(msgspec.Struct):
    id: str = ""
    status: str = ""
    status_code: int = 0
    err: str = ""


class _Ended(msgspec.Struct):
    metadata: _Operation
    type: str = "async"


class _Refusal(msgspec.Struct):
    error: str = "it failed"
    type: str = "error"


def shortened(answer: Answer, most_bytes: int) -> bytes:
    """Return the body of an answer; of a longer one only how an operation ended, or why there was a refusal."""
    body = answer.body or b""
    if len(body) <= most_bytes:
        return body
    if answer.status < 400 and answer.status != 202:
        return b'{"type":"sync","metadata":null}'
    try:
        if answer.status == 202:
            ended = msgspec.json.decode(body, type=_Ended)
            ended.metadata.err = ended.metadata.err[:_TEXT]
            return msgspec.json.encode(ended)
        return msgspec.json.encode(_Refusal(msgspec.json.decode(body, type=_Refusal).error[:_TEXT]))
    except msgspec.DecodeError:
        return msgspec.json.encode(_Refusal())


def _id(key: Key, what: bytes) -> bytes:
    """Return the id of an entry: who asks is in it, so that nobody can take another one's."""
    protocol, name, given = key
    digest = blake2b(
        b"\0".join((what, protocol.encode(), name.encode())) + b"\0" + given, digest_size=ID_BYTES - _TIME_BYTES
    )
    return given[:_TIME_BYTES] + digest.digest()
