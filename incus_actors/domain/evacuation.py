"""Who leaves a member that is evacuated: how, whereto, in which order.

Owns the rules as pure functions; actors/cluster/evacuation_plans.py asks them for each instance at the moment of its turn, because
members come and go meanwhile. Must never look at the cluster itself.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from itertools import groupby, zip_longest
from typing import Final

from msgspec import Struct

from incus_actors.domain.disk_devices import is_required
from incus_actors.domain.instances import is_root_disk
from incus_actors.domain.placement import Candidate, candidates
from incus_actors.errors import BadRequestError, MemberError

MOVING: Final = ("migrate", "live-migrate")
MODES: Final = ("auto", *MOVING, "stop", "stateful-stop", "force-stop")
SKIP: Final = "skip"  #: the mode of a restoration that only changes the state of the member
_OF_THE_HOST: Final = frozenset({"unix-char", "unix-block", "unix-hotplug", "usb", "gpu", "pci", "infiniband"})
_MADE_UP: Final = ("tmpfs:", "tmpfs-overlay:", "cloud-init:", "agent:")  #: sources of disks that are nowhere else
LEFT_OUT: Final = 10008  #: the type of the warning about tenants' instances that have failed, and held up nothing
NOWHERE: Final = "Couldn't find a cluster member for the instance"


class Way(StrEnum):
    """What is done to one instance. A value is part of a message between members."""

    MOVE = "migrate"
    STOP = "stop"
    KILL = "force-stop"
    SAVE = "stateful-stop"  #: with what it has in its memory
    START = "start"
    LEAVE = ""  #: it stays as it is


class Evacuee(Struct, frozen=True):
    """An instance as the planner sees it. `ties`: why it can't leave its member, "" if it can. `pools`: those that it needs.
    `allowed`: the groups to which its project is restricted, None: any; `groups`: those that it was made for."""

    instance_id: int
    name: str
    project: str = "default"
    running: bool = True
    mode: str = "auto"
    architecture: str = "x86_64"
    priority: int = 0
    ties: str = ""
    stateful: bool = False
    pools: frozenset[str] = frozenset()
    groups: frozenset[str] = frozenset()
    allowed: frozenset[str] | None = None
    instance_type: str = "container"
    copies: frozenset[int] = frozenset()  #: members that have one, and need only the last difference
    only_there: bool = False  #: nobody else can have it: what is attached to it goes by copies alone
    restricted: bool = False  #: its project is: what it asks for itself must not keep its member from being emptied

    @property
    def title(self) -> str:
        """As Incus names it in texts."""
        return f'"{self.name}" in project "{self.project}"'


def check_mode(mode: str) -> None:
    """Raise BadRequestError for what `incus cluster evacuate --action` can't be."""
    if mode and mode not in MODES:
        raise BadRequestError(f'Invalid value "{mode}" (not one of [{" ".join(MODES)}])')


def check_restore_mode(mode: str) -> None:
    """Raise BadRequestError for what `incus cluster restore --action` can't be."""
    if mode not in ("", SKIP):
        raise BadRequestError(f'Invalid value "{mode}" (not one of [{SKIP}])')


def way_out(one: Evacuee, asked: str = "") -> Way:
    """Return what is done to an instance; `asked` goes before its own `cluster.evacuate`.

    Raises MemberError when that can't be done with it.
    """
    try:
        return _way(one, asked or one.mode)
    except MemberError:
        if asked or not one.restricted:
            raise
        return _way(one, "auto")


def _way(one: Evacuee, mode: str) -> Way:
    if mode in ("", "auto"):
        mode = "stop" if one.ties else "migrate"
    if mode in MOVING:  # how it moves: `moves_live`
        if one.ties:
            raise MemberError(f"Failed to migrate instance {one.title}: {one.ties}")
        return Way.MOVE
    if not one.running:
        return Way.LEAVE
    if mode == "stateful-stop":
        reason = "Stateful stop requires the instance to have migration.stateful be set to true"
        if one.stateful and one.instance_type == "virtual-machine":
            return Way.SAVE
        if one.stateful:
            reason = "Stateful stop is not supported for containers"
        raise MemberError(f"Failed to stateful stop instance {one.title}: {reason}")
    return Way.KILL if mode == "force-stop" else Way.STOP


