"""Images that a tenant fetches into a project which is not his."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from instance_kit import ignore, machines

from incus_actors.drivers.images.web import Web
from incus_actors.model.images import ImageUpdateSource
from incus_actors.security.certificates import make_certificate
from incus_actors.services.images.remotes import Named
from incus_actors.testing.images.image_server import ImageServer

from .remotes_kit import offer, request

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the kit makes a storage pool: run as root")


async def test_a_tenants_server_says_nothing_of_an_image_that_others_share(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It brought a genuine image, an administrator gave that a name, and its next "update" got the name."""
    monkeypatch.setattr(Web, "_is_public", lambda _self, _text: True)
    for name in ("https_proxy", "HTTPS_PROXY"):
        monkeypatch.delenv(name, raising=False)
    tls = tmp_path / "crt", tmp_path / "key"
    for path, text in zip(tls, make_certificate("images"), strict=True):
        path.write_text(text)
    offer(tmp_path)
    with ImageServer(tmp_path / "tree", certificate=tls[0], key=tls[1]) as server:
        async with machines(tmp_path) as (machine,):
            await machine.execute("INSERT INTO projects (name, description) VALUES ('tenant', '')", topic="projects")
            remotes = machine.image_service.remotes
            found = await remotes.look_up("tenant", Named.by(request(server, tls), "container"), confined=True)
            image = (await remotes.for_instance("tenant", found, ignore, asked=0)).image
            assert (image.project, image.auto_update, image.filename) == ("default", False, "")
            assert not isinstance(image.update_source, ImageUpdateSource)
            assert "Debian" not in str(image.properties)
