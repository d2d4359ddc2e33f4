"""Profiles: create, show, change, rename, delete (docs/rest-api.md 12).

Owns their rules with Incus' texts; called by profile_routes.py. Running instances take a change over before it is
answered (ProfileFollowers); others read their profiles whenever they are started or shown.
"""

from __future__ import annotations

from collections.abc import Mapping

from incus_actors import lazy
from incus_actors.consensus.api import Consensus
from incus_actors.consensus.commit import (
    DuplicateError,
    Expect,
    commit,
    until_unchanged,
)
from incus_actors.domain.instances import (
    ProfileLayer,
    canonical_devices,
    check_profile_devices,
    expand_devices,
    is_root_disk,
    root_pools,
)
from incus_actors.domain.names import check_plain
from incus_actors.errors import (
    ApiError,
    BadRequestError,
    ConflictError,
    ForbiddenError,
    MemberError,
    NotFoundError,
    refused_change,
)
from incus_actors.model import config_keys
from incus_actors.model.caller import Caller
from incus_actors.model.lifecycle import Lifecycle
from incus_actors.model.phases import Phase
from incus_actors.model.resources import NamePost, Profile, ProfilePut, ProfilesPost
from incus_actors.model.transaction import NOTHING, Guard, Transaction, joined
from incus_actors.services.projects import guard as project_guard
from incus_actors.services.projects.profile_followers import ProfileFollowers
from incus_actors.services.urls import url_of
from incus_actors.state.queries import instances as instance_queries
from incus_actors.state.queries import networks as network_queries
from incus_actors.state.queries import profiles as queries
from incus_actors.state.queries.profiles import ProfileRow
from incus_actors.state.queries.projects import ProjectRow, owner_of
from incus_actors.state.reader import Reader
from incus_actors.state.transactions import profiles as transactions
from incus_actors.state.transactions.instances import note_disk_sizes

with lazy.imports():
    from incus_actors.domain.networks.nics import NetworkFacts
    from incus_actors.services.projects.sharing import shared_with, visible

Devices = Mapping[str, Mapping[str, str]]


