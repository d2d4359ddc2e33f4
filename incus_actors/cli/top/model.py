"""What `incus-actors top` shows, as data: made of two looks at the cluster, without a terminal.

Owns every number and every word on the screen. source.py looks, app.py paints; must never ask anybody.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from msgspec import Struct, field

from incus_actors.cli.output import printable
from incus_actors.client import Change

RUNNING: Final = "Running"
SILENT: Final = "Silent"  #: a member that nobody hears, and that doesn't count as offline yet
_COLOURS_AND_RETURNS: Final = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|\r")
_UNITS: Final = ("B", "K", "M", "G", "T", "P")


class Facts(Struct, frozen=True):
    """One look at the cluster: what the API has said. `silent` are members that didn't answer for themselves."""

    at_s: float
    members: Sequence[Mapping[str, Any]] = ()
    states: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    instances: Sequence[Mapping[str, Any]] = ()
    operations: Sequence[Mapping[str, Any]] = ()
    warnings: Sequence[Mapping[str, Any]] = ()
    raft: Mapping[str, Any] = field(default_factory=dict)
    leader: Mapping[str, Any] = field(default_factory=dict)  #: the same as the leader sees it: how far each member is
    protected: Sequence[Mapping[str, Any]] = ()  #: instances that go on elsewhere when their server dies
    problem: str = ""  #: why this look is an old one


class MemberRow(Struct, frozen=True):
    """One member. `if_lost`: what would stop if it died now; `lag`: entries of the log that it lacks, "" if nobody knows; `leases`: instances
    that run there on a lease, as others would take them over."""

    name: str
    status: str
    role: str
    load: str
    memory: str
    lag: str
    leases: int
    instances: int
    if_lost: str
    healthy: bool


class InstanceRow(Struct, frozen=True):
    """One instance; rates are those between the last two looks."""

    project: str
    name: str
    status: str
    location: str
    cpu_percent: float
    memory: int
    disk: int
    received: float
    sent: float
    processes: int
    address: str

    @property
    def key(self) -> str:
        """What it is found by again."""
        return f"{self.project}/{self.name}"


class View(Struct, frozen=True):
    """What whoever looks has chosen."""

    filter: str = ""
    sort: str = "cpu"
    project: str = ""  #: "" for all


class Screen(Struct, frozen=True):
    """Everything there is to paint."""

    headline: str
    healthy: bool
    members: list[MemberRow]
    instances: list[InstanceRow]
    hidden: int  #: instances that the filter leaves out
    operations: list[str]
    warnings: list[str]


def human(size: float) -> str:
    """Return "1.4G" for bytes; nothing for none."""
    if size < 1:
        return ""
    number = 0
    while size >= 1000 and number < len(_UNITS) - 1:
        size /= 1024
        number += 1
    return f"{size:.0f}{_UNITS[number]}" if number < 2 or size >= 10 else f"{size:.1f}{_UNITS[number]}"


# -- members ----------------------------------------------------------------------------------------------------------


def _voters(raft: Mapping[str, Any]) -> tuple[list[str], set[str]]:
    """Return the names of who decides, and of those that are in reach."""
    status, names = raft.get("status") or {}, raft.get("names") or {}
    configuration = status.get("configuration") or {}
    members = configuration.get("new") or configuration.get("old") or []
    linked = {peer["id"] for peer in status.get("peers", ()) if peer["link"]} | {status.get("member_id")}
    voters = {
        member["id"]: str(names.get(str(member["id"])) or member["id"])
        for member in members
        if member["role"] == "voter"
    }
    return list(voters.values()), {name for id_, name in voters.items() if id_ in linked}


def _cut_off(raft: Mapping[str, Any]) -> set[str]:
    """Return the names of members that the one which was asked has no link to."""
    status, names = raft.get("status") or {}, raft.get("names") or {}
    return {str(names.get(str(peer["id"])) or peer["id"]) for peer in status.get("peers", ()) if not peer["link"]}


def _lags(raft: Mapping[str, Any]) -> dict[str, str]:
    status, names = raft.get("status") or {}, raft.get("names") or {}
    found = {str(names.get(str(peer["id"])) or peer["id"]): peer["lag"] for peer in status.get("peers", ())}
    return {name: str(lag) for name, lag in found.items() if lag >= 0}


