"""What goes on after a request was answered, as a use case hands it to the front door that was asked.

Owns the records of such work: the request is checked, nothing has begun. Made by the services of requests, run as an operation by the
gateway; must never do anything itself.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgspec import Struct

from incus_actors.errors import BadRequestError

if TYPE_CHECKING:
    from incus_actors.model.instances import InstanceSource, InstanceTarget
    from incus_actors.model.volumes import VolumeSource
    from incus_actors.services.progress import Report
    from incus_actors.services.storage.migration import Line

CONTROL, FILES = "control", "fs"  #: the connections between two servers, as the client names them
_OPERATION: Final = re.compile(r"https://[^/?#@\s]+/1\.0/operations/[0-9a-f-]{36}")
_SECRET: Final = re.compile(r"[0-9a-f]{64}")


class Job(Struct, frozen=True):
    """`description` is what users read; `run` does it and returns what there is to tell of the result; `resources`: URLs of what it is
    about, by kind. `may_cancel`: whoever may do it may have it stopped on its way, and then everything is as before. `open_to_others`: a server
    of the caller's choosing says what is written, and when; or strangers get what comes of it."""

    description: str
    run: Callable[[Report], Awaitable[Mapping[str, Any] | None]]
    resources: dict[str, list[str]] = {}
    may_cancel: bool = False
    open_to_others: bool = False


def silent(description: str, work: Callable[[], Awaitable[object]], resources: dict[str, list[str]]) -> Job:
    """Return a job that tells nothing of how far it is."""

    async def run(_report: Report) -> None:
        await work()

    return Job(description, run, resources)


class Watched(Protocol):
    """The operation of a job, for work that has more to tell than how far it is."""

    id: str

    def update(self, metadata_delta: Mapping[str, Any]) -> None:
        """Tell this to everybody who watches."""


class Task(Struct, frozen=True):
    """A job that works with its operation. `metadata`: what that says from the beginning."""

    description: str
    run: Callable[[Watched], Awaitable[None]]
    resources: dict[str, list[str]] = {}
    metadata: dict[str, Any] | None = None


class Token(Struct, frozen=True):
    """What another server may do for `valid_s` seconds with the secret in `metadata`; nothing is done meanwhile."""

    description: str
    resources: dict[str, list[str]]
    metadata: dict[str, Any]
    valid_s: float


class Transfer(Struct, frozen=True):
    """A job that talks with another server: `peer` waits for us there; None: somebody connects to our operation."""

    description: str
    run: Callable[[Line, Report], Awaitable[None]]
    resources: dict[str, list[str]]
    peer: Peer | None


class Peer(Struct, frozen=True):
    """An operation of another server that waits for us."""

    operation: str
    secrets: Mapping[str, str]
    certificate: str

    def check(self) -> None:
        """Raise BadRequestError for what can't be one."""
        if not _OPERATION.fullmatch(self.operation):
            raise BadRequestError(f'Invalid operation of another server: "{self.operation}"')
        if not all(_SECRET.fullmatch(self.secrets.get(name, "")) for name in (CONTROL, FILES)):
            raise BadRequestError("The secrets of the other server are missing")


def receiver(target: InstanceTarget | None) -> Peer | None:
    """Return the server that waits for what we send; None: we wait for it."""
    return None if target is None else Peer(target.operation, target.secrets, target.certificate)


def sender(source: InstanceSource | VolumeSource) -> Peer | None:
    """Return the server that waits for us to fetch from it; None: it comes to us."""
    return None if source.mode == "push" else Peer(source.operation, source.secrets, source.certificate)
