"""A download that outlasts its project, or the room of that."""

from __future__ import annotations

import os

import pytest
from instance_kit import ignore, machines, until

from incus_actors.errors import MemberError, NotFoundError
from incus_actors.tasks import spawn

from .test_remotes import ROOTFS, copied, offer, pytestmark, server, tls

__all__ = ["pytestmark", "server", "tls"]


async def test_an_image_comes_to_no_other_project_of_that_name(tmp_path, server, tls) -> None:
    """What another member fetches for a tenant goes on when his operation has ended, for as long as his server likes."""
    own = "INSERT INTO projects_config (project_id, key, value) VALUES ({}, 'features.images', 'true')"
    offer(server.root.parent, content=os.urandom(2 << 20))
    server.faults.slow_s = 0.05
    (tmp_path / "machine").mkdir()
    async with machines(tmp_path / "machine") as (machine,):
        for sql in ("INSERT INTO projects (id, name) VALUES (8, 'shop')", own.format(8)):
            await machine.execute(sql, topic="projects")
        adding = spawn(machine.image_service.remotes.add("shop", copied(server, tls), ignore, confined=False), name="t")
        await until(lambda: server.sent_bytes[ROOTFS])
        anew = "INSERT INTO projects (id, name) VALUES (9, 'shop')"
        for sql in ("DELETE FROM projects WHERE id = 8", anew, own.format(9)):
            await machine.execute(sql, topic="projects")
        server.faults.slow_s = 0
        with pytest.raises(NotFoundError, match="Project not found"):
            await adding
        assert machine.image_service.list_images("shop") == []


async def test_an_image_counts_while_it_comes_and_keeps_no_files_by_its_word(tmp_path, server, tls) -> None:
    """A tenant's own server left any number of them unfinished, and kept deleted ones by naming their fingerprints."""
    offer(server.root.parent, content=os.urandom(4 << 20))
    server.faults.slow_s = 0.05
    (tmp_path / "machine").mkdir()
    async with machines(tmp_path / "machine") as (machine,):
        adding = spawn(
            machine.image_service.remotes.add("default", copied(server, tls), ignore, confined=False), name="t"
        )
        await until(lambda: server.sent_bytes[ROOTFS])
        assert not machine.host.pins.total()
        limit = "INSERT INTO projects_config (project_id, key, value) VALUES (1, 'limits.disk', '200KiB')"
        await machine.execute(limit, topic="projects")
        with pytest.raises(MemberError, match="Reached maximum"):
            await adding
        assert server.sent_bytes[ROOTFS] < 4 << 20
