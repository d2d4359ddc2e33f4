"""Looks at the cluster once a second, complete with members that don't answer.

Owns what is asked and for how long; must never let one silent member hold up the others.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, Protocol

from msgspec.structs import replace

from incus_actors.cli.top.model import Facts, told
from incus_actors.client import Cluster, RefusedError, ScriptError

PATIENCE_S: Final = 2.0
STATE_S: Final = 0.9
_TROUBLE: Final = 500
_ALL: Final = {"all-projects": "1"}


class Source(Protocol):
    """Where the screen has its facts from."""

    async def look(self) -> Facts:
        """Return how things are; what can't be known now is as it was."""

    def news(self) -> AsyncIterator[str]:
        """Give what changes, a line each."""

    async def read(self, name: str, project: str, instance: str) -> Any:
        """Return more of one instance. Raises ScriptError."""

    async def change(self, action: str, project: str, instance: str) -> None:
        """Start, stop or restart an instance. Raises ScriptError."""


class ClusterSource:
    """See Source."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._last = Facts(time.monotonic())

    async def look(self) -> Facts:
        """See Source."""
        problems: list[str] = []

        async def ask(call: str, before: Any, query: Mapping[str, str] | None = None) -> Any:
            try:
                async with asyncio.timeout(PATIENCE_S):
                    return await self._cluster.call(call, query=query or {})
            except (ScriptError, TimeoutError) as problem:
                if not isinstance(problem, RefusedError) or problem.status >= _TROUBLE:
                    problems.append(
                        str(problem) or f"{self._cluster.member} doesn't answer: this is how it was"
                    )  # else this server isn't clustered, or it is a secret
                return before

        last = self._last
        leader = next((str(one["server_name"]) for one in last.members if "database-leader" in one["roles"]), "")

        async def servers() -> tuple[Any, dict[str, Any]]:
            members = await ask("cluster.members.list", last.members, {"recursion": "1"})
            if not members and not problems:
                members = [{"server_name": self._cluster.member, "status": "Online", "roles": ["database-leader"]}]
            online = [str(one["server_name"]) for one in members if one["status"] == "Online"]
            states = zip(online, await asyncio.gather(*map(self._state, online)), strict=True)
            return members, {name: state for name, state in states if state is not None}

        (members, states), instances, operations, warnings, (raft, its, ha) = await asyncio.gather(
            servers(),
            ask("instances.list", last.instances, {"recursion": "2", **_ALL}),
            ask("operations.list", {}, {"recursion": "1", **_ALL}),
            ask("warnings.list", last.warnings, {"recursion": "1"}),
            asyncio.gather(
                ask("internal.raft.get", {}),
                ask("internal.raft.get", {}, {"target": leader} if leader else {}),
                ask("internal.ha.get", {}),
            ),
        )
        self._last = Facts(
            time.monotonic(),
            members,
            states,
            instances,
            [one for found in operations.values() for one in found],
            warnings,
            raft,
            its,
            ha.get("instances", ()),
            problems[0] if len(problems) > 3 else "",
        )
        return self._last if not self._last.problem else replace(self._last, at_s=last.at_s)

    async def _state(self, member: str) -> Any:
        """Return load and memory, None if they don't come: a server without power counts as online for a while."""
        try:
            async with asyncio.timeout(STATE_S):
                return await self._cluster.call("cluster.members.state.get", name=member)
        except (ScriptError, TimeoutError):
            return None

    async def news(self) -> AsyncIterator[str]:
        """See Source."""
        async for change in self._cluster.watch("*"):
            if change.kind == "change" and (line := told(change)):
                yield line

    async def read(self, name: str, project: str, instance: str) -> Any:
        """See Source."""
        return await self._cluster.call(name, project=project, name=instance)

    async def change(self, action: str, project: str, instance: str) -> None:
        """See Source."""
        found = await self._cluster.instance(instance, project=project)
        await {"start": found.start, "stop": found.stop, "restart": found.restart}[action]()
