"""Aliases of images: list, create, change, rename, delete (docs/rest-api.md 11), with Incus' texts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from incus_actors.actors.host import Host
from incus_actors.consensus.commit import Expect, until_unchanged
from incus_actors.domain.names import check_plain
from incus_actors.errors import BadRequestError, ConflictError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.images import ImageAlias, ImageAliasName, ImageAliasPatch, ImageAliasPost, ImageAliasPut
from incus_actors.services.images.rows import check_project, commit, find_record
from incus_actors.state.queries import images as queries
from incus_actors.state.queries.images import AliasRecord
from incus_actors.state.transactions import images as transactions
from incus_actors.state.transactions import unchanged

WISHED_MAX: Final = 100


def check_wished(aliases: Sequence[ImageAliasName]) -> None:
    """Raise BadRequestError for aliases that a new image can't be given."""
    if len(aliases) > WISHED_MAX:
        raise BadRequestError(f"An image can be given at most {WISHED_MAX} aliases at once")
    for alias in aliases:
        if not alias.name:
            raise BadRequestError("An image alias needs a name")
        check_plain(alias.name, "image alias")
    if len({alias.name for alias in aliases}) < len(aliases):
        raise BadRequestError("An alias is given twice")


class ImageAliasService:
    """`project` in every method is the one that the request names; aliases may belong to "default"."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def all_of(self, project: str, *, public: bool = False) -> list[ImageAlias]:
        """Return the aliases that a project uses; `public`: those of public images, for strangers, whom it is nobody's business to
        tell which projects there are. Raises NotFoundError."""
        if not public:
            check_project(self._host.database(), project)
        found = queries.aliases(self._host.database(), project)
        return [record.alias for record in found if record.public or not public]

    def get(self, project: str, name: str, *, public: bool = False) -> ImageAlias:
        """Return one alias; `public`: only if its image is. Raises NotFoundError "Image alias not found"."""
        found = self._record(project, name)
        if public and not found.public:
            raise NotFoundError("Image alias not found")
        return found.alias

    def _record(self, project: str, name: str) -> AliasRecord:
        found = queries.alias(self._host.database(), project, name)
        if found is None:
            raise NotFoundError("Image alias not found")
        return found

    def check_free(self, project: str, names: Sequence[str]) -> None:
        """Raise ConflictError if one of these is taken, before an image comes that is to have them."""
        for name in names:
            if queries.alias(self._host.database(), project, name) is not None:
                raise ConflictError(f"Alias already exists: {name}")

    async def create(self, project: str, post: ImageAliasPost, caller: Caller | None = None) -> None:
        """Create an alias; `target` may be the beginning of a fingerprint."""
        if not post.name or not post.target:
            raise BadRequestError("name and target are required")
        check_plain(post.name, "image alias")
        if queries.alias(self._host.database(), project, post.name) is not None:
            raise ConflictError(f'Alias "{post.name}" already exists')
        record = find_record(self._host.database(), project, post.target)
        await commit(
            self._host, transactions.create_alias(post.name, post.description, record.id, record.project_id), post.name
        )
        self.created(project, post.name, record.image.fingerprint, caller)

    def created(self, project: str, name: str, target: str, caller: Caller | None) -> None:
        """Tell everybody of a new one."""
        self._tell("image-alias-created", project, name, caller, {"target": target})

    def _tell(
        self, action: str, project: str, name: str, caller: Caller | None, context: dict[str, str] | None = None
    ) -> None:
        self._host.lifecycle(action, f"/1.0/images/aliases/{name}", project=project, caller=caller, context=context)

    async def update(
        self, project: str, name: str, put: ImageAliasPut, caller: Caller | None = None, *, expect: Expect | None = None
    ) -> None:
        """Replace description and target. Raises PreconditionFailedError."""
        if not put.target:
            raise BadRequestError("The target field is required")
        await self.patch(
            project, name, ImageAliasPatch(description=put.description, target=put.target), caller, expect=expect
        )

    async def patch(
        self,
        project: str,
        name: str,
        patch: ImageAliasPatch,
        caller: Caller | None = None,
        *,
        expect: Expect | None = None,
    ) -> None:
        """Change description or target. Raises PreconditionFailedError."""

        async def attempt() -> str:
            found = self._record(project, name)
            with unchanged.reading(self._host.database(), unchanged.IMAGE_ALIAS, found.id) as guard:
                alias = self.get(project, name)
            if expect is not None:
                expect(editable(alias))
            record = find_record(self._host.database(), project, alias.target if patch.target is None else patch.target)
            description = alias.description if patch.description is None else patch.description
            change = transactions.update_alias(found.id, name, found.project_id, description, record.id, guard)
            await commit(self._host, change, name)
            return record.image.fingerprint

        target = await until_unchanged(attempt)
        self._tell("image-alias-updated", project, name, caller, {"target": target})

    async def rename(self, project: str, name: str, new_name: str, caller: Caller | None = None) -> None:
        """Give an alias another name."""
        if not new_name:
            raise BadRequestError("name and target are required")
        check_plain(new_name, "image alias")
        if queries.alias(self._host.database(), project, new_name) is not None:
            raise ConflictError(f'Alias "{new_name}" already exists')
        found = self._record(project, name)
        await commit(self._host, transactions.rename_alias(found.id, name, new_name, found.project_id), new_name)
        self._tell("image-alias-renamed", project, new_name, caller, {"old_name": name})

    async def delete(self, project: str, name: str, caller: Caller | None = None) -> None:
        """Remove an alias."""
        found = self._record(project, name)
        await commit(self._host, transactions.delete_alias(found.id, name, found.project_id), name)
        self._tell("image-alias-deleted", project, name, caller)


def editable(alias: ImageAlias) -> dict[str, str]:
    """Return what a PUT of an alias replaces."""
    return {"description": alias.description, "target": alias.target}
