"""The files and the console of a container.

Owns the way to both: which namespaces the file helper enters, and the console that one client at a time has. Used by
drivers/lxc/driver.py only; must never look at a path of an instance itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from incus_actors.drivers import idmap
from incus_actors.drivers.base import DriverError, ExecRequest, InstanceSpec
from incus_actors.drivers.child import Field, helper_argv
from incus_actors.drivers.exec_session import HelperExecSession
from incus_actors.drivers.file_access import Command, FileHelper, FileHelpers, map_fields, owner_fields
from incus_actors.drivers.lxc.host import LxcHost
from incus_actors.drivers.lxc.running import RunningContainer
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.errors import BadRequestError

_REFUSED = "Failed to attach to the console"  #: said by lxc_helper.py: liblxc gives no reason
TAKEN = "This console is already connected. Force is required to take it over."
_OWN_USERS = Path("/proc/self/ns/user")


async def open_files(
    helpers: FileHelpers,
    host: LxcHost,
    spec: InstanceSpec,
    running: RunningContainer | None,
    what: tuple[Command, Sequence[Field]],
) -> FileHelper:
    """Return a helper inside: among the mounts of a running container, in the root file system of a stopped one."""
    command, fields = what
    if running is not None:
        try:
            own_users = Path(f"/proc/{running.init.pid}/ns/user").stat().st_ino != _OWN_USERS.stat().st_ino
        except OSError as error:
            raise BadRequestError("The instance is stopping") from error
        given = [*owner_fields(own_users=own_users), *fields]
        if group := host.writers_memory(running, spec) if command in ("put", "sftp") else host.files_memory(spec):
            given.append(("group", str(group)))
        return await helpers.begin(spec.instance_dir, command, given, pidfd=running.init_pidfd)
    mapped = () if spec.privileged else (spec.idmap or idmap.default_idmap())
    map_mount = bool(mapped) and await on_pool(host.owners.on_disk, spec.volume_dir) == (0, 0)
    given = [
        *owner_fields(own_users=bool(mapped)),
        ("rootfs", str(spec.rootfs)),
        ("map_mount", "1" if map_mount else "0"),
        *map_fields(mapped),
        *fields,
    ]
    return await helpers.begin(spec.instance_dir, command, given)


class Consoles:
    """Who is attached to which container."""

    def __init__(self, extension: Path | None) -> None:
        self._extension = extension
        self._attached: dict[Path, HelperExecSession] = {}

    async def attach(self, host: LxcHost, spec: InstanceSpec, *, force: bool) -> HelperExecSession:
        """Return the console of a running container. Raises BadRequestError while somebody else has it, DriverError."""
        other = self._attached.get(spec.instance_dir)
        if other is not None and not other.closed:
            if not force:
                raise BadRequestError(TAKEN)
            await other.close()
        argv = helper_argv("lxc_helper", "console", str(self._extension))
        fields = [("name", spec.disk_name), ("path", str(host.lxc_path))]
        try:
            console = await HelperExecSession.begin(argv, fields, ExecRequest((), {}, interactive=True))
        except DriverError as error:
            if str(error) != _REFUSED:
                raise
            raise BadRequestError(
                f"{error}: somebody else was faster, or the instance is starting or stopping"
            ) from None
        self._attached[spec.instance_dir] = console
        return console

    async def end(self, instance_dir: Path) -> None:
        """Detach whoever is attached: the container has stopped."""
        console = self._attached.pop(instance_dir, None)
        if console is not None:
            await console.close()


async def end_access(helpers: FileHelpers, consoles: Consoles, instance_dir: Path) -> None:
    """End what clients have open of a container that has stopped: its volume must be free."""
    await asyncio.gather(helpers.end(instance_dir), consoles.end(instance_dir))


def check_ids(running: RunningContainer, request: ExecRequest) -> None:
    """Raise BadRequestError for a command whose user or group the container can't have: liblxc would end it without a word."""
    for kind, wanted in (("uid", request.uid), ("gid", request.gid)):
        if not wanted:
            continue
        try:
            lines = Path(f"/proc/{running.init.pid}/{kind}_map").read_text().splitlines()
        except OSError as error:
            raise BadRequestError("The instance is stopping") from error
        if not any(0 <= wanted - int(first) < int(count) for first, _, count in map(str.split, lines)):
            raise BadRequestError(f"There is no {kind} {wanted} in the id map of the instance")
