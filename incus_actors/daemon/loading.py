"""How the modules of a daemon are loaded: quickly at its start, and ahead of need where a takeover would wait for them.

Owns what is switched off during the start, and when lazy imports are made early; called by daemon.run and member.py. Must
leave the process as it was.
"""

from __future__ import annotations

import asyncio
import gc
import mimetypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from incus_actors import lazy
from incus_actors.state.queries import leases
from incus_actors.state.reader import Reader
from incus_actors.tasks import spawn

_OF_A_TAKEOVER: Final = tuple(
    f"incus_actors.{layer}" for layer in ("gateway", "services", "actors", "drivers", "state", "domain", "model")
)
_NONE: Final = {"SSL_CERT_FILE": os.devnull, "SSL_CERT_DIR": os.devnull}


@contextmanager
def quickly() -> Iterator[None]:
    """Import in here. Nothing of what is made is garbage, so nobody looks for any; and aiohttp reads this machine's certificate
    authorities twice, which none of our connections is left to: each says itself whom it trusts. Nor does it need to know
    more types of files than Python does."""
    before = {name: os.environ.get(name) for name in _NONE}
    os.environ.update(_NONE)
    tables, mimetypes.knownfiles = mimetypes.knownfiles, []
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # it stays, so later collections need not look at it
        gc.enable()
        mimetypes.knownfiles = tables
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


class Preloader:
    """Makes the lazy imports below the front doors as soon as the cluster has anything to take over."""

    def __init__(self) -> None:
        self._begun = False

    def look(self, database: Reader) -> None:
        """Call at the start, and when leases or copies have changed."""
        if not self._begun and leases.in_use(database):
            self._begun = True
            spawn(self._load(), name="preload")

    @staticmethod
    async def _load() -> None:
        for _ in lazy.preload(_OF_A_TAKEOVER):
            await asyncio.sleep(0)
