"""Changes of several instances in one log entry, if what was expected is still so.

Owns what may be expected and set, and how that becomes one guarded transaction; each change is checked as one alone is. Called by
rest/routes/instances/transaction_routes.py. Running instances follow when it is committed, as they follow their profiles: what one can't take over
is told, and stays saved.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from incus_actors.actors.host import INSTANCES_PATH, Host, source_of
from incus_actors.actors.instances.messages import FOLLOW_S, FollowProfile
from incus_actors.actors.plans.plans import busy
from incus_actors.actors.runtime.system import ActorSystem
from incus_actors.consensus.commit import commit, until_unchanged
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError, PreconditionFailedError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstancePatch
from incus_actors.model.together import Expectation, Setting, TogetherPost
from incus_actors.model.transaction import Guard, Transaction, joined
from incus_actors.services.instances.instances import InstanceService
from incus_actors.services.projects import guard as project_guard
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions import expectations, plans, unchanged
from incus_actors.state.transactions import instances as transactions
from incus_actors.state.transactions.rows import note
from incus_actors.tasks import let_others

INSTANCES_MAX: Final = 100
EXPECTED_MAX: Final = 1000  #: each is a question to the database, here and on every member
_STATES: Final = {"Running": True, "Stopped": False}


class TogetherService:
    """`project` is that of the request: all instances are in it."""

    def __init__(self, host: Host, system: ActorSystem, instances: InstanceService) -> None:
        self._host = host
        self._system = system
        self._instances = instances

    async def commit(self, project: str, post: TogetherPost, caller: Caller | None = None) -> None:
        """Do all of it in one entry of the log. Raises PreconditionFailedError naming what isn't as expected, NotFoundError,
        BadRequestError and MemberError as a change of one instance does; also MemberError when everything is saved, but a running
        instance could not take it over."""
        if sum(len(one.fields) + 1 for one in post.expect) > EXPECTED_MAX:
            raise BadRequestError(f"At most {EXPECTED_MAX} things can be expected together")
        settings: dict[str, list[Setting]] = {}
        for one in post.set:
            settings.setdefault(_name(one.path), []).append(one)
        if len(settings) > INSTANCES_MAX:
            raise BadRequestError(f"At most {INSTANCES_MAX} instances can be changed together")

        async def attempt() -> list[InstanceRecord]:
            guards = [guard for one in post.expect for guard in self._guards(project, one)]
            disappointed = {guard.label: PreconditionFailedError(guard.label) for guard in guards}
            self._host.check(guards, disappointed)  # what isn't so already costs no entry of the log
            records, changes = await self._changes(project, settings, caller)
            whole = joined(note(guards=guards, topics=transactions.TOPICS), *changes)
            await commit(self._host.consensus(), whole, refusals={**busy(), **disappointed})
            return records

        changed = await until_unchanged(attempt)
        for record in changed:
            source = source_of(record.project, record.name)
            self._host.lifecycle("instance-updated", source, project=project, caller=caller, name=record.name)
        await self._follow(changed)

    # -- what is expected ---------------------------------------------------------------------------------------------

    def _guards(self, project: str, expectation: Expectation) -> list[Guard]:
        name = _name(expectation.path)
        found = queries.location_of(self._host.database(), project, name)
        label = f"Expected {expectation.path}"
        if found is None:
            if expectation.exists:
                raise queries.missing(self._host.database(), project, name)
            return [expectations.is_absent(project, name, f"{label} not to exist")]
        if not expectation.exists:
            raise PreconditionFailedError(f"{expectation.path} exists")
        guards = [expectations.is_there(found.instance_id, project, name, f"{label} to exist")]
        for field, value in sorted(expectation.fields.items()):
            told = f"{label} to have {field}={value or ''}"
            if field != "state":
                guards.append(expectations.has(found.instance_id, field, value, told))
            elif value in _STATES:
                guards.append(expectations.runs(found.instance_id, told, running=_STATES[value]))
            else:
                raise BadRequestError('Invalid state: "Running" or "Stopped"')
        return guards

    # -- what is set --------------------------------------------------------------------------------------------------

    async def _changes(
        self, project: str, settings: Mapping[str, list[Setting]], caller: Caller | None
    ) -> tuple[list[InstanceRecord], list[Transaction]]:
        """Raises what a change of one of them raises. Each may be large: others have their turn between them, and the guards see what they do."""
        records, changes, expanded = [], [], []
        database = self._host.database()
        for name, wanted in sorted(settings.items()):
            await let_others()
            place = queries.location_of(database, project, name)
            if place is None:
                raise queries.missing(database, project, name)
            with unchanged.reading(database, unchanged.INSTANCE, place.instance_id) as guard:
                record = queries.by_id(database, place.instance_id)
            if record is None:
                raise NotFoundError("Instance not found")
            keys = {one.key.removeprefix("config."): one.value for one in wanted if one.key != "description"}
            description = next((one.value for one in wanted if one.key == "description"), None)
            update = self._instances.patched(record, InstancePatch(config=keys, description=description), guard, caller)
            records.append(record)
            expanded.append((record, update.config, update.devices))
            change = transactions.update(record.id, record.node_id, update.change, (plans.alone(record.id),))
            changes.append(joined(change, update.besides))
        changes.append(project_guard.check_updates(database, project, expanded))
        return records, changes

    async def _follow(self, records: Sequence[InstanceRecord]) -> None:
        names = {record.id: record.name for record in records}
        members: dict[int, list[int]] = {}
        for record in records:
            members.setdefault(record.node_id, []).append(record.id)

        async def ask(member: int, ids: list[int]) -> list[str]:
            try:
                answer = await self._system.ref(INSTANCES_PATH, member).ask(
                    FollowProfile(ids, []), deadline_s=FOLLOW_S + 10
                )
            except ApiError as error:
                return [f"{', '.join(names[id_] for id_ in ids)}: {error}"]
            return [f"{names[int(id_)]}: {text}" for id_, text in answer]

        answers = await asyncio.gather(*(ask(member, ids) for member, ids in sorted(members.items())))
        failed = [line for answer in answers for line in answer]
        if failed:
            raise MemberError(f"Saved, but not taken over yet by {'; '.join(failed)}")


def _name(path: str) -> str:
    kind, _, name = path.partition("/")
    if kind != "instances" or not name or "/" in name:
        raise BadRequestError(f'Only instances can be changed together, as "instances/NAME": {path}')
    return name