def _role(roles: Iterable[str]) -> str:
    known = {"database-leader": "leader", "database": "voter", "database-standby": "standby"}
    return next((word for role, word in known.items() if role in roles), "spare")


def _if_lost(name: str, running: int, leased: Sequence[Mapping[str, Any]], facts: Facts) -> str:
    voters, reachable = _voters(facts.raft)
    undecided = bool(voters) and 2 * len(reachable - {name}) <= len(voters)
    moving = [] if undecided else [row for row in leased if row["goes_to"]]
    stopping, lost_s = running - len(moving), max((row["loss_s"] or 0.0 for row in moving), default=0.0)
    words = [f"{stopping} instance{'s stop' if stopping != 1 else ' stops'}" if stopping > 0 else ""]
    words += [f"{len(moving)} go{'es' if len(moving) == 1 else ''} on elsewhere, {lost_s:.1f} s lost" if moving else ""]
    words += ["nobody decides" if undecided else ""]
    return " and ".join(filter(None, words)) or "nothing"


def _members(facts: Facts) -> list[MemberRow]:
    lags, cut_off, rows = _lags(facts.leader or facts.raft), _cut_off(facts.raft) - facts.states.keys(), []
    for member in facts.members:
        name = str(member["server_name"])
        here = [one for one in facts.instances if one["location"] == name]
        running = sum(one["status"] == RUNNING for one in here)
        leased = [row for row in facts.protected if row["member"] == name]
        info = (facts.states.get(name) or {}).get("sysinfo") or {}
        used = info.get("total_ram", 0) - info.get("free_ram", 0) - info.get("buffered_ram", 0)
        status = str(member["status"])
        if status == "Online" and name in cut_off:  # the list says so only after `cluster.offline_threshold`
            status = SILENT
        online = status == "Online"
        rows.append(
            MemberRow(
                name,
                status,
                _role(member["roles"]),
                f"{info['load_averages'][0]:.2f}" if info else "",
                f"{human(used)} / {human(info['total_ram'])}" if info else "",
                lags.get(name, ""),
                len(leased),
                len(here),
                _if_lost(name, running, leased, facts) if online else "",
                online,
            )
        )
    return rows


# -- instances --------------------------------------------------------------------------------------------------------

#: How each column sorts, the most interesting first.
ORDERS: Final[dict[str, Callable[[InstanceRow], Any]]] = {
    "cpu": lambda row: (-row.cpu_percent, row.key),
    "memory": lambda row: (-row.memory, row.key),
    "network": lambda row: (-row.received - row.sent, row.key),
    "name": lambda row: row.key,
}


def _traffic(state: Mapping[str, Any]) -> tuple[int, int]:
    counters = [one.get("counters") or {} for name, one in (state.get("network") or {}).items() if name != "lo"]
    return sum(c.get("bytes_received", 0) for c in counters), sum(c.get("bytes_sent", 0) for c in counters)


def _address(state: Mapping[str, Any]) -> str:
    for name, one in (state.get("network") or {}).items():
        for address in one.get("addresses") or ():
            if name != "lo" and address.get("scope") == "global":
                return str(address["address"])
    return ""


def _instances(now: Facts, before: Facts | None) -> list[InstanceRow]:
    earlier = {(one["project"], one["name"]): one.get("state") or {} for one in (before.instances if before else ())}
    passed = now.at_s - before.at_s if before else 0.0
    rows = []
    for one in now.instances:
        state = one.get("state") or {}
        last = earlier.get((one["project"], one["name"]))

        def rate(new: float, old: float, known: bool = last is not None) -> float:
            return max(0.0, new - old) / passed if known and passed > 0 else 0.0

        usage = [((found or {}).get("cpu") or {}).get("usage", 0) for found in (state, last)]
        traffic = [_traffic(found or {}) for found in (state, last)]
        rows.append(
            InstanceRow(
                str(one["project"]),
                str(one["name"]),
                str(one["status"]),
                str(one["location"]),
                rate(*usage) / 1e7,
                (state.get("memory") or {}).get("usage", 0),
                sum(disk.get("usage", 0) for disk in (state.get("disk") or {}).values()),
                rate(traffic[0][0], traffic[1][0]),
                rate(traffic[0][1], traffic[1][1]),
                max(0, state.get("processes", 0)),
                _address(state),
            )
        )
    return rows


