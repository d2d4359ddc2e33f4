"""What lies inside an instance and beside it: files, console, logs, recorded output (docs/rest-api.md 9, 10).

Owns the way from a name to the driver and to the log directory; called by the routes of files, consoles and logs on the
member that has the instance. These run side by side, not through the instance's mailbox. It must never open a path of an
instance itself: the driver's helper does, where no link leads out.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

from msgspec import Struct

from incus_actors.actors.host import Host, check_free, source_of
from incus_actors.actors.instances.disks import spec_to_enter
from incus_actors.actors.instances.old_output import EXEC_OUTPUT
from incus_actors.actors.instances.snapshot_plans import check_no_plan
from incus_actors.domain.project_limits import disk_limit
from incus_actors.drivers import file_access
from incus_actors.drivers.base import ConsoleSession, RunStatus, disk_name
from incus_actors.drivers.child import Field
from incus_actors.drivers.disk_room import check_room
from incus_actors.drivers.file_access import Command, FileHelper, FileInfo, NewFile, new_fields, path_fields
from incus_actors.drivers.qemu.display import Display
from incus_actors.errors import ApiError, BadRequestError, MemberError, NotFoundError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceConsolePost
from incus_actors.services.instances.helpers import InstanceHelpers
from incus_actors.services.instances.instances import InstanceService
from incus_actors.services.projects.guard import config_of
from incus_actors.services.urls import url_of
from incus_actors.state.queries import instances as queries
from incus_actors.state.queries import plans as plan_queries
from incus_actors.state.queries.instances import InstanceRecord
from incus_actors.state.transactions.plans import TOPIC as PLANS
from incus_actors.tasks import spawn

_log = logging.getLogger(__name__)

CONTACT_EVERY_S: Final = 0.5
CONSOLE_LOG: Final = "console.log"
OUTPUTS_TOGETHER: Final = 256  #: each may write this part of what is left before all files are looked at again
OUTPUT_BYTES_MAX: Final = 1 << 30  #: of what commands of one instance have written, all together
#: A project's recorded output on a member may be this part of its `limits.disk`. It can't be what is left of that: most projects have
#: given all of it to their disks.
OUTPUT_PART: Final = 64
#: Plans that give an instance other files, and what is said of them
_REPLACING: Final = {"instance.restore": "restore", "instance.rebuild": "rebuild", "instance.refresh": "copy"}
_LOG_NAME = re.compile(r"(lxc|qemu)(\.early)?\.log|(fork|migration_|snapshot_)[A-Za-z0-9_.-]*\.log")
_OUTPUT_NAME = re.compile(r"exec_[A-Za-z0-9-]+\.(stdout|stderr)")


class Console(Struct, frozen=True):
    """What a client attaches to: a terminal, or what connects to a display."""

    resources: dict[str, list[str]]
    seen: ConsoleSession | Display


def check_console(kind: str) -> None:
    """Raise BadRequestError for a type of console that there isn't."""
    if kind not in ("", "console", "vga"):
        raise BadRequestError(f'Unknown console type "{kind}"')


