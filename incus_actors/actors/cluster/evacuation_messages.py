"""What members say to each other while one of them is evacuated or restored.

Owns only data; the leader's plan (evacuation_plans.py) asks, EvacuationActor answers. Fields are added at the end, with a default.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from incus_actors.actors.runtime.messages import remote_message

EVACUATION_PATH: Final = "evacuation"


@remote_message("evacuation.handle")
class HandleInstance(msgspec.Struct, frozen=True, array_like=True):
    """Stop, kill, start or move an instance of the asked member (`way`: domain.evacuation.Way). Answer: None, when that is so.

    Asking twice is fine. `origin`: who had it before the evacuation, "" once it is back. `live`: with its memory, if it can; a member
    of an older release doesn't see that, and stops it.
    """

    instance_id: int
    way: str
    target: int = 0
    origin: str = ""
    live: bool = False


@remote_message("evacuation.said")
class EvacuationProgress(msgspec.Struct, frozen=True, array_like=True):
    """What the plan of an operation is doing, for those who watch it."""

    operation: str
    text: str


@remote_message("evacuation.weigh")
class WeighInstances(msgspec.Struct, frozen=True, array_like=True):
    """What do your running instances use? Answer: [[instance id, processors, bytes of memory], …]."""


class FollowEvacuation(msgspec.Struct, frozen=True):
    """Tell `report` what is said about an operation from now on; local."""

    operation: str
    report: Callable[[str], None]


class UnfollowEvacuation(msgspec.Struct, frozen=True):
    """Nobody listens any more."""

    listen: FollowEvacuation
