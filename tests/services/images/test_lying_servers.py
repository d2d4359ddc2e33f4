"""A server that names another image than it was asked for, or one that it hasn't."""

from __future__ import annotations

import hashlib
import json

import pytest
from instance_kit import chunks, unified
from msgspec.structs import replace

from incus_actors.errors import ApiError
from incus_actors.model.images import ImageAliasName, ImageAliasPost, ImageSource, ImagesPost
from incus_actors.services.images.images import Upload

from .test_publish import ROOT
from .test_remotes import copied, ignore, launch, machine, offer, pytestmark, request, server, tls

__all__ = ["machine", "pytestmark", "server", "tls"]


def answer(server, path, **metadata):
    server.faults.answers[f"/1.0/images/{path}"] = (200, {}, json.dumps({"metadata": metadata}).encode())


def name(server, data, *, has=True):
    """Let the alias "r" mean an image; return its fingerprint."""
    fingerprint = hashlib.sha256(data).hexdigest()
    answer(server, "aliases/r", target=fingerprint)
    answer(server, fingerprint, fingerprint=fingerprint)
    server.faults.answers[f"/1.0/images/{fingerprint}/export"] = (200, {}, data if has else unified(b"other"))
    return fingerprint


async def copy(machine, server, tls, wanted="r", **fields):
    post = copied(server, tls, wanted, **fields)
    post = replace(post, source=replace(post.source, protocol="incus"))
    return await machine.image_service.remotes.add("default", post, ignore, confined=False)


async def test_a_fingerprint_means_that_image(machine, server, tls):
    answer(server, "a" * 64, fingerprint=name(server, unified()))
    with pytest.raises(ApiError, match="instead of 'aaa"):
        await copy(machine, server, tls, "a" * 64)


async def test_the_beginning_of_a_fingerprint_is_none(machine, server, tls):
    server.faults.answers["/i"] = (200, {"Incus-Image-Hash": "a" * 12, "Incus-Image-URL": "/image"}, b"")
    post = ImagesPost(source=ImageSource(type="url", url=f"{server.url}/i", certificate=tls[0].read_text()))
    with pytest.raises(ApiError, match="Invalid Incus-Image-Hash"):
        await machine.image_service.remotes.add("default", post, ignore, confined=False)


async def test_no_server_takes_over_an_image_by_naming_it(machine, server, tls):
    images, private = machine.image_service, unified(b"private")
    await images.requests.take(Upload("default", chunks(private), None), None, ROOT).run({})
    followed = name(server, unified())
    await copy(machine, server, tls, public=True, auto_update=True)
    before = images.list_images("default")
    name(server, private, has=False)
    with pytest.raises(ApiError, match="Hash mismatch"):
        await copy(machine, server, tls, public=True)
    name(server, private)
    with pytest.raises(ApiError, match="has already as another one"):
        await images.refresh("default", followed, ignore)
    assert images.list_images("default") == before


async def test_no_server_turns_an_alias_of_the_cache_to_a_private_image(machine, server, tls):
    images, private, cached = machine.image_service, unified(b"private"), name(server, unified())
    await images.requests.take(Upload("default", chunks(private), None), None, ROOT).run({})
    await launch(machine, "c1", replace(request(server, tls, "r"), protocol="incus"))
    await images.aliases.create("default", ImageAliasPost(name="base", target=cached))
    name(server, private, has=False)
    with pytest.raises(ApiError, match="has already as another one"):
        await images.refresh("default", cached, ignore)


@pytest.mark.parametrize("is_cache", [False, True])
async def test_what_a_launch_has_fetched_succeeds_the_older_one(machine, server, tls, is_cache):
    images, old = machine.image_service, offer(server.root.parent)
    await launch(machine, "c1", request(server, tls))
    if not is_cache:
        await images.remotes.add("default", copied(server, tls), ignore, confined=False)
    new = offer(server.root.parent, version="20260201_00:00")
    await launch(machine, "c2", request(server, tls))
    assert await images.refresh("default", old, ignore)
    assert [(one.fingerprint, one.cached) for one in images.list_images("default")] == [(new, is_cache)]


async def test_an_alias_has_a_name(machine, server, tls):
    post = copied(server, tls, aliases=[ImageAliasName(name="")])
    with pytest.raises(ApiError, match="needs a name"):
        await machine.image_service.requests.create("default", post, None, ROOT)