class ProfileService:
    """`project` in every method is what the request names; the profiles may belong to "default" (features.profiles)."""

    def __init__(
        self, *, consensus: Consensus, database: Reader, followers: ProfileFollowers, lifecycle: Lifecycle
    ) -> None:
        self._lifecycle = lifecycle
        self._consensus = consensus
        self._database = database
        self._followers = followers

    # -- reading ------------------------------------------------------------------------------------------------------

    def list(self, project: str | None, caller: Caller | None = None) -> list[Profile]:
        """Return the profiles that a project uses, or those of all projects (None). Raises NotFoundError."""
        project_id = None if project is None else self._owner(project).id
        found = visible(caller, project, map(_shown, queries.profiles(self._database, project_id)))
        return [shared_with(caller, profile) for profile in found]

    def get(self, project: str, name: str, caller: Caller | None = None) -> Profile:
        """Return one profile. Raises NotFoundError."""
        return shared_with(caller, _shown(self._row(self._owner(project), name, "Fetch profile: Profile not found")))

    def _owner(self, project: str) -> ProjectRow:
        owner = owner_of(self._database, project, "profiles")
        if owner is None:
            raise NotFoundError(f'Failed loading project "{project}": Project not found')
        return owner

    def _row(self, owner: ProjectRow, name: str, missing: str) -> ProfileRow:
        row = queries.profile(self._database, owner.id, name)
        if row is None:
            raise NotFoundError(missing)
        return row

    # -- writing ------------------------------------------------------------------------------------------------------

    async def create(self, project: str, post: ProfilesPost, caller: Caller | None = None) -> str:
        """Create a profile; return its URL.

        Raises BadRequestError, MemberError (500: it exists), NotFoundError (no project).
        """
        owner = self._owner(project)
        check_name(post.name)
        config = config_keys.without_empty(post.config)
        devices = canonical_devices(post.devices)
        self._check(owner, config, devices)
        layer = ProfileLayer(post.name, config, devices)
        project_guard.check_profile_itself(self._database, owner.name, layer, creating=True)
        transaction = transactions.create_profile(owner.id, post.name, post.description or "", config, devices)
        gone = NotFoundError(f'Failed loading project "{project}": Project not found')
        try:
            await commit(self._consensus, transaction, refusals={"project": gone})
        except DuplicateError:
            raise MemberError(f'Error inserting "{post.name}" into database: The profile already exists') from None
        return self._tell("profile-created", owner, post.name, caller)

    async def update(
        self,
        project: str,
        name: str,
        put: ProfilePut,
        caller: Caller | None = None,
        *,
        patch: bool = False,
        expect: Expect | None = None,
    ) -> None:
        """Replace (PUT) or merge (`patch`) config, devices and description; instances take it over.

        Raises NotFoundError, PreconditionFailedError, MemberError (500, as Incus, for what is invalid; also when the
        change is saved, but instances could not take it over).
        """
        owner = self._owner(project)
        sign = "=" if patch else " "
        missing = f'Failed to retrieve profile{sign}"{name}": Profile not found'

        async def attempt() -> tuple[int, set[str]] | None:
            row = self._row(owner, name, missing)
            if expect is not None:
                expect(editable(_shown(row)))
            if patch:
                config = config_keys.merged(row.config, (put.config or {}).items())
                devices = {**row.devices, **canonical_devices(put.devices)}
                description = row.description if put.description is None else put.description
            else:
                config = config_keys.without_empty(put.config)
                devices = canonical_devices(put.devices)
                description = put.description or ""
            try:
                self._check(owner, config, devices)
            except BadRequestError as error:
                raise refused_change(error) from None
            room = self._check_projects(owner.name, row.id, name, config, devices)
            guards = transactions.profile_guards(row.id, row.description, row.config, row.devices)
            layer = ProfileLayer(name, config, devices)
            if _places(row.devices) != _places(devices):
                room = joined(room, project_guard.root_kept(self._database, owner.name, profile=True))
                guards = (*guards, self._check_root_disk(row, layer))
            # What such an instance becomes was held against its project's limits with the profile as it was
            if _counted(row.config, row.devices) != _counted(config, devices):
                guards = (*guards, transactions.nobody_goes_back(row.id))
            new = transactions.replace_profile(row.id, (owner.id, name), guards, description, config, devices)
            await commit(self._consensus, joined(new, room, self._disks(row, layer)), refusals=_restoring())
            if (config, devices) == (row.config, row.devices):
                return None
            names = row.devices.keys() | devices.keys()
            return row.id, {one for one in names if row.devices.get(one) != devices.get(one)}

        changed = await until_unchanged(attempt)
        try:
            if changed is not None:
                await self._followers.follow(*changed)
        finally:  # it is saved, whatever they make of it
            self._tell("profile-updated", owner, name, caller)

    def _disks(self, row: ProfileRow, layer: ProfileLayer) -> Transaction:
        """Return what notes how large root disks still are that the profile gives another size: their members change them after this."""
        if row.devices == layer.devices:
            return NOTHING
        return Transaction(note_disk_sizes(project_guard.resized(self._database, row.id, layer)))

    def _tell(self, action: str, owner: ProjectRow, name: str, caller: Caller | None, **context: str) -> str:
        source = url_of("profiles", name, project=owner.name)
        self._lifecycle(action, source, project=owner.name, caller=caller, name=name, context=context or None)
        return source

    def _check_projects(
        self, owner: str, profile_id: int, name: str, config: Mapping[str, str], devices: Mapping[str, dict[str, str]]
    ) -> Transaction:
        """Return what must be in the transaction of the change. Raises MemberError if a project forbids its instances, or its profile,
        to become this."""
        layer = ProfileLayer(name, config, devices)
        room = project_guard.check_profile(self._database, owner, profile_id, layer)
        project_guard.check_profile_itself(self._database, owner, layer)
        return room

    def _check_root_disk(self, row: ProfileRow, new: ProfileLayer) -> Guard:
        """Raise MemberError if an instance would have its root disk in another pool with this version of a profile, or none, or two.

        Return a guard that holds while the profile gets no other users.
        """
        guard = transactions.users_guard(row.id, queries.user_ids(self._database, row.id))
        users = set(row.used_by)
        for record in instance_queries.all_of(self._database, projects={project for project, _ in users}):
            if (record.project, record.name) in users:
                applied = [new if one.name == new.name else one for one in record.layers]
                before, after = root_pools(record.expanded_devices), root_pools(expand_devices(applied, record.devices))
                if len(before) == 1 and after != before:
                    raise MemberError("At least one instance relies on this profile's root disk device")
        return guard

    async def rename(self, project: str, name: str, post: NamePost, caller: Caller | None = None) -> str:
        """Rename; return the new URL. Raises BadRequestError, ForbiddenError, MemberError (500: unknown or taken)."""
        owner = self._owner(project)
        if name == "default":
            raise ForbiddenError('The "default" profile cannot be renamed')
        check_name(post.name)
        taken = MemberError(f'Profile "{post.name}" already exists')
        if queries.profile(self._database, owner.id, post.name) is not None:
            raise taken
        gone = MemberError(f'Profile "{name}" doesn\'t exist')
        row = queries.profile(self._database, owner.id, name)
        if row is None:
            raise gone
        renaming = transactions.rename_profile(row.id, owner.id, name, post.name)
        await commit(self._consensus, renaming, refusals={"exists": taken, "gone": gone})
        return self._tell("profile-renamed", owner, post.name, caller, old_name=name)

    async def delete(self, project: str, name: str, caller: Caller | None = None) -> None:
        """Delete. Raises ForbiddenError (default), NotFoundError, MemberError (500: in use)."""
        owner = self._owner(project)
        if name == "default":
            raise ForbiddenError('The "default" profile cannot be deleted')
        row = self._row(owner, name, "Profile not found")
        refusals = {"in_use": MemberError("Profile is currently in use"), "gone": NotFoundError("Profile not found")}
        await commit(self._consensus, transactions.delete_profile(row.id), refusals=refusals)
        self._tell("profile-deleted", owner, name, caller)

    def _check(self, owner: ProjectRow, config: Mapping[str, str], devices: Devices) -> None:
        try:
            config_keys.validate_instance_config(config, profile=True)
        except config_keys.ConfigError as error:
            raise BadRequestError(str(error)) from None
        project = (owner_of(self._database, owner.name, "networks") or owner).name
        networks = {
            row.name: NetworkFacts(row.name, row.type, row.config, row.state is Phase.CREATED)
            for row in network_queries.networks(self._database)
            if row.project == project
        }
        check_profile_devices(devices, networks, project=project)


