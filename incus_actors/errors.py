"""Errors in two families: theirs (ClientError, 4xx) and ours (MemberError, 5xx).

Owns the exceptions that may cross a gateway; `str(error)` says what is wrong (docs/rest-api.md 18), `remedy` what to do about
it, `status` is the HTTP status. Users read both texts (`with_remedy`). Must never carry secrets.
"""

from __future__ import annotations

import errno
import re
from typing import ClassVar

#: What reading a value raises that should never have been written down. Who goes over rows of many objects catches these for
#: each object, so that one costs itself and nobody else.
UNREADABLE = (ValueError, TypeError, LookupError, ArithmeticError, AttributeError)
MOVED = "It has just moved to another cluster member: try again"
_OUR_OWN_REFUSALS = ("Invalid configuration key: ", " is not supported by this server", ", which this server hasn't")
_ERRNO = re.compile(r"\[Errno -?\d+\] ")  #: how Python begins the text of an OSError, which many texts repeat


class ApiError(Exception):
    """Not raised itself: use a subclass of ClientError or MemberError."""

    default_status: ClassVar[int] = 500

    def __init__(self, message: str, *, status: int | None = None, remedy: str = "") -> None:
        super().__init__(message)
        self.status = self.default_status if status is None else status
        self.remedy = remedy


class ClientError(ApiError):
    """The caller can mend it."""

    default_status = 400


class BadRequestError(ClientError):
    """400."""


class ForbiddenError(ClientError):
    """403."""

    default_status = 403

    def __init__(self, message: str = "not authorized", *, status: int | None = None, remedy: str = "") -> None:
        super().__init__(message, status=status, remedy=remedy)


class NotFoundError(ClientError):
    """404."""

    default_status = 404

    def __init__(self, message: str = "Not Found", *, status: int | None = None, remedy: str = "") -> None:
        super().__init__(message, status=status, remedy=remedy)


class ConflictError(ClientError):
    """409."""

    default_status = 409


class PreconditionFailedError(ClientError):
    """412."""

    default_status = 412


class MemberError(ApiError):
    """Something on our side failed. Many of Incus' validation errors are 500 too (docs/rest-api.md 18)."""

    default_status = 500


class UnavailableError(MemberError):
    """503: no quorum, starting up, shutting down, disk full."""

    default_status = 503


class MemberUnreachableError(MemberError):
    """500, as in Incus: another member could not be asked, so nothing was done there."""


class OutcomeUnknownError(UnavailableError):
    """503: the write may or may not have happened; asking again with the same id is safe."""

    proposal_id: bytes | None = None  #: that id, if it was a proposal


class NotImplementedHereError(MemberError):
    """501."""

    default_status = 501

    def __init__(self, message: str = "not implemented", *, status: int | None = None, remedy: str = "") -> None:
        super().__init__(message, status=status, remedy=remedy)


def remedy_of(error: BaseException) -> str:
    """Return the remedy of an error, or of the one whose text it repeats ("Failed to …: TEXT"); "" if there is none."""
    if isinstance(error, ApiError) and error.remedy:
        return error.remedy
    if isinstance(error, OSError) and error.errno == errno.EDQUOT:
        return 'the volume is full: delete files, or give it a larger "size"'
    inner = error.__context__
    return remedy_of(inner) if inner is not None and str(inner) in str(error) else ""


def with_remedy(error: BaseException) -> str:
    """Return what a user reads of an error: its text, and behind it in brackets what to do."""
    text, remedy = _ERRNO.sub("", str(error)), remedy_of(error)
    return f"{text} ({remedy})" if remedy else text


def refused_change(error: BadRequestError) -> MemberError:
    """Return how Incus refuses a change of an instance or a profile: with 500, or with 404 if a device names what isn't there. What only
    we refuse stays a 400."""
    if any(words in str(error) for words in _OUR_OWN_REFUSALS):
        return MemberError(str(error), status=error.status, remedy=error.remedy)
    is_missing = str(error).endswith((": Network not found", ": Storage pool not found", ": Storage volume not found"))
    return MemberError(str(error), status=404 if is_missing else None, remedy=error.remedy)