def _matches(row: InstanceRow, view: View) -> bool:
    words = view.filter.lower().split()
    text = f"{row.project} {row.name} {row.status} {row.location} {row.address}".lower()
    return view.project in ("", row.project) and all(word in text for word in words)


# -- the rest ---------------------------------------------------------------------------------------------------------


def _progress(one: Mapping[str, Any]) -> str:
    return next((str(v) for k, v in (one.get("metadata") or {}).items() if k.endswith("_progress")), "")


def _operation(one: Mapping[str, Any]) -> str:
    about = [
        url.partition("?")[0].rpartition("/")[2] for urls in (one.get("resources") or {}).values() for url in urls or ()
    ]
    return "  ".join(filter(None, (str(one["description"]), ", ".join(about), str(one.get("location", "")))))


def _under_way(one: Mapping[str, Any]) -> str:
    """How far it is has a line of its own: behind the rest there was no room for it."""
    return printable("\n  ".join(filter(None, (_operation(one), _progress(one)))))


def ended(now: Facts) -> dict[str, str]:
    """Return a line for each task that has just ended, by id: a restart, or what has failed, changes nothing that could be told."""
    return {
        one["id"]: printable(
            f"{_clock(datetime.fromisoformat(one['updated_at']))}  {_operation(one)}  {one['err'] or 'done'}"
        )
        for one in now.operations
        if one.get("class") == "task" and one.get("status") in ("Success", "Failure")
    }


def _clock(moment: datetime) -> str:
    return moment.astimezone().strftime("%H:%M:%S")


def console(written: bytes) -> str:
    """Return what a console has shown, without its colours and returns."""
    return _COLOURS_AND_RETURNS.sub("", written.decode("utf-8", "replace")) or "nothing was written"


def screen(now: Facts, before: Facts | None, view: View) -> Screen:
    """Return what to show of two looks."""
    members, every = _members(now), _instances(now, before)
    shown = sorted((row for row in every if _matches(row, view)), key=ORDERS[view.sort])
    running = sum(row.status == RUNNING for row in every)
    online = sum(member.healthy for member in members)
    leader = next((member.name for member in members if member.role == "leader"), "")
    words = [
        f"{online} of {len(members)} servers online",
        f"{running} of {len(every)} instances running",
        f"{leader} leads" if leader else "nobody leads",
    ]
    live = [one for one in now.operations if one.get("status") in ("Running", "Pending", "Cancelling")]
    active = [one for one in now.warnings if one.get("status") != "resolved"]
    return Screen(
        now.problem or " · ".join(words),
        not now.problem and online == len(members) and bool(leader or len(members) < 2),
        members,
        shown,
        len(every) - len(shown),
        [_under_way(one) for one in live if one.get("class") != "token"],
        [printable(f"{one['type']}: {one['last_message']}") for one in active],
    )


def told(change: Change) -> str:
    """Return a change in one line: "12:01:03  instances/web-1  limits.memory 1GiB → 2GiB"."""
    when = _clock(datetime.fromtimestamp(change.time_ms / 1000, UTC))
    if change.path.startswith("warnings/"):  # its name says nothing
        message = (change.after or {}).get("last_message")
        return printable(f"{when}  {message}") if message else ""
    if change.before is None or change.after is None:
        return f"{when}  {change.path}  {'made' if change.before is None else 'removed'}"
    fields = [name for name in (change.after | change.before) if not name.startswith("config.volatile.")]
    power = change.after.get("config.volatile.last_state.power")
    parts = [str(power).lower()] if power else []
    parts += [
        f"{name.removeprefix('config.')} {change.before.get(name, '–')} → {change.after.get(name, '–')}"
        for name in fields[:3]
    ]
    return printable(f"{when}  {change.path}  {', '.join(parts)}") if parts else ""


def command(action: str, row: InstanceRow) -> list[str]:
    """Return the command that does what a key does: it is shown, so that one learns it."""
    project = ["--project", row.project] if row.project != "default" else []
    words = {
        "details": ["info", row.name],
        "log": ["console", row.name, "--show-log"],
        "shell": ["exec", row.name, "--", "sh", "-l"],
        "switch": ["stop" if row.status == RUNNING else "start", row.name],
        "restart": ["restart", row.name],
    }[action]
    return ["incus", words[0], *project, *words[1:]]
