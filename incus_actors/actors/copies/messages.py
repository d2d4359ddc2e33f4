"""What the owner of an instance and whoever has a copy of it say to each other.

Owns only data. Used by sender.py and holder.py.
"""

from __future__ import annotations

from typing import Final

import msgspec

from incus_actors.actors.runtime.messages import remote_message

PATH: Final = "copies"
NOT_OURS: Final = "this member is to have no copy of it"
ANOTHER: Final = "another member has the instance now, or has it anew"


@remote_message("copies.have")
class Have(msgspec.Struct, frozen=True, array_like=True):
    """Which generations of these instances of mine do you have? `instances`: (id, epoch).

    Answer, for each: ["", names…], or [why it won't say].
    """

    pool: str
    instances: list[tuple[int, int]]


@remote_message("copies.holds")
class Holds(msgspec.Struct, frozen=True, array_like=True):
    """Could you go on with this instance, whose member is gone? Answer: the newest generation that you have, None for none; "" where all
    members have the same files."""

    instance_id: int


@remote_message("copies.newest")
class Newest(msgspec.Struct, frozen=True, array_like=True):
    """How far do your copies of these instances go? Answer, for each: its newest generation, "" for none, or if all members have the same
    files."""

    instances: list[int]


@remote_message("copies.report")
class Report(msgspec.Struct, frozen=True, array_like=True):
    """How are the copies of your instances?

    Answer: {"copies": [[instance id, member, age in ms or -1, what keeps it from following], …], "unguarded": [ids of instances that run since
    before they were to be protected], "frozen": [those whose lease has ended], "down": [those that should run], "troubles": [[concern, text], …]}.
    """


class Wanted(msgspec.Struct, frozen=True, array_like=True):
    """A generation that comes: the difference to `before`, "" for all of it. `keep`: what else of this instance must stay."""

    instance_id: int
    epoch: int
    name: str
    before: str
    keep: list[str]


@remote_message("copies.follow")
class Follow(msgspec.Struct, frozen=True, array_like=True):
    """Take these generations of instances of mine; `departure` is the name of the stream that has them, in this order.

    Answer, for each: "" when it is on the disk, else why not.
    """

    departure: str
    pool: str
    parts: list[Wanted]
