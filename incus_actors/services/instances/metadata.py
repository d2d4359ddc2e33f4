"""The image metadata and the templates that an instance carries (`incus config metadata|template`).

Owns their shape in the API; called by instance_log_routes.py on the member that has the instance. The
files are read and written by drivers/images/metadata.py, in a worker thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakValueDictionary

import msgspec

from incus_actors.actors.host import Host
from incus_actors.actors.instances.snapshot_plans import check_no_plan
from incus_actors.consensus.commit import Expect
from incus_actors.drivers.images import metadata as files
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import BadRequestError, MemberError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import Int64
from incus_actors.services.instances.instances import InstanceService
from incus_actors.services.urls import url_of

T = TypeVar("T")


class Template(msgspec.Struct, kw_only=True):
    """When a file of the instance is made anew, and of what."""

    when: list[str] = []
    create_only: bool = False
    template: str = ""
    properties: dict[str, str] = {}


class Metadata(msgspec.Struct, kw_only=True):
    """metadata.yaml. Times in seconds since the epoch."""

    architecture: str = ""
    creation_date: Int64 = 0
    expiry_date: Int64 = 0
    properties: dict[str, str] = {}
    templates: dict[str, Template] = {}


class MetadataPatch(msgspec.Struct, kw_only=True):
    """What is absent stays; properties and templates are merged by name."""

    architecture: str | None = None
    creation_date: Int64 | None = None
    expiry_date: Int64 | None = None
    properties: dict[str, str] = {}
    templates: dict[str, Template] = {}


class MetadataService:
    """`instance` is (project, name) of an instance; all methods raise NotFoundError "Instance not found"."""

    def __init__(self, host: Host, instances: InstanceService) -> None:
        self._host = host
        self._instances = instances
        self._changing: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    async def _at(self, instance: tuple[str, str], work: Callable[[Path], T]) -> T:
        async with self._instances.mounted(*instance) as record:
            return await on_pool(work, self._host.volume_path(self._host.volume_of(record)))

    async def _write(self, instance: tuple[str, str], work: Callable[[Path], object]) -> None:
        """Raises BadRequestError while the instance moves, also if that has begun meanwhile: the change may have been left behind."""
        instance_id = self._instances.record(*instance).id
        check_no_plan(self._host, instance_id)
        try:
            await self._at(instance, work)
        except OSError as error:  # its root disk is full, or its image has a directory there
            raise BadRequestError(f"The metadata can't be written: {error.strerror}") from error
        await self._instances.check_ours(instance_id)  # the body may have taken long
        check_no_plan(self._host, instance_id)

    def _tell(self, action: str, instance: tuple[str, str], caller: Caller | None, **context: Any) -> None:
        project, name = instance
        path = ("metadata", "templates") if "template" in action else ("metadata",)
        source = url_of("instances", name, *path, project=project)
        self._host.lifecycle(action, source, project=project, caller=caller, context=context or None, name=name)

    async def get(self, instance: tuple[str, str]) -> Metadata:
        """Return the metadata. Raises MemberError if the image's can't be read."""
        found = await self._at(instance, files.read_metadata)
        try:
            return msgspec.convert(found, Metadata, strict=False)
        except msgspec.ValidationError as error:
            raise MemberError(f"metadata.yaml can't be read: {error}") from error

    async def put(
        self,
        instance: tuple[str, str],
        metadata: Metadata,
        caller: Caller | None = None,
        *,
        expect: Expect | None = None,
    ) -> None:
        """Replace it. `expect` raises unless what is there now is what the caller knows."""
        await self._change(instance, lambda _old: metadata, caller, expect)

    async def _change(
        self,
        instance: tuple[str, str],
        wanted: Callable[[Metadata], Metadata],
        caller: Caller | None,
        expect: Expect | None,
    ) -> None:
        async with self._changing.setdefault(instance, asyncio.Lock()):  # nobody writes over what it has not seen
            old = await self.get(instance)
            if expect is not None:
                expect(old)
            new = msgspec.to_builtins(wanted(old))
            await self._write(instance, lambda volume: files.write_metadata(volume, new))
        self._tell("instance-metadata-updated", instance, caller)

    async def patch(
        self,
        instance: tuple[str, str],
        patch: MetadataPatch,
        caller: Caller | None = None,
        *,
        expect: Expect | None = None,
    ) -> None:
        """Change single fields."""
        await self._change(instance, lambda old: _patched(old, patch), caller, expect)

    async def templates(self, instance: tuple[str, str]) -> list[str]:
        """Return the names of the templates, sorted."""
        return await self._at(instance, files.template_names)

    async def template(self, instance: tuple[str, str], name: str) -> bytes:
        """Return one. Raises NotFoundError `Template "x" not found`."""
        return await self._at(instance, lambda volume: files.read_template(volume, name))

    async def put_template(
        self, instance: tuple[str, str], name: str, content: bytes, caller: Caller | None = None
    ) -> None:
        """Make or replace one. Raises MemberError "Invalid template filename"."""
        # They are counted, and written through one file
        async with self._changing.setdefault(instance, asyncio.Lock()):
            await self._write(instance, lambda volume: files.write_template(volume, name, content))
        self._tell("instance-metadata-template-created", instance, caller, path=name)

    async def delete_template(self, instance: tuple[str, str], name: str, caller: Caller | None = None) -> None:
        """Remove one. Raises NotFoundError."""
        await self._write(instance, lambda volume: files.delete_template(volume, name))
        self._tell("instance-metadata-template-deleted", instance, caller, path=name)


def _patched(old: Metadata, patch: MetadataPatch) -> Metadata:
    return Metadata(
        architecture=old.architecture if patch.architecture is None else patch.architecture,
        creation_date=old.creation_date if patch.creation_date is None else patch.creation_date,
        expiry_date=old.expiry_date if patch.expiry_date is None else patch.expiry_date,
        properties={**old.properties, **patch.properties},
        templates={**old.templates, **patch.templates},
    )
