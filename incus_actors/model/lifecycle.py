"""Telling everybody what has happened to an object ("instance-started").

Owns the signature that services and actors program against; gateway/events/hub.py implements it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from incus_actors.model.caller import Caller


class Lifecycle(Protocol):
    """Publishes one event. `source`: the URL path of the object; `caller`: who asked for it, None for ourselves."""

    def __call__(
        self,
        action: str,
        source: str,
        *,
        project: str | None = None,
        caller: Caller | None = None,
        context: Mapping[str, Any] | None = None,
        name: str | None = None,
    ) -> None:
        """Tell everybody."""
