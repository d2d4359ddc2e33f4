"""Operations that talk with another server, which sends an instance or a volume, or takes it.

Owns who connects to whom: we to the operation that the client names, or somebody to ours, with its secrets. Called for each
services.jobs.Transfer; must never connect a caller who is limited to projects to our own network.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from incus_actors.drivers.images.web import Way
from incus_actors.errors import BadRequestError
from incus_actors.gateway.operations import OperationReport
from incus_actors.gateway.websockets import SocketSet
from incus_actors.gateway.wires import WebSocketWire
from incus_actors.services.jobs import CONTROL, FILES, Peer, Transfer
from incus_actors.services.storage.migration import Line

if TYPE_CHECKING:
    from incus_actors.drivers.images.web import Web
    from incus_actors.gateway.operations import Operation, Operations
    from incus_actors.model.caller import Caller

CONNECT_S: Final = 60.0  #: for the other server: its part of the request may still wait for its turn
#: At a time, for one caller who is limited to projects: each has two connections, and programs of the host
OF_TENANT_MAX: Final = 16


class Migrations(Struct, frozen=True):
    """`web` is the way to other servers."""

    operations: Operations
    web: Web

    def begin(self, transfer: Transfer, *, project: str | None, caller: Caller) -> Operation:
        """Start the operation of a transfer, over a line to its peer; without one, to whoever connects to it. Raises BadRequestError."""
        if caller.limited and self._of(caller) >= OF_TENANT_MAX:
            raise BadRequestError(f"{OF_TENANT_MAX} transfers of this client are running: wait for some to end")
        operation = self._begun(transfer, project, caller)
        operation.is_transfer = True
        return operation

    def _of(self, caller: Caller) -> int:
        return sum(
            one.is_transfer and one.caller is not None and one.caller.username == caller.username
            for one in self.operations.running()
        )

    def _begun(self, transfer: Transfer, project: str | None, caller: Caller) -> Operation:
        peer = transfer.peer
        if peer is not None:
            peer.check()
            way = Way(confined=caller.limited, certificate=peer.certificate, project=project or "")
            return self.operations.create(
                kind="task",
                description=transfer.description,
                project=project,
                resources=transfer.resources,
                run=lambda operation: self._dialled(operation, peer, transfer, way),
                may_cancel=True,
                caller=caller,
            )
        sockets = SocketSet((CONTROL, FILES), timeout_s=CONNECT_S, for_strangers=True, of_tenant=caller.limited)
        return self.operations.create(
            kind="websocket",
            description=transfer.description,
            project=project,
            resources=transfer.resources,
            metadata=dict(sockets.fds()),
            run=lambda operation: _joined(operation, sockets, transfer),
            caller=caller,
            sockets=sockets,
        )

    async def _dialled(self, operation: Operation, peer: Peer, transfer: Transfer, way: Way) -> None:
        async with self._wire(peer, CONTROL, way) as control, self._wire(peer, FILES, way) as files:
            await transfer.run(Line(control, files), OperationReport(operation))

    @asynccontextmanager
    async def _wire(self, peer: Peer, name: str, way: Way) -> AsyncIterator[WebSocketWire]:
        url = f"{peer.operation}/websocket?secret={peer.secrets[name]}"
        async with self.web.websocket(url, way) as ws:
            yield WebSocketWire(ws)


async def _joined(operation: Operation, sockets: SocketSet, transfer: Transfer) -> None:
    found = await sockets.wait_required()
    for socket in found.values():
        socket.without_marker()
    line = Line(WebSocketWire(found[CONTROL].ws), WebSocketWire(found[FILES].ws))
    await transfer.run(line, OperationReport(operation))
