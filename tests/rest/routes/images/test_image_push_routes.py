"""Images from one server to another over TLS: pulled with a secret, pushed with another, and what strangers see."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import pytest
from gateway_kit import TestMember, running_member
from instance_kit import Machine, machines

from incus_actors.model.caller import Caller
from incus_actors.model.images import ImagePatch, ImageUpdateSource
from incus_actors.rest.routes.images import image_alias_routes, image_push_routes, image_routes

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the kit makes a storage pool: run as root")


@dataclass
class Site:
    """A server with images, and its door."""

    machine: Machine
    door: TestMember

    @property
    def url(self) -> str:
        return f"https://{self.door.address}"

    @property
    def certificate(self) -> str:
        return self.door.cluster_pair.certificate_pem

    async def ask(self, method: str, path: str, body: Any = None, *, stranger: bool = False, **rest: Any) -> Any:
        """Return the answer; of an operation its end, unless it is a token."""
        session = self.door.tls_session() if stranger else self.door.unix_session()
        async with session, session.request(method, path, json=body, **rest) as response:
            answer = await response.json()
        if answer["type"] != "async" or answer["metadata"]["class"] == "token":
            return answer
        operation = self.door.gateway.operations.get(answer["metadata"]["id"])
        assert operation is not None
        await operation.wait(20)
        return operation.render()


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[list[Site]]:
    async with AsyncExitStack() as stack:
        found = []
        for name in ("here", "there"):
            (tmp_path / name).mkdir()
            (machine,) = await stack.enter_async_context(machines(tmp_path / name))
            (machine.server.directory / "server.key").write_text(name)
            routes = [*image_alias_routes.routes(), *image_push_routes.routes(), *image_routes.routes()]
            door = await stack.enter_async_context(running_member(tmp_path / f"{name}-door", routes, name=name))
            door.gateway.services.images = machine.image_service
            found.append(Site(machine, door))
        yield found


async def test_a_private_image_is_pulled_with_a_secret(sites: list[Site]) -> None:
    here, there = sites
    fingerprint = await here.machine.add_image()
    token = await here.ask("POST", f"/1.0/images/{fingerprint}/secret")
    secret = token["metadata"]["metadata"]["secret"]
    source = {"type": "image", "mode": "pull", "protocol": "incus", "server": here.url, "fingerprint": fingerprint}
    source["certificate"] = here.certificate
    refused = await there.ask("POST", "/1.0/images", {"source": {**source, "secret": "0" * 72}})
    assert refused["err"].endswith(f'Image "{fingerprint}" not found')
    done = await there.ask("POST", "/1.0/images", {"source": {**source, "secret": secret}, "aliases": [{"name": "a"}]})
    assert (done["err"], done["metadata"]["fingerprint"]) == ("", fingerprint)
    (image,) = there.machine.image_service.list_images("default")
    assert ([alias.name for alias in image.aliases], image.properties["os"]) == (["a"], "Tiny")


@pytest.mark.parametrize("by_another_member", [False, True])
async def test_a_secret_ends_with_its_token(sites: list[Site], by_another_member: bool) -> None:
    here, asked = sites[0], sites[by_another_member]
    operations = here.door.gateway.operations
    if by_another_member:
        asked.door.gateway.services.images = here.machine.image_service
        asked.door.gateway.operations.elsewhere = AsyncMock(side_effect=operations.local)
    image = f"/1.0/images/{await here.machine.add_image()}"
    cancelled, kept = [(await here.ask("POST", f"{image}/secret"))["metadata"] for _ in range(2)]
    await operations.cancel(cancelled["id"])
    for token, path, code in ((cancelled, "", 404), (cancelled, "/export", 404), (kept, "", 0)):
        answer = await asked.ask("GET", f"{image}{path}?secret={token['metadata']['secret']}", stranger=True)
        assert answer["error_code"] == code


async def test_a_public_image_is_followed_by_its_name(sites: list[Site]) -> None:
    """`incus image copy a:t/1 b: --auto-update` sends the alias where others have a fingerprint."""
    here, there = sites
    fingerprint = await here.machine.add_image("t/1")
    await here.machine.image_service.patch("default", fingerprint, ImagePatch(public=True))
    source = {"type": "image", "mode": "pull", "protocol": "incus", "server": here.url, "certificate": here.certificate}
    done = await there.ask("POST", "/1.0/images", {"auto_update": True, "source": {**source, "fingerprint": "t/1"}})
    assert (done["err"], done["metadata"]["fingerprint"]) == ("", fingerprint)
    (image,) = there.machine.image_service.list_images("default")
    assert isinstance(image.update_source, ImageUpdateSource)
    assert image.update_source.alias == "t/1"
    await there.machine.image_service.delete("default", fingerprint)
    done = await there.ask("POST", "/1.0/images", {"source": {**source, "fingerprint": fingerprint[:12]}})
    assert (done["err"], done["metadata"]["fingerprint"]) == ("", fingerprint)


async def test_an_image_is_pushed(sites: list[Site]) -> None:
    here, there = sites
    fingerprint = await here.machine.add_image()
    wish = {"source": {"mode": "push", "fingerprint": fingerprint}, "aliases": [{"name": "a"}], "public": True}
    for aliases in ([{"name": "a"}] * 101, [{"name": "a\nb"}]):  # a token lies in memory until the image comes
        assert (await there.ask("POST", "/1.0/images", {**wish, "aliases": aliases}))["error_code"] == 400
    token = (await there.ask("POST", "/1.0/images", wish))["metadata"]
    push = {"target": there.url, "certificate": there.certificate, "secret": "0" * 64}
    refused = await here.ask("POST", f"/1.0/images/{fingerprint}/export", push)
    assert refused["err"] == "not authorized"
    push["secret"] = token["metadata"]["secret"]
    await there.machine.execute("INSERT INTO profiles (name, description, project_id) VALUES ('p&q', '', 1)")
    done = await here.ask("POST", f"/1.0/images/{fingerprint}/export", {**push, "profiles": ["p&q"]})
    assert (done["status"], done["err"]) == ("Success", "")
    (image,) = there.machine.image_service.list_images("default")
    assert (image.fingerprint, image.public, [alias.name for alias in image.aliases]) == (fingerprint, True, ["a"])
    assert image.profiles == ["p&q"]
    again = await here.ask("POST", f"/1.0/images/{fingerprint}/export", push)  # it opens once
    assert again["err"] == "not authorized"


async def test_a_secret_to_bring_one_image_allows_nothing_else(sites: list[Site]) -> None:
    """Neither to publish an instance, nor to have anything fetched."""
    here, _ = sites
    fingerprint = await here.machine.add_image("tiny")
    wish = {"source": {"mode": "push", "fingerprint": "a" * 64}}
    token = (await here.ask("POST", "/1.0/images", wish))["metadata"]
    headers = {"X-Incus-secret": token["metadata"]["secret"], "X-Incus-fingerprint": "a" * 64}
    for source in ({"type": "instance", "name": "c1"}, {"type": "url", "url": "http://127.0.0.1:1/"}):
        answer = await here.ask(
            "POST", "/1.0/images", {"public": True, "source": source}, stranger=True, headers=headers
        )
        assert answer.get("error") == "not authorized"
    assert [image.fingerprint for image in here.machine.image_service.list_images("default")] == [fingerprint]


async def test_strangers_see_what_is_public(sites: list[Site]) -> None:
    here, _ = sites
    hidden, shown = await here.machine.add_image("hidden"), await here.machine.add_image("shown", content=b"y")
    await here.machine.image_service.patch("default", shown, ImagePatch(public=True))

    async def sees(path: str) -> Any:
        answer = await here.ask("GET", path, stranger=True)
        return answer["error"] or answer["metadata"]

    assert await sees("/1.0/images") == [f"/1.0/images/{shown}"]
    assert await sees("/1.0/images/aliases") == ["/1.0/images/aliases/shown"]
    assert await sees("/1.0/images?project=nope") == []  # they needn't know which projects there are
    assert (await sees("/1.0/images/aliases/shown"))["target"] == shown
    assert await sees("/1.0/images/aliases/hidden") == "Image alias not found"
    assert (await sees(f"/1.0/images/{shown}"))["fingerprint"] == shown
    for path in (f"/1.0/images/{hidden}", f"/1.0/images/{hidden}/export", f"/1.0/images/{hidden}?secret=é"):
        assert await sees(path) == f'Image "{hidden}" not found'
    async with here.door.tls_session() as session:
        async with session.get(f"/1.0/images/{shown}/export") as response:
            assert len(await response.read()) == here.machine.image_service.get("default", shown).size
        for method, path in (("POST", "/1.0/images"), ("DELETE", f"/1.0/images/{shown}")):
            async with session.request(method, path, data=aiohttp.BytesPayload(b"x")) as response:
                assert response.status == 403


async def test_what_comes_with_a_token_counts_as_an_operation_of_who_made_that(sites: list[Site], monkeypatch) -> None:
    """As a stranger's there was no end to them."""
    there = sites[1]
    token = await there.ask("POST", "/1.0/images", {"source": {"mode": "push", "fingerprint": "a" * 64}})
    (made,) = there.door.gateway.operations.running()
    made.caller = Caller("tls", "ab12", "", projects=frozenset({"default"}), trusted=True)
    monkeypatch.setattr("incus_actors.gateway.operations.OF_TENANT_MAX", 0)
    headers = {"X-Incus-secret": token["metadata"]["metadata"]["secret"], "X-Incus-fingerprint": "a" * 64}
    answer = await there.ask("POST", "/1.0/images", stranger=True, headers=headers, data=b"x")
    assert "operations of this client are running" in answer["error"]
