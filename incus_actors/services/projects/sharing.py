"""What somebody who is limited to projects may know of things that projects share.

Owns that rule for the services that show such things; must never show a thing of a project that is closed to the caller, nor its name.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol, TypeVar
from urllib.parse import parse_qs, urlsplit

from msgspec.structs import replace

from incus_actors.model.caller import Caller
from incus_actors.model.resources import Network, Pool, Profile
from incus_actors.model.volumes import Volume


class OfProject(Protocol):
    """Something that belongs to a project."""

    @property
    def project(self) -> str:
        """Its name."""


T = TypeVar("T", bound=OfProject)
Shared = TypeVar("Shared", Network, Pool, Profile, Volume)


def visible(caller: Caller | None, project: str | None, found: Iterable[T]) -> list[T]:
    """Return what is listed for a project: all that it uses; for all projects (None): what belongs to the caller's."""
    if project is not None or caller is None or caller.projects is None:
        return list(found)
    return [one for one in found if one.project in caller.projects]


def shared_with(caller: Caller | None, found: Shared) -> Shared:
    """Return something that several projects use as one who is limited to some may know it: which of their own things need it, and
    the settings of a pool or network only if it is theirs. `caller` None: the daemon itself asks."""
    if caller is None or caller.projects is None:
        return found
    ours = isinstance(found, Profile | Volume) or (isinstance(found, Network) and caller.may_use(found.project))
    used_by = [url for url in found.used_by if caller.may_use(_project_in(url))]
    return replace(found, used_by=used_by, config=found.config if ours else {})


def _project_in(url: str) -> str:
    return parse_qs(urlsplit(url).query).get("project", ["default"])[0]
