"""The last look at an instance before this member acts for it: do the restrictions of its project allow it?

Services have asked when it was written down. This is for whatever way they did not think of: a row is never enough to get on
the host what a project forbids. Used by InstanceActor, and `check_subject` by the services, too; must never change anything.
"""

from __future__ import annotations

import resource
import time
from typing import Final

from incus_actors.actors.host import Host, check_free
from incus_actors.domain.instance_config import HELD
from incus_actors.domain.members import MemberState
from incus_actors.domain.project_limits import larger
from incus_actors.domain.project_rules import Config, Subject, check_restrictions, restricted
from incus_actors.drivers.base import RunStatus
from incus_actors.errors import BadRequestError, ForbiddenError, MemberError
from incus_actors.model.caller import Caller
from incus_actors.model.config_values import is_true, number_or
from incus_actors.model.phases import Phase
from incus_actors.state.queries import cluster, instances, projects
from incus_actors.state.queries.instances import InstanceRecord

_KEPT: Final = (("virtual-machine", "limits.memory"), ("container", "limits.processes"))
_EMPTIED: Final = (MemberState.EVACUATING, MemberState.EVACUATED)
AUTORESTARTS: Final = 10  #: boot.autorestart: so many within AUTORESTARTS_S
AUTORESTARTS_S: Final = 60.0


class Autorestarts:
    """How often an instance that ends by itself is started again."""

    def __init__(self) -> None:
        self._last: list[float] = []

    def may(self) -> bool:
        """Return whether it may be once more; that counts."""
        now = time.monotonic()
        self._last = [at for at in self._last if now - at < AUTORESTARTS_S]
        if len(self._last) >= AUTORESTARTS:
            return False
        self._last.append(now)
        return True


def check_allowed(host: Host, record: InstanceRecord, caller: Caller | None = None) -> None:
    """Raise BadRequestError with the rule that the instance breaks; ForbiddenError if a `caller` who is limited to projects would start it
    on a member that is to be empty."""
    is_limited = caller is not None and caller.limited
    if is_limited and cluster.member_state(host.database(), host.member_id()) in _EMPTIED:
        raise ForbiddenError("Cluster member is evacuated")
    project = projects.project(host.database(), record.project)
    if project is not None and restricted(project.config) and not host.driver.of(record.type).info.confines:
        raise BadRequestError("Instances of restricted projects need containers, which this server can't run")
    subject = Subject(record.name, record.type, record.expanded_config, record.expanded_devices)
    config = {} if project is None else project.config
    try:
        check_subject(record.project, config, subject)
    except MemberError as error:
        raise BadRequestError(str(error)) from None


def _is_protected(record: InstanceRecord) -> bool:
    return is_true(record.expanded_config.get("security.protection.delete"))


def goes_when_stopped(record: InstanceRecord) -> bool:
    """Return whether an instance is ephemeral, and not protected from deletion."""
    return record.ephemeral and not _is_protected(record)


def check_deletable(host: Host, record: InstanceRecord) -> None:
    """Raise ApiError while an instance is being made, is protected, or runs."""
    if record.phase is Phase.CREATING:
        check_free(True, "create")
    if _is_protected(record):
        raise BadRequestError("Instance is protected")
    if host.status(record) not in (RunStatus.STOPPED, RunStatus.ERROR):
        raise BadRequestError("Instance is running")


def waits_for_its_member(host: Host, record: InstanceRecord, *, stopped_for_host: bool) -> bool:
    """Return whether a tenant's instance that is to run stays stopped until its member is restored: else any plan of his would start it.
    Until the evacuation is over that holds for those that it has stopped; one whose move has failed runs on."""
    state = cluster.member_state(host.database(), host.member_id())
    is_empty = state == MemberState.EVACUATED or (state == MemberState.EVACUATING and stopped_for_host)
    return is_empty and host.is_restricted(record.project)


def held_keys(host: Host, record: InstanceRecord, *, starting: bool = False) -> dict[str, str | None]:
    """Return the keys to be set that say what an instance can use, now that it is `starting`, has stopped or was given the limits of `record`.

    Its project counts that (services/projects/guard.py). A machine gives memory back only if it likes, and can take it again; a container
    keeps its processes.
    """
    database = host.database()
    project, noted = projects.project(database, record.project), instances.volatile(database, record.id)
    runs = starting or host.status(record) is not RunStatus.STOPPED
    found: dict[str, str | None] = {}
    for key, hidden in HELD.items():
        counted = runs and project is not None and project.config.get(key)
        value = record.expanded_config.get(key, "") if counted else ""
        if value and not starting and (record.type, key) in _KEPT:
            value = larger(key, value, noted.get(hidden, ""))
        if value != noted.get(hidden, "") or (starting and value):  # a stop that is recorded late must not take it away
            found[hidden] = value or None
    return found


def check_subject(name: str, project: Config, subject: Subject) -> None:
    """Raise MemberError for what the project `name` forbids an instance or profile. That includes `limits.kernel.*` above what processes of
    this machine have as a rule: with real-time priorities, better niceness or locked memory a tenant takes from all others."""
    check_restrictions(name, project, subject)
    if not restricted(project) or project.get("restricted.containers.lowlevel") == "allow":
        return
    for key, value in sorted(item for item in subject.config.items() if item[0].startswith("limits.kernel.")):
        number = getattr(resource, f"RLIMIT_{key.removeprefix('limits.kernel.').upper()}", None)
        if number is None or not value:
            continue
        most, wanted = resource.getrlimit(number)[1], number_or(value.rpartition(":")[2], -1)
        if most != resource.RLIM_INFINITY and not 0 <= wanted <= most:
            raise MemberError(
                f'Use of low-level config "{key}" above {most} on {subject.type} "{subject.name}" of project'
                f' "{name}" is forbidden'
            )
