"""Every route has a name for scripts: what REST can, they can."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from aiohttp import web

from incus_actors.errors import MemberError
from incus_actors.model.caller import Caller
from incus_actors.rest.app import collect_routes
from incus_actors.rest.calls import Call, Calls, names
from incus_actors.rest.middleware import note_start

LIST = Path(__file__).with_name("routes.txt")


def test_every_route_has_a_name_of_its_own() -> None:
    """A new route changes routes.txt: look whether its name says what it does, then write the file anew."""
    routes = {(spec.method, re.sub(r":[^}]*}", "}", spec.path)) for spec in collect_routes()}
    found = names(routes)
    told = [(name, frozenset(re.findall(r"{(\w+)}", path))) for (_, path), name in found.items()]
    assert len(told) == len(set(told)) == len(routes)
    lines = sorted(f"{name:<45} {method} {path}" for (method, path), name in found.items())
    assert LIST.read_text().splitlines()[2:] == lines


@pytest.mark.parametrize("header", [("X-Incus-a", "b\r\nX-Incus-Forwarded-Protocol: unix"), ("X-Incus-a:\rb", "c")])
async def test_no_header_of_a_script_can_become_two(header: tuple[str, str]) -> None:
    async def handler(_: web.Request) -> web.Response:
        return web.Response()

    app = web.Application()
    app.router.add_get("/1.0", handler)
    routes, caller = Calls(app), Caller("tls", "f" * 64, "10.0.0.1", trusted=True)
    asked = (Call("server.get", headers=dict([one])) for one in (("X-Incus-a", "b c"), header))
    assert [(await routes.run(call, caller, cast(Any, None))).status for call in asked] == [200, 400]


async def test_an_answer_that_is_broken_off_does_not_end_like_a_whole_one() -> None:
    """A script got a part of a file that another member sent, and no error."""

    async def handler(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"a half")
        cast(Any, request.transport).abort()
        return response

    app = web.Application()
    app.router.add_get("/1.0", handler)
    app.on_response_prepare.append(note_start)
    app.freeze()
    with pytest.raises(MemberError, match="before all had come"):
        await Calls(app).run(Call("server.get"), Caller("tls", "f" * 64, "", trusted=True), AsyncMock())