def moves_live(one: Evacuee, asked: str = "") -> bool:
    """Return whether an instance should go to another member with its memory: where that can be, unless "migrate" is wanted."""
    able = one.running and one.stateful and one.instance_type == "virtual-machine"
    return able and (asked or one.mode) != "migrate"


def leaves(one: Evacuee, asked: str = "") -> bool:
    """Return whether an instance goes to another member."""
    try:
        return way_out(one, asked) is Way.MOVE
    except MemberError:
        return False


def destinations(
    one: Evacuee, members: Iterable[Candidate], pools: Mapping[int, Collection[str]], arriving: Mapping[int, int]
) -> list[int]:
    """Return who may get an instance, best first: who has a copy of it, then who has the fewest instances, with those that are on their way
    there (`arriving`).

    `pools`: the names of those that work on each member.
    """
    fit: dict[int, Candidate] = {}
    wanted = list(members)
    groups: list[str | None] = [*sorted(one.groups)] or [None]
    if one.only_there:
        wanted = [member for member in wanted if member.member_id in one.copies]
    for group in groups:
        for member in candidates(wanted, architecture=one.architecture, group=group, instance_type=one.instance_type):
            if one.pools <= set(pools.get(member.member_id, ())) and (
                one.allowed is None or member.groups & one.allowed
            ):
                fit[member.member_id] = member

    def rank(member_id: int) -> tuple[bool, int, int]:
        return member_id not in one.copies, fit[member_id].instances + arriving.get(member_id, 0), member_id

    return sorted(fit, key=rank)


def in_turn(evacuees: Iterable[Evacuee]) -> list[list[Evacuee]]:
    """Return who goes together: those of one `boot.stop.priority`, the highest first, each in order of project and name. Priorities in a
    restricted project say nothing to others: its turns come after all of the operator's, together with those of other such projects."""
    everyone = sorted(evacuees, key=lambda one: (-one.priority, one.project, one.name))
    lines: dict[str, list[Evacuee]] = {}
    for one in everyone:
        lines.setdefault(one.project if one.restricted else "", []).append(one)
    turns = {
        name: [list(some) for _, some in groupby(line, key=lambda one: one.priority)] for name, line in lines.items()
    }
    operators = turns.pop("", [])
    return [*operators, *([one for some in turn for one in some or ()] for turn in zip_longest(*turns.values()))]


def host_bridges(devices: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """Return nic → bridge for the nics that are given a bridge by its name, such as one into the servers' own LAN."""
    bridged = {
        name: one for name, one in devices.items() if (one.get("type"), one.get("nictype")) == ("nic", "bridged")
    }
    return {name: nic["parent"] for name, nic in bridged.items() if nic.get("parent") and not nic.get("network")}


def tie(devices: Mapping[str, Mapping[str, str]], *, bridges_there: bool = False) -> str:
    """Return which device binds an instance to its member, as a text; "" if none does. `bridges_there`: it goes only to members that
    have its `host_bridges`, as those with copies do."""
    free = host_bridges(devices) if bridges_there else {}
    for name, device in sorted(devices.items()):
        kind = device.get("type")
        source = "" if is_root_disk(device) else device.get("source", "")
        own_disk = kind == "disk" and bool(source) and not source.startswith(_MADE_UP) and is_required(device)
        parent = kind == "nic" and not device.get("network") and bool(device.get("parent")) and name not in free
        if kind in _OF_THE_HOST or own_disk or parent:
            return f'Device "{name}" ties it to its member'
    return ""
