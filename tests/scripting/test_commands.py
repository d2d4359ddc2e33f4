"""A command whose streams never came: why, and told once."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from incus_actors.client.cluster import Cluster
from incus_actors.client.commands import execute
from incus_actors.client.errors import OperationFailedError, RefusedError

REASON = "Timed out waiting for websockets to connect: 1"


class Late:
    """A cluster on which the operation of a command has ended before its streams were there."""

    async def call(self, name: str, /, *_: object, **__: object) -> Any:
        if name == "instances.exec":
            return {"id": "one", "metadata": {"fds": dict.fromkeys(("0", "1", "2", "control"), "secret")}}
        return {"status_code": 400, "err": REASON, "metadata": {}}

    @asynccontextmanager
    async def talk(self, *_: object, **__: object) -> AsyncIterator[None]:
        raise RefusedError("Operation not found", 404)
        yield


async def test_who_waits_hears_why_and_nothing_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(OperationFailedError, match=REASON):
        await execute(cast(Cluster, Late()), "default", "web", ["true"], b"", {}, (None, None))
    assert caplog.records == []
