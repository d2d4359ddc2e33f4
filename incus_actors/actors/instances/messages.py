"""What InstanceActors are asked to do; nearly all local, because an instance's requests go to the member that has it.

Owns these messages, and how their receiver is found. Used by the instance service, InstancesSupervisor and InstanceActor.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import msgspec

from incus_actors.actors.host import INSTANCES_PATH
from incus_actors.actors.runtime.messages import remote_message
from incus_actors.actors.runtime.ref import ActorRef
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.domain.instances import ProfileLayer
from incus_actors.model.caller import Caller
from incus_actors.model.transaction import NOTHING, Transaction
from incus_actors.state.transactions.instances import InstanceChange

#: So long an instance may take to follow a profile before the change is answered without it. A machine is asked twice for its memory, 10 s each.
FOLLOW_S: Final = 25.0


class ActorFor(msgspec.Struct, frozen=True):
    """Answer: the ActorRef of the instance with this id, started if need be. NotFoundError if it isn't ours."""

    instance_id: int


async def actor_of(system: ActorSystem, instance_id: int, *, deadline_s: float = 30.0) -> ActorRef:
    """Return the actor of an instance of this member. Raises NotFoundError, AskError."""
    found: ActorRef = await system.ref(INSTANCES_PATH).ask(ActorFor(instance_id), deadline_s=deadline_s)
    return found


class Start(msgspec.Struct, frozen=True):
    """Start it. `stateful`: whether it goes on with what it had in its memory when it was stopped; None: if that was kept."""

    caller: Caller | None = None
    stateful: bool | None = None


class Stop(msgspec.Struct, frozen=True):
    """Stop it: `force` kills, else `timeout_s` (-1: the driver's default). `keep_power`: the daemon shuts down, so
    it is to be started again with the next daemon."""

    force: bool = False
    timeout_s: float = -1
    caller: Caller | None = None
    keep_power: bool = False
    by_plan: bool = False  #: a step of the plan that has the instance to itself
    stateful: bool = False  #: what it has in its memory is kept


class AwaitStop(msgspec.Struct, frozen=True):
    """Answered when no plan's clean stop is under way any more; with `within_s` nobody's: the instance is killed if it takes longer."""

    within_s: float | None = None


class Settle(msgspec.Struct, frozen=True):
    """A plan has the instance to itself from now on. Answer: None, when what was begun before it has ended; BadRequestError
    while the instance is being stopped or restarted."""


class Resume(msgspec.Struct, frozen=True):
    """A plan that may have stopped the instance is through with it: start it if it is to run."""


class Linger(msgspec.Struct, frozen=True):
    """The daemon is about to stop, and what it runs goes on: have leases that last until the next one is there."""


class Restart(msgspec.Struct, frozen=True):
    """Stop as `Stop` does, then start."""

    force: bool = False
    timeout_s: float = -1
    caller: Caller | None = None


class Freeze(msgspec.Struct, frozen=True):
    """Suspend (`frozen`) or resume."""

    frozen: bool
    caller: Caller | None = None


class StandStill(msgspec.Struct, frozen=True):
    """Do this `work` while nothing of the instance runs, whatever else is under way. Raises what it raises, which must be ApiError."""

    work: Callable[[], Awaitable[None]]


class Update(msgspec.Struct, frozen=True):
    """Replace what a user may change; running instances take over new limits at once.

    `config` and `devices` are what the change makes of the instance with its profiles applied; `besides` must be in its transaction.
    """

    change: InstanceChange
    config: Mapping[str, str]
    devices: Mapping[str, Mapping[str, str]]
    besides: Transaction = NOTHING
    caller: Caller | None = None
    layers: tuple[ProfileLayer, ...] = ()  #: its profiles, as they were when this was worked out


class Rename(msgspec.Struct, frozen=True):
    """Give a stopped instance another name."""

    name: str
    caller: Caller | None = None


class Delete(msgspec.Struct, frozen=True):
    """Remove a stopped instance."""

    caller: Caller | None = None


class Gone(msgspec.Struct, frozen=True):
    """The instance has been removed, or moved away: its actor ends."""


class ProfilesChanged(msgspec.Struct, frozen=True):
    """Some profile was changed: a running instance takes over new limits and devices.

    Answer: why one of the `devices`, which have changed, could not be taken over; "" if all could.
    """

    devices: Sequence[str] = ()


class HardwareChanged(msgspec.Struct, frozen=True):
    """Something was plugged into the host, or out: a running instance takes over what it means for its devices."""


@remote_message("instances.follow_profile")
class FollowProfile(msgspec.Struct, frozen=True, array_like=True):
    """These instances of a member take over a profile of which these devices have changed.

    Answer: [[instance id, why it could not], …].
    """

    instance_ids: list[int]
    devices: list[str]


class Record(msgspec.Struct, frozen=True):
    """What it has become could not be recorded: now it may. `power`: RUNNING or STOPPED, "" if its actor knows."""

    power: str = ""


class Exited(msgspec.Struct, frozen=True):
    """It ended by itself."""

    init_pid: int
