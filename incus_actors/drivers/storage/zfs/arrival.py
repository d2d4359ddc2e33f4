"""Generations that come in from another member, as datasets in `replicas/`: one for each line (lines.py).

Owns what a stream looks like on this side; a part of generations.py, which writes it. A generation with attached volumes is there when its
own snapshot is, which comes last. Must never give up what is here of a generation for one that has not come whole.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from incus_actors.domain.generations import volume_in
from incus_actors.drivers import commands
from incus_actors.drivers.commands import CommandError
from incus_actors.drivers.storage.generations import PART
from incus_actors.drivers.storage.volume_frames import Unpacking
from incus_actors.drivers.storage.zfs import tools
from incus_actors.drivers.storage.zfs.lines import line_of, snapshot_of

#: As the first line of a stream, in place of the generation that it follows: several streams come, in frames
SEVERAL: Final = PART
NO_BASE: Final = "there is nothing here that it could follow"


class Arrival:
    """One request. `snapshots`: generation or part → its snapshot, the oldest first; `answers`: generation → why it has not come, "" if it has."""

    def __init__(self, replicas: str, snapshots: dict[str, str], destroy: Callable[[str], Awaitable[None]]) -> None:
        self._replicas = replicas
        self._snapshots = snapshots
        self._before = dict(snapshots)
        self._destroy = destroy
        #: line → the dataset in which it comes anew, and the generation that brings it
        self._anew: dict[tuple[str, str], tuple[str, str]] = {}
        self.answers: dict[str, str] = {}

    async def take(self, name: str, chunks: AsyncIterator[bytes]) -> None:
        """Take one generation in. Raises what `chunks` raises, DriverError."""
        before, rest = await _headed(chunks)
        if volume_in(name):  # it has its place in its volume's line, and has travelled with that
            self.answers[name] = "" if name in self._snapshots else "it has not come with its volume"
        elif before == SEVERAL:
            self.answers[name] = await self._several(name, Unpacking(rest))
        else:
            self.answers[name] = await self._receive(name, name, before, rest)

    async def _several(self, generation: str, stream: Unpacking) -> str:
        await stream.head()
        async for name, chunks in stream.parts():
            if name.partition(PART)[0] != generation and not (volume_in(name) and _key(name) == _key(generation)):
                return "It held another generation"
            if problem := await self._receive(generation, name, *await _headed(chunks)):
                return problem
        return "" if generation in self._snapshots else "It held another generation"

    async def _receive(self, generation: str, name: str, before: str, chunks: AsyncIterator[bytes]) -> str:
        dataset = self._snapshots.get(before, "").partition("@")[0]
        if not before:
            dataset = f"{self._replicas}/{uuid.uuid4().hex}"
            self._anew[line_of(name)] = dataset, generation
        elif not self._is_copy(dataset) or line_of(before) != line_of(name):
            return NO_BASE
        snapshot = f"{dataset}@{snapshot_of(name)}"
        try:
            if before and line_of(name)[1] and not await self._go_back(before):
                return NO_BASE
            await commands.feed(chunks, "zfs", "receive", "-u", *(["-F"] if before else []), snapshot)
        except CommandError as error:
            return error.stderr.strip() or str(error)
        self._snapshots.pop(name, None)
        self._snapshots[name] = snapshot
        return ""

    async def _go_back(self, before: str) -> bool:
        """Remove from an attached volume what came for a generation that broke off; return whether `before` is its newest now."""
        dataset = self._snapshots[before].partition("@")[0]
        line = [name for name, snapshot in self._snapshots.items() if snapshot.startswith(f"{dataset}@")]
        later = line[line.index(before) + 1 :]
        if any(PART in name and name.partition(PART)[0] in self._snapshots for name in later):
            return False
        if later:
            await tools.when_free("zfs", "rollback", "-r", self._snapshots[before])
        for name in later:
            del self._snapshots[name]
        return True

    async def settle(self, *, ended: bool) -> None:
        """What has come anew takes the place of what was here of its line, or goes if it isn't whole. Of a stream that broke off (not `ended`)
        the volume itself may be missing: what was here may be all that is left of the instance. Raises DriverError."""
        refused = set()
        for line, (dataset, generation) in sorted(self._anew.items()):  # of each instance its own volume first
            others = {snapshot.partition("@")[0] for name, snapshot in self._before.items() if line_of(name) == line}
            key, attached = line
            if attached:
                whole = self.answers.get(generation) == "" and key not in refused
            else:
                came = [answer for name, answer in self.answers.items() if _key(name) == key]
                whole = bool(came) and not any(came) and (ended or not others)
                if not whole:
                    refused.add(key)
            for gone in others if whole else {dataset}:
                if self._is_copy(gone) and await tools.exists(gone):
                    await self._destroy(gone)

    def _is_copy(self, dataset: str) -> bool:
        return dataset.startswith(f"{self._replicas}/")


def _key(name: str) -> str:
    return line_of(name)[0]


async def _headed(chunks: AsyncIterator[bytes]) -> tuple[str, AsyncIterator[bytes]]:
    """Return the first line of a stream, and what follows it."""
    head = b""
    async for chunk in chunks:
        head += chunk
        if b"\n" in head:
            break
    line, _, begun = head.partition(b"\n")

    async def rest() -> AsyncIterator[bytes]:
        if begun:
            yield begun
        async for chunk in chunks:
            yield chunk

    return line.decode(errors="replace"), rest()
