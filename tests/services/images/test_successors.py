"""What was done to an image while its successor was being fetched holds."""

from __future__ import annotations

import pytest

from incus_actors.errors import ApiError
from incus_actors.model.images import ImagePatch

from .test_remotes import copied, ignore, machine, offer, pytestmark, server, tls

__all__ = ["machine", "pytestmark", "server", "tls"]


@pytest.mark.parametrize("deleted", [False, True])
async def test_a_refresh_opens_no_image_to_strangers_again(machine, server, tls, monkeypatch, deleted):
    images, old, look_up = machine.image_service, offer(server.root.parent), machine.remotes.look_up
    await images.remotes.add("default", copied(server, tls, public=True), ignore, confined=False)
    offer(server.root.parent, version="20260201_00:00")

    async def meanwhile(*given):
        monkeypatch.setattr(machine.remotes, "look_up", look_up)
        await (images.delete("default", old) if deleted else images.patch("default", old, ImagePatch(public=False)))
        return await look_up(*given)

    monkeypatch.setattr(machine.remotes, "look_up", meanwhile)
    if deleted:
        with pytest.raises(ApiError, match="deleted while"):
            await images.refresh("default", old, ignore)
    else:
        assert await images.refresh("default", old, ignore)
    assert [one.public for one in images.list_images("default")] == ([] if deleted else [False])
