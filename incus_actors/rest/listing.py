"""What a list shows: the things of one project or, with ?all-projects, of all that the caller may see.

Owns that rule for handlers of GET on a collection, and what is shown of things that projects share; must never show a thing of a
project that is closed to the caller, nor its name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol, TypeVar
from urllib.parse import parse_qs, urlsplit

import msgspec
from aiohttp import web

from incus_actors.model.caller import Caller
from incus_actors.model.resources import Network, Pool, Profile
from incus_actors.model.volumes import Volume
from incus_actors.rest.context import caller
from incus_actors.rest.filters import Filter
from incus_actors.rest.http import all_projects, project_of, recursion, sync, yield_turn

TOGETHER: Final = 50  #: objects: some milliseconds
_JSON = msgspec.json.Encoder()


class OfProject(Protocol):
    """Something that belongs to a project."""

    @property
    def project(self) -> str:
        """Its name."""


T = TypeVar("T", bound=OfProject)
Shared = TypeVar("Shared", Network, Pool, Profile, Volume)


def visible(request: web.Request, find: Callable[[str | None], Iterable[T]], *, exclusive: bool = True) -> list[T]:
    """Return what `find` gives for a project (None: for all) as the caller may see it.

    `exclusive`: see `all_projects`. Raises BadRequestError.
    """
    if all_projects(request, exclusive=exclusive):
        allowed = caller(request).projects
        return [each for each in find(None) if allowed is None or each.project in allowed]
    return list(find(project_of(request)))


async def listed(request: web.Request, found: Sequence[Any], url: Callable[[Any], str]) -> web.Response:
    """Return a list as ?filter= lets it through: the objects with ?recursion=, else what `url` makes of each.

    However many there are, each turn of the event loop sees only some. Raises BadRequestError, MemberError.
    """
    wanted, whole, encoded = Filter(request.query.get("filter")), recursion(request), list[bytes]()
    for begin in range(0, len(found), TOGETHER):
        if begin:
            await yield_turn(request)
        kept = wanted.keep(found[begin : begin + TOGETHER])
        encoded += [_JSON.encode(one if whole else url(one)) for one in kept]
    return sync(msgspec.Raw(b"[" + b",".join(encoded) + b"]"))


def shared_with(requestor: Caller, found: Shared) -> Shared:
    """Return something that several projects use as one who is limited to some may know it: which of their own things need it, and
    the settings of a pool or network only if it is theirs."""
    if requestor.projects is None:
        return found
    ours = isinstance(found, Profile | Volume) or (isinstance(found, Network) and requestor.may_use(found.project))
    used_by = [url for url in found.used_by if requestor.may_use(_project_in(url))]
    return msgspec.structs.replace(found, used_by=used_by, config=found.config if ours else {})


def _project_in(url: str) -> str:
    return parse_qs(urlsplit(url).query).get("project", ["default"])[0]
