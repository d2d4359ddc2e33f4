"""Secrets that let another server fetch one image for a while.

Owns how they are made and checked: from a key that all members have, so that any of them can tell a good one and nothing is
stored. Must never open more than the one image that it names.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

VALID_S: Final = 900  #: to begin with; what has begun goes on
_KEYS: Final = ("cluster.key", "server.key")


class ImageSecrets:
    """Of one cluster. `directory` is the member's own."""

    def __init__(self, directory: Path, *, clock_s: Callable[[], float] = time.time) -> None:
        self._directory = directory
        self._clock_s = clock_s

    def make(self, project: str, fingerprint: str, tenant: str = "") -> str:
        """Return a secret for one image of a project; `tenant`: the certificate on whose rights it depends. Raises OSError."""
        terms = f"{int(self._clock_s()) + VALID_S:x}-{tenant}-{secrets.token_hex(8)}"  # each can be cancelled alone
        return terms + self._sign("fetch", project, fingerprint, terms)

    def check(self, project: str, fingerprint: str, secret: str, may_use: Callable[[str], bool]) -> bool:
        """Return whether a secret is for this image and still good; `may_use(tenant)`: he still has the project. Raises OSError."""
        terms, signature = secret[:-64], secret[-64:]
        if not secret.isascii() or not hmac.compare_digest(self._sign("fetch", project, fingerprint, terms), signature):
            return False
        until, tenant, *_ = f"{terms}-".split("-")  # those of older releases have fewer parts
        return int(until, 16) >= self._clock_s() and (not tenant or may_use(tenant))

    def _sign(self, *parts: str) -> str:
        key = next(path for name in _KEYS if (path := self._directory / name).exists()).read_bytes()
        text = "\0".join(parts).encode()
        return hmac.new(hashlib.sha256(b"secrets of images" + key).digest(), text, hashlib.sha256).hexdigest()
