"""The first instance of an image that isn't here yet: unpacked while the image arrives, and before its copies.

Owns what must be said beforehand; called by the creation of instances. Must never make the creation fail.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from incus_actors.actors.host import STORAGE_PATH, Host
from incus_actors.actors.runtime.ref import AskError
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.actors.storage.messages import ExpectImage, ForgetExpected
from incus_actors.drivers.storage.specs import PoolSpec
from incus_actors.model.images import FINGERPRINT

ASK_S = 5.0


@asynccontextmanager
async def launching(
    host: Host, system: ActorSystem, fingerprint: str, pool: PoolSpec | None, *, is_registered: bool
) -> AsyncIterator[None]:
    """An instance is made of this image in the block, with its root in `pool` (None: that isn't known). The file of one that isn't
    registered may be here all the same: it is about to be removed, and will be fetched again."""
    storage = system.ref(STORAGE_PATH)
    with host.launches.hold(fingerprint):
        is_here = is_registered and host.images.get(fingerprint) is not None
        expected = None if is_here or not FINGERPRINT.fullmatch(fingerprint) else pool
        if expected is not None:
            with contextlib.suppress(AskError):  # a busy member unpacks afterwards
                await storage.ask(ExpectImage(expected, fingerprint), deadline_s=ASK_S)
        try:
            yield
        finally:
            if expected is not None:
                storage.tell(ForgetExpected(expected, fingerprint))
