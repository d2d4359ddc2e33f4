"""Projects: create, show, change, rename, delete, usage (docs/rest-api.md 12).

Owns their rules with Incus' texts; called by project_routes.py. Must never delete anything that holds data.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import (
    DuplicateError,
    Expect,
    commit,
    until_unchanged,
)
from incus_actors.domain import project_limits
from incus_actors.domain.names import check_plain
from incus_actors.domain.project_limits import POOL_LIMIT
from incus_actors.errors import BadRequestError, ForbiddenError, MemberError, NotFoundError
from incus_actors.model import config_keys
from incus_actors.model.caller import Caller
from incus_actors.model.config_values import is_true, number_or, parse_size
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.model.resources import (
    AccessEntry,
    NamePost,
    Project,
    ProjectPut,
    ProjectsPost,
    ProjectState,
    ProjectUsage,
)
from incus_actors.services.jobs import Job, silent
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.projects.contents import ProjectContents
from incus_actors.services.urls import url_of
from incus_actors.state.queries import certificates, cluster
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries import projects as queries
from incus_actors.state.queries.projects import ProjectEntity, ProjectRow
from incus_actors.state.queries.storage import pool as find_pool
from incus_actors.state.reader import LiveReader
from incus_actors.state.transactions import projects as transactions

_NEW_FEATURES = ("features.images", "features.profiles", "features.storage.buckets", "features.storage.volumes")
_FEATURES = (*_NEW_FEATURES, "features.networks", "features.networks.zones")
#: What instances and profiles name: they would no longer find what they have borrowed from "default"
_NAMED = ("features.networks", "features.profiles", "features.storage.volumes")


class ProjectService:
    """Give it the Database; every call reads the latest state. `contents` removes what a project has."""

    def __init__(
        self, *, consensus: Consensus, database: LiveReader, lifecycle: Lifecycle, contents: ProjectContents
    ) -> None:
        self._contents = contents
        self._lifecycle = lifecycle
        self._consensus = consensus
        self._database = database

    # -- reading ------------------------------------------------------------------------------------------------------

    def list(self, caller: Caller | None = None) -> list[Project]:
        """Return all projects that the caller may use, in order of name."""
        contents: dict[str, list[ProjectEntity]] = {}
        for entity in queries.entities(self._database):
            contents.setdefault(entity.project, []).append(entity)
        rows = [row for row in queries.projects(self._database) if caller is None or caller.may_use(row.name)]
        return [_shown(row, contents.get(row.name, [])) for row in rows]

    def get(self, name: str, caller: Caller | None = None) -> Project:
        """Return one project. Raises ForbiddenError, NotFoundError."""
        _check_caller(caller, name)
        return _shown(self._row(name), queries.entities(self._database, name))

    def state(self, name: str, caller: Caller | None = None) -> ProjectState:
        """Return limits and usage. Raises ForbiddenError, NotFoundError."""
        _check_caller(caller, name)
        row = self._row(name, "Fetch project database object: Project not found")
        with self._database.held():
            kinds = [record.type for record in instance_queries.all_of(self._database, projects=[name])]
            counted = project_guard.counted(self._database, row)
        networks = sum(entity.kind == "network" for entity in queries.entities(self._database, name))
        usage = {
            "containers": kinds.count("container"),
            "cpu": sum(_cpus(one.config.get("limits.cpu", "")) for one in counted),
            "disk": project_limits.usage("limits.disk", counted),
            "instances": len(kinds),
            "memory": project_limits.usage("limits.memory", counted),
            "networks": networks,
            "processes": project_limits.usage("limits.processes", counted),
            "virtual-machines": kinds.count("virtual-machine"),
        }
        keys = {kind: f"limits.{kind}" for kind in usage}
        for key in row.config:
            if key.startswith(POOL_LIMIT):
                pool = key.removeprefix(POOL_LIMIT)
                keys[f"disk.{pool}"] = key
                usage[f"disk.{pool}"] = project_limits.usage(key, counted)
        return ProjectState(
            resources={
                kind: ProjectUsage(limit=_limit(row.config.get(keys[kind], "")), usage=used)
                for kind, used in sorted(usage.items())
            }
        )

    def access(self, name: str, *, to_instances: bool = False) -> tuple[AccessEntry, ...]:
        """Return whose certificates may use a project, or its instances, with Incus' names for what they may: who is limited to it
        operates it, and is named once more for seeing it. Raises NotFoundError."""
        self._row(name)
        known = certificates.certificates(self._database)
        clients = [one for one in known if one.type == "client" and (not one.restricted or name in one.projects)]
        viewers = (
            [one for one in known if one.type == "metrics"] if to_instances else [c for c in clients if c.restricted]
        )
        roles = [(one, "operator" if one.restricted else "admin") for one in clients]
        roles += [(one, "view") for one in viewers]
        return tuple(AccessEntry(identifier=one.fingerprint, role=role) for one, role in roles)

    def _row(self, name: str, missing: str = "Project not found") -> ProjectRow:
        row = queries.project(self._database, name)
        if row is None:
            raise NotFoundError(missing)
        return row

    # -- writing ------------------------------------------------------------------------------------------------------

    async def create(self, post: ProjectsPost, caller: Caller | None = None) -> str:
        """Create a project; return its URL. Raises BadRequestError, MemberError (500: it exists)."""
        check_name(post.name)
        config = config_keys.without_empty(post.config)
        for feature in _NEW_FEATURES:
            config.setdefault(feature, "true")
        self._check_config(config)
        transaction = transactions.create_project(
            post.name, post.description or "", config, own_profiles=is_true(config["features.profiles"])
        )
        try:
            await commit(self._consensus, transaction)
        except DuplicateError as duplicate:
            raise MemberError(
                f'Failed creating project "{post.name}": Failed adding database record: Failed to create "projects"'
                f" entry: UNIQUE constraint failed: {duplicate.column}"
            ) from None
        return self._tell("project-created", post.name, caller)

    async def update(
        self,
        name: str,
        put: ProjectPut,
        caller: Caller | None = None,
        *,
        patch: bool = False,
        expect: Expect | None = None,
    ) -> None:
        """Replace (PUT) or merge (`patch`). Raises NotFoundError, BadRequestError, PreconditionFailedError."""

        async def attempt() -> None:
            row = self._row(name)
            if expect is not None:
                expect([row.config, row.description])
            if patch:
                config = config_keys.merged(row.config, (put.config or {}).items())
                description = row.description if put.description is None else put.description
            else:
                config = config_keys.without_empty(put.config)
                description = put.description or ""
            self._check_config(config)
            lost, changed = _feature_changes(row.config, config)
            if changed and name == queries.DEFAULT_PROJECT:
                raise BadRequestError("You can't change the features of the default project")
            locked, how = lost or [one for one in changed if one in _NAMED], "disabled" if lost else "enabled"
            if locked and not _empty(queries.entities(self._database, name)):
                raise BadRequestError(f'Project feature "{locked[0]}" cannot be {how} on non-empty projects')
            project_guard.check_project(self._database, name, row.config, config)
            profiles = is_true(config.get("features.profiles"))
            await commit(
                self._consensus,
                transactions.update_project(
                    row.id,
                    name,
                    (row.description, row.config),
                    (description, config),
                    profiles=profiles if profiles != is_true(row.config.get("features.profiles")) else None,
                    must_be_empty=bool(locked),
                ),
                refusals={"not_empty": BadRequestError(f"Features cannot be {how} on non-empty projects")},
            )

        await until_unchanged(attempt)
        self._tell("project-updated", name, caller)

    def _tell(self, action: str, name: str, caller: Caller | None, **context: str) -> str:
        source = url_of("projects", name)
        self._lifecycle(action, source, project=name, caller=caller, name=name, context=context or None)
        return source

    def _check_config(self, config: Mapping[str, str]) -> None:
        try:
            config_keys.validate_project_config(config)
        except config_keys.ConfigError as error:
            raise BadRequestError(str(error)) from None
        if is_true(config.get("restricted")) and not is_true(config.get("features.profiles")):
            raise BadRequestError("Projects without their own profiles cannot be restricted")
        for key, value in config.items():
            wrong = f'Invalid project configuration key "{key}"'
            pool = key.removeprefix(POOL_LIMIT)
            if pool != key and find_pool(self._database, pool) is None:
                raise BadRequestError(wrong)
            if key != "restricted.cluster.groups":
                continue
            for group in filter(None, (item.strip() for item in value.split(","))):
                if not cluster.group_exists(self._database, group):
                    raise BadRequestError(f'{wrong} value: Cluster group "{group}" doesn\'t exist')

    def check_rename(self, name: str) -> None:
        """Raise what is known before the operation "Renaming project" starts: ForbiddenError for the default one."""
        if name == queries.DEFAULT_PROJECT:
            raise ForbiddenError("The 'default' project cannot be renamed")

    def renaming(self, name: str, post: NamePost, caller: Caller) -> Job:
        """Return how an empty project gets another name. Raises ForbiddenError for the default one."""
        self.check_rename(name)
        return silent("Renaming project", partial(self.rename, name, post, caller), {})

    async def rename(self, name: str, post: NamePost, caller: Caller | None = None) -> None:
        """Rename an empty project, inside the operation. Raises ApiError."""
        row = self._row(name, f'Failed loading project "{name}": Project not found')
        taken = BadRequestError(f'A project named "{post.name}" already exists')
        if queries.project(self._database, post.name) is not None:
            raise taken
        not_empty = BadRequestError("Only empty projects can be renamed")
        if not _empty(queries.entities(self._database, name)):
            raise not_empty
        check_name(post.name)
        refusals = {"exists": taken, "gone": NotFoundError("Project not found"), "not_empty": not_empty}
        await commit(self._consensus, transactions.rename_project(row.id, name, post.name), refusals=refusals)
        self._tell("project-renamed", post.name, caller, old_name=name)

    async def delete(self, name: str, caller: Caller | None = None, *, force: bool = False) -> None:
        """Delete an empty project; `force` takes everything along that it has.

        Raises ForbiddenError (default), NotFoundError, MemberError (500: not empty).
        """
        if name == queries.DEFAULT_PROJECT:
            raise ForbiddenError("The 'default' project cannot be deleted")
        row = self._row(name, f'Fetch project "{name}": Project not found')
        if force:
            await self._contents.remove(row.id, name, caller)
        refusals = {
            "gone": NotFoundError(f'Fetch project "{name}": Project not found'),
            "not_empty": MemberError("Only empty projects can be removed."),
        }
        await commit(self._consensus, transactions.delete_project(row.id, with_profiles=force), refusals=refusals)
        self._tell("project-deleted", name, caller)


def check_name(name: str) -> None:
    """Raise BadRequestError for what can't be a project's name."""
    if not name:
        raise BadRequestError("No name provided")
    for characters, word in (("/", "slashes"), (" ", "spaces"), ("_", "underscores"), ("'\"", "quotes")):
        if any(character in name for character in characters):
            raise BadRequestError(f"Project names may not contain {word}")
    if name == "*":
        raise BadRequestError("Reserved project name")
    check_plain(name, "project")


def _feature_changes(old: Mapping[str, str], new: Mapping[str, str]) -> tuple[list[str], list[str]]:
    """Return (features that are lost, features that change), sorted."""
    changed = sorted(f for f in _FEATURES if is_true(old.get(f)) != is_true(new.get(f)))
    return [feature for feature in changed if is_true(old.get(feature))], changed


def _empty(contents: list[ProjectEntity]) -> bool:
    return all(entity.kind == "profile" and entity.name == "default" for entity in contents)


def _check_caller(caller: Caller | None, name: str) -> None:
    """Raise ForbiddenError, whether there is such a project or not, for who may not use it."""
    if caller is not None and not caller.may_use(name):
        raise ForbiddenError


def _shown(row: ProjectRow, contents: list[ProjectEntity]) -> Project:
    return Project(
        config=row.config,
        description=row.description,
        name=row.name,
        used_by=sorted(_url(entity) for entity in contents),
    )


def _url(entity: ProjectEntity) -> str:
    if entity.kind == "volume":
        return url_of("storage-pools", entity.pool, "volumes", "custom", entity.name, project=entity.project)
    return url_of(f"{entity.kind}s", entity.name, project=entity.project)


def _limit(value: str) -> int:
    return _bytes(value) if value else -1


def _bytes(value: str) -> int:
    try:
        return parse_size(value)
    except ValueError:  # a percentage of a member's memory is no fixed number
        return 0


def _number(value: str) -> int:
    return max(number_or(value), 0)


def _cpus(value: str) -> int:
    """Return how many CPUs "3" or "0-2,5" are."""
    if "-" not in value and "," not in value:
        return _number(value)
    count = 0
    for part in value.split(","):
        first, dash, last = part.partition("-")
        count += _number(last) - _number(first) + 1 if dash else 1
    return max(count, 0)
