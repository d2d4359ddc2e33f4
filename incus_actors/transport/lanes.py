"""The two lanes of a member as one thing: its keys, where it listens, and the string that others dial.

Owns `transport.key` and `transport.json` (host and ports, so that a restarted member is found where it was); the
daemon makes one, gives `lane_factory` to the consensus runtime and the object to TransportActor. Must never listen
anywhere before the member has a cluster address.
"""

from __future__ import annotations

import errno
import logging
import os
import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from incus_actors.consensus.core.messages import Envelope
from incus_actors.durable import sync_directory
from incus_actors.transport.address import AddressError, PeerAddress, format_address, parse_address
from incus_actors.transport.bulk_lane import BulkLane
from incus_actors.transport.control_lane import ControlLane
from incus_actors.transport.keys import load_or_create_curve_keys

log = logging.getLogger(__name__)

ENDPOINT_FILE = "transport.json"
#: Below Linux' ephemeral range: a port from within it may be somebody's outgoing connection when we come back.
PORTS = range(20000, 30000)
PORT_TRIES = 20


class Endpoint(msgspec.Struct, frozen=True):
    """Where a member listens."""

    host: str
    control_port: int
    bulk_port: int


class Lanes:
    """See the module. All methods but `lane_factory` belong to the main loop."""

    def __init__(self, directory: Path) -> None:
        self.keys = load_or_create_curve_keys(directory)
        self._file = directory / ENDPOINT_FILE
        self._endpoint = self._load()
        self._control: ControlLane | None = None
        self._bulk: BulkLane | None = None

    @property
    def address(self) -> str:
        """What goes into `Member.address`; "" while the member listens nowhere."""
        endpoint = self._endpoint
        if endpoint is None:
            return ""
        return format_address(
            PeerAddress(endpoint.host, endpoint.control_port, endpoint.bulk_port, self.keys.public_hex)
        )

    # -- makers ----------------------------------------------------------------------------------------------------

    def lane_factory(self) -> ControlLane:
        """Return a control lane for a (re)starting consensus runtime; the one before must be closed. Any thread."""
        endpoint = self._endpoint
        lane = ControlLane(
            self.keys,
            None if endpoint is None else endpoint.host,
            0 if endpoint is None else endpoint.control_port,
            bulk=self._send_bulk,
        )
        self._control = lane
        return lane

    def bulk_lane(self) -> BulkLane:
        """Return a bulk lane for a (re)starting TransportActor; the one before must be closed."""
        endpoint = self._endpoint
        self._bulk = BulkLane(
            self.keys,
            None if endpoint is None else endpoint.host,
            0 if endpoint is None else endpoint.bulk_port,
            deliver_raft=self._deliver_raft,
        )
        return self._bulk

    def _send_bulk(self, envelope: Envelope) -> None:
        if self._bulk is not None:
            self._bulk.send_raft(envelope)

    def _deliver_raft(self, envelope: Envelope) -> None:
        if self._control is not None:
            self._control.receive_bulk(envelope)

    # -- where -----------------------------------------------------------------------------------------------------

    async def open(self, host: str, *, keep: bool = False) -> str:
        """Listen on `host` with both running lanes; returns the address for the others. Doing it again is fine.

        `keep`: go on listening where we did too, until `release`.

        Raises OSError if the host is not ours, AddressError if it is no host, RuntimeError if a lane does not run.
        """
        control, bulk = self._running()
        if self._endpoint is not None and self._endpoint.host == host:
            return self.address
        format_address(PeerAddress(host, 1, 1, self.keys.public_hex))
        before = self._endpoint
        try:
            control_port = await control.on_own_loop(
                lambda: _bind_some(lambda port: control.rebind(host, port, keep=keep))
            )
            bulk_port = _bind_some(lambda port: bulk.rebind(host, port, keep=keep))
            self._endpoint = Endpoint(host, control_port, bulk_port)
            self._save()
        except BaseException:
            self._endpoint = before
            await self._restore(control, bulk)
            raise
        log.info("listening for members on %s, ports %d and %d", host, control_port, bulk_port)
        return self.address

    async def release(self) -> None:
        """Listen no more where `open` has kept us listening."""
        control, bulk = self._running()
        await control.on_own_loop(control.release)
        bulk.release()

    async def go_back(self, address: str) -> None:
        """Undo an `open` that has kept the old place: listen there alone again. Raises AddressError, OSError."""
        self.move(address)
        await self._restore(*self._running())

    async def close(self) -> None:
        """Listen nowhere any more: this is a standalone server again."""
        self._endpoint = None
        self._file.unlink(missing_ok=True)
        if self._control is not None and self._bulk is not None:
            await self._restore(*self._running())

    def move(self, address: str) -> None:
        """Listen where `address` says from the next start on. Raises AddressError, OSError."""
        endpoint = parse_address(address)
        if endpoint.public_key_hex != self.keys.public_hex:
            raise AddressError("the address has another key than this member")
        self._endpoint = Endpoint(endpoint.host, endpoint.control_port, endpoint.bulk_port)
        self._save()

    def _running(self) -> tuple[ControlLane, BulkLane]:
        if self._control is None or self._bulk is None:
            raise RuntimeError("the lanes are not started")
        return self._control, self._bulk

    async def _restore(self, control: ControlLane, bulk: BulkLane) -> None:
        endpoint = self._endpoint
        if endpoint is None:
            await control.on_own_loop(control.unbind)
            bulk.unbind()
        else:
            await control.on_own_loop(lambda: control.rebind(endpoint.host, endpoint.control_port))
            bulk.rebind(endpoint.host, endpoint.bulk_port)

    async def reconnect(self, prepare: Callable[[list[str]], Awaitable[None]]) -> None:
        """Try once, now, to reach the voters that the control lane has no connection to; `prepare` is given their hosts before. Raises what
        that raises, RuntimeError if the lane does not run."""
        control, _ = self._running()
        if hosts := await control.on_own_loop(control.missing_voters):
            try:
                await prepare(hosts)
            finally:
                await control.on_own_loop(control.knock)

    def counters(self) -> dict[str, dict[str, int]]:
        """Return the counters of each running lane, by its name."""
        found: dict[str, dict[str, int]] = {}
        if self._control is not None:
            found["control"] = self._control.counters()
        if self._bulk is not None:
            found["bulk"] = self._bulk.counters()
        return found

    # -- file ------------------------------------------------------------------------------------------------------

    def _load(self) -> Endpoint | None:
        try:
            endpoint = msgspec.json.decode(self._file.read_bytes(), type=Endpoint)
            format_address(PeerAddress(endpoint.host, endpoint.control_port, endpoint.bulk_port, self.keys.public_hex))
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, AddressError) as error:
            raise AddressError(
                f"{self._file} is damaged: {error}; the ports are in the address of this member"
            ) from error
        return endpoint

    def _save(self) -> None:
        temporary = self._file.with_suffix(".new")
        with temporary.open("wb") as file:
            file.write(msgspec.json.encode(self._endpoint))
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(self._file)
        sync_directory(self._file.parent)


def _bind_some(bind: Callable[[int], int]) -> int:
    """Bind to a port of ours that is free; returns it. Raises OSError."""
    for _ in range(PORT_TRIES):
        try:
            return bind(secrets.choice(PORTS))
        except OSError as error:
            failure = error
            if error.errno != errno.EADDRINUSE:
                break
    raise failure