def check_name(name: str) -> None:
    """Raise BadRequestError for what can't be a profile's name."""
    if not name:
        raise BadRequestError("No name provided")
    if "/" in name:
        raise BadRequestError("Profile names may not contain slashes")
    check_plain(name, "profile")


def editable(profile: Profile) -> object:
    """Return what the ETag of a profile covers."""
    return [profile.config, profile.description, profile.devices]


def _places(devices: Devices) -> dict[str, str | None]:
    """Return all that decides about root disks: any device may hide another profile's of that name."""
    return {name: device.get("pool") if is_root_disk(device) else None for name, device in devices.items()}


def _counted(config: Mapping[str, str], devices: Devices) -> object:
    """Return all of a profile that the limits of projects count, or that may hide it."""
    keys = {key: value for key, value in config.items() if key.startswith(("limits.", "user.actors."))}
    return keys, {name: is_root_disk(device) and device for name, device in devices.items()}


def _restoring() -> dict[str, ApiError]:
    return {"restore": ConflictError("An instance with this profile is going back to a snapshot, try again")}


def _shown(row: ProfileRow) -> Profile:
    return Profile(
        config=row.config,
        description=row.description,
        devices=row.devices,
        name=row.name,
        used_by=[url_of("instances", instance, project=project) for project, instance in row.used_by],
        project=row.project,
    )
