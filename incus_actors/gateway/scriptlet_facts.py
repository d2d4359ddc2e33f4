"""What a member knows of itself, asked for on any other: hardware, load, pools.

Owns the way there, over HTTPS with the member certificates (docs/design.md D9). Used by the placement scriptlet; must never
ask a member that counts as offline.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

import aiohttp
import msgspec

from incus_actors.errors import MemberError, MemberUnreachableError
from incus_actors.gateway.forwarding import NOT_READY

if TYPE_CHECKING:
    from incus_actors.gateway.forwarding import Forwarder
    from incus_actors.gateway.routing import Routing
    from incus_actors.services.cluster.members import MembersService
    from incus_actors.services.server.info import ServerInfoService

ANSWER_S: Final = 5.0


class ScriptletFacts:
    """See services.instances.scriptlet.FactsSource."""

    def __init__(
        self, forwarder: Forwarder, routing: Routing, members: MembersService, server: ServerInfoService
    ) -> None:
        self._forwarder = forwarder
        self._routing = routing
        self._members = members
        self._server = server

    async def resources(self, member_id: int) -> Mapping[str, Any]:
        """Return the hardware of a member. Raises MemberError."""
        if self._routing.is_here(member_id):
            return await self._server.resources()
        return await self._ask(member_id, "/1.0/resources")

    async def state(self, member_id: int) -> Mapping[str, Any]:
        """Return load, memory and pools of a member. Raises MemberError."""
        if self._routing.is_here(member_id):
            found: Mapping[str, Any] = msgspec.to_builtins(await self._members.state())
            return found
        name = quote(self._routing.name_of(member_id) or "", safe="")
        return await self._ask(member_id, f"/1.0/cluster/members/{name}/state")

    async def _ask(self, member_id: int, path: str) -> Mapping[str, Any]:
        if reason := self._forwarder.offline(member_id):
            raise MemberUnreachableError(f"{NOT_READY}: {reason}")
        timeout = aiohttp.ClientTimeout(total=ANSWER_S)
        url, session = self._forwarder.url(member_id, path), self._forwarder.session()
        try:
            async with session.get(url, ssl=self._forwarder.tls(), timeout=timeout) as response:
                answer = msgspec.json.decode(await response.read())
        except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
            raise MemberUnreachableError(NOT_READY) from error
        if response.status != 200:
            raise MemberError(str(answer.get("error")))
        found: Mapping[str, Any] = answer["metadata"]
        return found
