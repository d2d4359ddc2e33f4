"""What callers who are limited to projects don't read has an end."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer, make_mocked_request
from gateway_kit import client_pair, running_member

from incus_actors.errors import UnavailableError
from incus_actors.gateway.access import CALLER
from incus_actors.gateway.turnstile import Turnstile
from incus_actors.model.caller import Caller
from incus_actors.rest.answers import PIECE_BYTES, SHORT_BYTES, Answers
from incus_actors.rest.http import TURNSTILE, RouteSpec, sync


class Unread(web.Response):
    """An answer that is delivered when `read` is set."""

    def __init__(self, size: int) -> None:
        super().__init__(body=b"x" * size)
        self.read = asyncio.Event()

    async def prepare(self, request):  # type: ignore[no-untyped-def]
        """Nothing is to be sent."""

    async def write(self, data) -> None:  # type: ignore[no-untyped-def]
        """It takes everything at once."""

    async def write_eof(self, data: bytes = b"") -> None:
        await self.read.wait()


async def test_long_answers_wait_for_those_before_them():
    answers, request = Answers(3 * SHORT_BYTES), make_mocked_request("GET", "/")
    first, second = Unread(2 * SHORT_BYTES), Unread(2 * SHORT_BYTES)
    async with asyncio.TaskGroup() as group:
        group.create_task(answers.deliver(request, first, "one"))
        await asyncio.sleep(0)
        with pytest.raises(UnavailableError, match="Too many long answers"):
            await answers.deliver(request, second, "one")
        await answers.deliver(request, Unread(SHORT_BYTES), "one")  # a short one
        other = group.create_task(answers.deliver(request, second, "other"))
        second.read.set()
        await other
        first.read.set()
    await answers.deliver(request, second, "one")
    assert not answers._unread


async def test_others_have_their_turn_between_the_pieces_of_a_long_answer(monkeypatch):
    """Who lists 30 MiB kept the event loop for as long as it takes to encrypt them."""
    answers, body, turns = Answers(), bytes(range(256)) * 4096 * 3, list[str]()
    enter = Turnstile.enter

    async def noted(self, who, *, pays):  # type: ignore[no-untyped-def]
        turns.append(who)
        await enter(self, who, pays=pays)

    monkeypatch.setattr(Turnstile, "enter", noted)

    async def handle(request: web.Request) -> web.StreamResponse:
        request[CALLER] = Caller("tls", "tenant", "", projects=frozenset({"p"}))
        response = web.Response(body=body, headers={"X-Kept": "1"})
        await answers.deliver(request, response, "one")
        return response

    app = web.Application()
    app[TURNSTILE] = Turnstile()
    app.router.add_get("/", handle)
    async with TestClient(TestServer(app)) as client:
        for _ in range(2):  # the connection is good for another one
            async with client.get("/") as answer:
                assert (await answer.read(), answer.headers["X-Kept"]) == (body, "1")
                assert answer.headers["Content-Length"] == str(len(body))
        async with client.head("/") as answer:
            assert answer.headers["Content-Length"] == str(len(body))
    assert turns == ["tenant"] * 2 * (len(body) // PIECE_BYTES - 1)


async def test_few_lists_of_a_tenant_are_in_the_making_at_a_time(tmp_path: Path):
    """Eighty at once were gigabytes before the first one's length was known."""
    making, counts = set[int](), list[int]()

    async def slowly(request: web.Request) -> web.StreamResponse:
        making.add(id(request))
        counts.append(len(making))
        await asyncio.sleep(0.1)
        making.remove(id(request))
        return sync([])

    route = RouteSpec("GET", "/1.0/things", slowly, project_scoped=True, collection="of project")
    async with running_member(tmp_path / "m1", [route]) as member:
        pair = client_pair(tmp_path / "clients", "limited")
        member.database.add_project("blue")
        member.database.add_certificate(pair.certificate_pem, 1, projects=["blue"])
        member.gateway.access.refresh()
        async with member.tls_session(pair) as session:
            answers = await asyncio.gather(*(session.get("/1.0/things?project=blue") for _ in range(10)))
    assert [answer.status for answer in answers] == [200] * 10
    assert max(counts) <= 4