class AccessService:
    """`project` in every method is the one that the request names; all raise NotFoundError "Instance not found"."""

    def __init__(self, host: Host, instances: InstanceService, helpers: InstanceHelpers) -> None:
        self._helpers = helpers
        self._host = host
        self._instances = instances

    def _tell(self, action: str, instance: tuple[str, str], caller: Caller | None, **context: Any) -> None:
        project, name = instance
        source = source_of(project, name)
        self._host.lifecycle(action, source, project=project, caller=caller, context=context or None, name=name)

    # --- files ----------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def files(
        self, project: str, name: str, command: Command, fields: Sequence[Field] = ()
    ) -> AsyncIterator[FileHelper]:
        """Give a helper at the instance's files for the length of the block. Raises DriverError, BadRequestError."""
        with self._helpers.one(project, name):
            pool = self._host.volume_of(self._instances.record(project, name)).pool.name
            async with self._instances.mounted(project, name) as record:
                helper = await self._host.driver.files(spec_to_enter(self._host, record), command, fields)
            try:
                with self._while_it_stays(record, pool, helper, writes=command != "get"):
                    yield helper
            except NotFoundError:  # a file that a move takes away under the helper isn't missing
                if self._host.status(record) is RunStatus.STOPPED:
                    check_no_plan(self._host, record.id)
                raise
            finally:
                await helper.close()

    @contextlib.contextmanager
    def _while_it_stays(self, record: InstanceRecord, pool: str, helper: FileHelper, *, writes: bool) -> Iterator[None]:
        """End a helper that writes as soon as the stopped instance begins to move: what it wrote from then on would be left behind. Those
        of a running one end with its stop. End any when the instance is to get other files: who reads keeps the space of the old ones.

        Raises BadRequestError, NotFoundError if that is under way already, or it has left `pool` or this member.
        """
        host = self._host

        def ended_by() -> str:
            plan = plan_queries.about(host.database(), "instance", record.id)
            if plan is not None and plan.kind == "instance.move":
                return "migrate" if writes and host.status(record) is RunStatus.STOPPED else ""
            return "" if plan is None else _REPLACING.get(plan.kind, "")

        def applied(_index: int, topics: frozenset[str]) -> None:
            if PLANS in topics and ended_by():
                helper.kill()

        async def watch() -> None:
            """No guard freezes a helper, and a server that is cut off applies nothing."""
            while True:
                await asyncio.sleep(CONTACT_EVERY_S)
                try:
                    await self._instances.check_ours(record.id)
                except ApiError as error:
                    _log.info("a session at the files of %s is ended: %s", record.name, error)
                    helper.kill()
                    return

        check_free(writes and host.volume_of(host.record(record.id)).pool.name != pool, "migrate")
        check_free(bool(what := ended_by()), what)
        unsubscribe = host.consensus().subscribe_applied(applied)
        watching = spawn(watch(), name="is an instance still ours") if writes else None
        try:
            yield
        finally:
            unsubscribe()
            if watching is not None:
                watching.cancel()

    @asynccontextmanager
    async def read_file(
        self, instance: tuple[str, str], path: str, caller: Caller | None = None, *, head: bool = False
    ) -> AsyncIterator[tuple[FileInfo, AsyncIterator[bytes]]]:
        """Give what is at a path and its content: bytes, the target of a link, or names that each end with NUL.

        `instance` is (project, name). Raises NotFoundError, DriverError.
        """
        async with self.files(*instance, "get", [*path_fields(path), ("head", "1" if head else "0")]) as helper:
            info = await file_access.look(helper)
            if not head:
                self._tell("instance-file-retrieved", instance, caller, path=path)
            yield info, file_access.content(helper)

    async def write_file(
        self, instance: tuple[str, str], new: NewFile, body: AsyncIterator[bytes], caller: Caller | None = None
    ) -> None:
        """Make a file, directory or link. Raises NotFoundError for a missing directory, DriverError."""
        async with self.files(*instance, "put", new_fields(new)) as helper:
            await file_access.write(helper, new, body)
        self._tell("instance-file-pushed", instance, caller, path=new.path)

    async def delete_file(self, instance: tuple[str, str], path: str, caller: Caller | None = None) -> None:
        """Remove a file, a link or an empty directory. Raises NotFoundError, DriverError."""
        async with self.files(*instance, "delete", path_fields(path)) as helper:
            await helper.ask()
        self._tell("instance-file-deleted", instance, caller, path=path)

    # --- console --------------------------------------------------------------------------------------------

    async def attach_console(self, project: str, name: str, post: InstanceConsolePost, caller: Caller) -> Console:
        """Return the console, or the display of a virtual machine.

        Raises BadRequestError "Instance is not running", "This console is already connected…".
        """
        check_console(post.type)
        about = {"instances": [url_of("instances", name, project=project)]}
        record = self._instances.record(project, name)
        if post.type == "vga":
            display = self._host.driver.display(self._host.status_spec(record))
            self._tell("instance-console", (project, name), caller, type="vga")
            return Console(about, display)
        if self._host.status(record) is RunStatus.STOPPED or record.phase:
            raise BadRequestError("Instance is not running")
        session = await self._host.driver.console(spec_to_enter(self._host, record), force=post.force)
        self._tell("instance-console", (project, name), caller, type="console")
        if post.width > 0 and post.height > 0:
            session.resize(post.width, post.height)
        return Console(about, session)

    async def screenshot(self, project: str, name: str) -> bytes:
        """Return what a running virtual machine shows, as PNG. Raises BadRequestError, DriverError."""
        return await self._host.driver.screenshot(self._host.status_spec(self._instances.record(project, name)))

    def console_log(self, project: str, name: str, caller: Caller | None = None) -> Path | None:
        """Return the file with what the console has shown, None if it has shown nothing."""
        path = self._instances.log_directory(project, name) / CONSOLE_LOG
        self._tell("instance-console-retrieved", (project, name), caller)
        return path if path.is_file() else None

    def clear_console_log(self, project: str, name: str, caller: Caller | None = None) -> None:
        """Empty it; a running console goes on writing at its beginning. Raises MemberError for a virtual machine, as Incus does."""
        if self._instances.record(project, name).type != "container":
            raise MemberError("Instance is not container type")
        path = self._instances.log_directory(project, name) / CONSOLE_LOG
        with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
            file.truncate(0)
        self._tell("instance-console-reset", (project, name), caller)

    # --- logs and recorded output ---------------------------------------------------------------------------

    def log_names(self, project: str, name: str) -> list[str]:
        """Return the names of the log files, sorted."""
        directory = self._instances.log_directory(project, name)
        return sorted(path.name for path in directory.glob("*.log") if _LOG_NAME.fullmatch(path.name))

    def log(self, project: str, name: str, file: str, caller: Caller | None = None) -> Path:
        """Return one log file. Raises BadRequestError for a name that none has, NotFoundError."""
        if not _LOG_NAME.fullmatch(file):
            raise BadRequestError(f'Log file name "{file}" not valid')
        path = self._instances.log_directory(project, name) / file
        if not path.is_file():
            raise NotFoundError
        self._tell("instance-log-retrieved", (project, name), caller, file=file)
        return path

    def delete_log(self, project: str, name: str, file: str, caller: Caller | None = None) -> None:
        """Remove a log file that is not in use. Raises BadRequestError, NotFoundError."""
        if file in ("lxc.log", "qemu.log"):
            raise BadRequestError("Only log files excluding qemu.log and lxc.log may be deleted")
        self.log(project, name, file, caller).unlink(missing_ok=True)
        self._tell("instance-log-deleted", (project, name), caller, file=file)

    def output_names(self, project: str, name: str) -> list[str]:
        """Return the names of the recorded outputs of commands, sorted."""
        directory = self._instances.log_directory(project, name) / EXEC_OUTPUT
        return sorted(path.name for path in directory.glob("exec_*") if _OUTPUT_NAME.fullmatch(path.name))

    def output(self, project: str, name: str, file: str, caller: Caller | None = None) -> Path:
        """Return one recorded output. Raises BadRequestError for a name that none has, NotFoundError."""
        if not _OUTPUT_NAME.fullmatch(file):
            raise BadRequestError(f'Exec record-output file name "{file}" not valid')
        path = self._instances.log_directory(project, name) / EXEC_OUTPUT / file
        if not path.is_file():
            raise NotFoundError
        self._tell("instance-log-retrieved", (project, name), caller, file=file)
        return path

    def delete_output(self, project: str, name: str, file: str, caller: Caller | None = None) -> None:
        """Remove a recorded output. Raises BadRequestError, NotFoundError."""
        path = self.output(project, name, file, caller)
        with contextlib.suppress(FileNotFoundError), path.open("r+b") as recorded:
            path.unlink()
            recorded.truncate(0)  # whoever has it open would keep its space, which nobody counts any more
        self._tell("instance-log-deleted", (project, name), caller, file=file)

    async def record(self, project: str, name: str, file: str, reader: asyncio.StreamReader) -> None:
        """Write a command's output into `file` to its end.

        Raises OSError when the disk is full, MemberError before the instance's commands fill it: it is the daemon's own.
        """
        directory = self._instances.log_directory(project, name) / EXEC_OUTPUT
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        granted = 0
        with (directory / file).open("xb", buffering=0) as recorded:
            while data := await reader.read(file_access.CHUNK_BYTES):
                await asyncio.to_thread(check_room, directory)
                if len(data) > granted:
                    room = await self._output_room(project, name, directory, len(data))
                    granted = len(data) + room // OUTPUTS_TOGETHER
                await asyncio.to_thread(_append, recorded, data)
                granted -= len(data)

    async def _output_room(self, project: str, name: str, directory: Path, wanted: int) -> int:
        """Return how much more an instance's commands may write. Raises MemberError if that is less than is `wanted`."""
        database = self._host.database()
        bounds = [("this instance's commands", OUTPUT_BYTES_MAX, [directory])]
        if (limit := disk_limit(config_of(database, project))) is not None:
            logs = directory.parent.parent
            everybody = [logs / disk_name(project, one) / EXEC_OUTPUT for one in queries.names(database, project)]
            bounds.append((f'project "{project}" on this server', limit // OUTPUT_PART, everybody))
        rooms = []
        for whose, most, directories in bounds:
            rooms.append(most - await asyncio.to_thread(_bytes_in, directories))
            if wanted > rooms[-1]:
                raise MemberError(
                    f"The recorded output of {whose} takes {most >> 10} KiB, as much as it may",
                    remedy=f"delete some of /1.0/instances/{name}/logs/exec-output",
                )
        return min(rooms)


def _append(file: BinaryIO, data: bytes) -> None:
    if os.fstat(file.fileno()).st_nlink:  # else it is deleted: nobody would read it, or count it
        file.write(data)


def _bytes_in(directories: Sequence[Path]) -> int:
    total = 0
    for directory in directories:
        for path in directory.glob("*"):
            with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
                total += path.lstat().st_size
    return total
