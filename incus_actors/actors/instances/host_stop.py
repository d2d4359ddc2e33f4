"""Stops an instance because its host goes away, not because anybody wants it stopped: it is to run again.

Owns that one way of stopping; used when the machine is shut down and when it is evacuated. Must never forget that it ran.
"""

from __future__ import annotations

import logging
from typing import Final

from incus_actors.actors.host import Host
from incus_actors.actors.instances.messages import AwaitStop, Stop
from incus_actors.actors.runtime.ref import ActorDeadError, ActorRef
from incus_actors.errors import ApiError, BadRequestError
from incus_actors.model.config_values import number_or
from incus_actors.state.queries import plans
from incus_actors.state.queries.instances import InstanceRecord

_log = logging.getLogger(__name__)

STOP_DEFAULT_S: Final = 30  #: boot.host_shutdown_timeout
KILL_S: Final = 30.0
SAVE_S: Final = 600.0
_ASKED: Final = "asked-to-stop"


def timeout_of(record: InstanceRecord) -> int:
    """Return how many seconds the instance has to stop by itself."""
    timeout_s = number_or(record.expanded_config.get("boot.host_shutdown_timeout", ""), -1)
    return timeout_s if timeout_s >= 0 else STOP_DEFAULT_S


def note_asked(host: Host, record: InstanceRecord) -> None:
    """Leave word for the next daemon that the plan of an instance has told its init to end: nobody can take that back."""
    directory = host.status_spec(record).instance_dir
    try:
        directory.mkdir(parents=True, exist_ok=True)
        (directory / _ASKED).write_text(_plan_of(host, record))
    except OSError as error:
        _log.info("instance %s stays stopped if this daemon ends now: %s", record.name, error)


def was_asked(host: Host, record: InstanceRecord) -> bool:
    """Return whether the plan that has an instance now has done so."""
    try:
        return (host.status_spec(record).instance_dir / _ASKED).read_text() == _plan_of(host, record) != ""
    except OSError:
        return False


def _plan_of(host: Host, record: InstanceRecord) -> str:
    plan = plans.about(host.database(), "instance", record.id)
    return "" if plan is None else f"{plan.id} {plan.created_at}"


async def see_out_stop(ref: ActorRef, record: InstanceRecord, *, force: bool = False) -> None:
    """Return when a stop or a restart is over that somebody has asked for before: it has no more time than the host gives."""
    within_s = 0 if force else timeout_of(record)
    try:
        await ref.ask(AwaitStop(within_s), deadline_s=within_s + SAVE_S)
    except ApiError as error:
        _log.warning("instance %s is still being stopped: %s", record.name, error)


async def stop_for_host(ref: ActorRef, record: InstanceRecord, *, force: bool, stateful: bool = False) -> None:
    """Return when the instance has stopped: cleanly within its time, or killed; `stateful`: with its memory kept, if that can be. Raises ApiError
    if it can't be killed."""
    await see_out_stop(ref, record, force=force)
    if stateful:
        try:
            await ref.ask(Stop(keep_power=True, stateful=True), deadline_s=SAVE_S)
        except ApiError as error:
            _log.warning("instance %s is stopped without its memory: %s", record.name, error)
        else:
            return
    if not force:
        timeout_s = timeout_of(record)
        try:
            await ref.ask(Stop(timeout_s=timeout_s, keep_power=True), deadline_s=max(timeout_s, 0) + KILL_S)
        except BadRequestError as error:  # it has stopped meanwhile, or somebody has just begun with that anew
            _log.debug("instance %s isn't asked to stop: %s", record.name, error)
        except ApiError as error:
            _log.warning("instance %s doesn't stop: %s", record.name, error)
        else:
            return
    try:
        await ref.ask(Stop(force=True, keep_power=True), deadline_s=KILL_S)
    except (ActorDeadError, BadRequestError):
        return
