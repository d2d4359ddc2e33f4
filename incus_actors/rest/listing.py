"""How a list is asked for and answered: ?all-projects, ?filter= and ?recursion=.

Owns that form for handlers of GET on a collection. What a caller may see is the services' business (services/projects/sharing.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

from incus_actors.rest.filters import Filter
from incus_actors.rest.http import all_projects, project_of, recursion, sync, yield_turn

TOGETHER: Final = 50  #: objects: some milliseconds
_JSON = msgspec.json.Encoder()


def project_listed(request: web.Request) -> str | None:
    """Return whose things are asked for; None: those of all projects, and ?project= is ignored, as by Incus."""
    return None if all_projects(request, exclusive=False) else project_of(request)


async def listed(request: web.Request, found: Sequence[Any], url: Callable[[Any], str]) -> web.Response:
    """Return a list as ?filter= lets it through: the objects with ?recursion=, else what `url` makes of each.

    However many there are, each turn of the event loop sees only some. Raises BadRequestError, MemberError.
    """
    wanted = Filter(request.query.get("filter"), lambda: yield_turn(request))
    whole, encoded = recursion(request), list[bytes]()
    for begin in range(0, len(found), TOGETHER):
        if begin:
            await yield_turn(request)
        kept = await wanted.keep(found[begin : begin + TOGETHER])
        encoded += [_JSON.encode(one if whole else url(one)) for one in kept]
    return sync(msgspec.Raw(b"[" + b",".join(encoded) + b"]"))
