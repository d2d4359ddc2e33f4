"""A refresh from server to server reads holes, as one within the cluster does (../projects/test_sparse_files.py)."""

from __future__ import annotations

import os

from incus_actors.actors.storage import growth

from .test_migrations import content, migrate, pair, posted, pytestmark

__all__ = ["pair", "pytestmark"]


async def test_the_source_sends_no_holes_without_end(pair, monkeypatch):
    first, second = pair
    assert await migrate(first, second, posted("c2")) == (None, None)
    before = content(second, "c2")
    monkeypatch.setattr(growth, "limit_of", lambda *_: 1 << 20)
    os.truncate(first.volume("c1") / "rootfs/etc/content", 5 << 30)
    for failure in await migrate(first, second, posted("c2", refresh=True)):
        assert 'files of "c1" have 5120 MiB' in str(failure)
    assert content(second, "c2") == before
