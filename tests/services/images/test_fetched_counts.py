"""Images of other servers count for `limits.disk` like uploaded ones (tests/services/projects/test_image_limits.py)."""

from __future__ import annotations

import os

import pytest
from instance_kit import ignore, machines

from incus_actors.errors import ApiError
from incus_actors.model.instances import InstanceSource, InstancesPost
from incus_actors.security.certificates import make_certificate
from incus_actors.testing.images.image_server import ImageServer

from .remotes_kit import offer, request

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the kit makes a storage pool: run as root")


def root(size: str) -> dict[str, dict[str, str]]:
    return {"root": {"type": "disk", "path": "/", "pool": "local", "size": size}}


async def test_a_launch_keeps_no_image_for_which_there_is_no_room(tmp_path, monkeypatch):
    for name in ("https_proxy", "HTTPS_PROXY"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "server/tree").mkdir(parents=True)
    offer(tmp_path / "server", content=os.urandom(600_000))
    tls = tmp_path / "crt", tmp_path / "key"
    for path, text in zip(tls, make_certificate("images"), strict=True):
        path.write_text(text)
    async with machines(tmp_path) as (machine,):
        await machine.execute("INSERT INTO projects_config (project_id, key, value) VALUES (1, 'limits.disk', '1MiB')")
        await machine.create(source=InstanceSource(type="none"), devices=root("512KiB"))
        with ImageServer(tmp_path / "server/tree", certificate=tls[0], key=tls[1]) as server:
            post, creator = InstancesPost(source=request(server, tls), devices=root("1KiB")), machine.instances.creator
            await creator.sources.find("default", post)
            with pytest.raises(ApiError, match="image creation allowed: Reached maximum aggregate value"):
                await creator.create(creator.check("default", post), ignore)
        assert machine.image_service.list_images("default") == []
