"""An image becomes what its request says, by whichever way it comes."""

from __future__ import annotations

import hashlib
from unittest.mock import AsyncMock

import pytest
from instance_kit import chunks, unified

from incus_actors.errors import ApiError
from incus_actors.model.images import ImageSource, ImagesPost
from incus_actors.services.images.images import Upload

from .test_publish import ROOT, publish
from .test_remotes import copied, ignore, machine, offer, pytestmark, server, tls

__all__ = ["machine", "pytestmark", "server", "tls"]

WISHED = {"profiles": [], "expires_at": "2040-01-01T00:00:00Z", "filename": "mine", "properties": {"os": "mine"}}


def shown(machine, fingerprint):
    image = machine.image_service.get("default", fingerprint)
    return {key: getattr(image, key) for key in WISHED} | {"properties": {"os": image.properties["os"]}}


async def test_published(machine):
    await machine.add_image()
    await machine.create("c1")
    assert shown(machine, await publish(machine, **WISHED)) == WISHED


async def test_pushed(machine):
    requests, data = machine.image_service.requests, unified()
    source = ImageSource(mode="push", fingerprint=hashlib.sha256(data).hexdigest())
    token = await requests.create("default", ImagesPost(source=source, **WISHED), None, ROOT)
    await requests.take(Upload("default", chunks(data), None), AsyncMock(metadata=token.metadata), ROOT).run({})
    assert shown(machine, source.fingerprint) == WISHED
    for wrong in ({"expires_at": "soon"}, {"profiles": ["soon"]}):
        with pytest.raises(ApiError, match="soon"):
            await requests.create("default", ImagesPost(source=source, **wrong), None, ROOT)


@pytest.mark.parametrize("posts", [(WISHED, {}), ({}, WISHED)])
async def test_fetched_also_if_it_is_here_already(machine, server, tls, posts):
    fingerprint = offer(server.root.parent)
    for fields in posts:
        await machine.image_service.remotes.add("default", copied(server, tls, **fields), ignore, confined=False)
    assert shown(machine, fingerprint) == WISHED
