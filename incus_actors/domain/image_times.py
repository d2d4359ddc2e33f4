"""Times that images and their servers tell of. Pure; must never return one that clients can't read."""

from __future__ import annotations

from datetime import UTC, datetime

from incus_actors.domain.members import rfc3339

_YEAR_9999_S = 253_402_300_800


def time_of(value: str | int) -> str | None:
    """Return RFC 3339 for seconds or what a server wrote, None for no time."""
    if isinstance(value, int):
        return rfc3339(value * 1_000_000_000) if 0 < value < _YEAR_9999_S else None
    try:
        moment = datetime.fromisoformat(value)
        seconds = int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp())
    except (ValueError, OverflowError):
        return None
    return time_of(seconds)
