"""Commands inside instances (docs/rest-api.md 9).

Owns what a request becomes for the driver: environment, user, directory, terminal. Called by exec_routes.py on
the member that has the instance; commands run side by side, not through the instance's mailbox.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, Protocol

from msgspec import Struct
from msgspec.structs import replace

from incus_actors.actors.host import Host
from incus_actors.actors.instances.disks import spec_to_enter
from incus_actors.drivers.base import ExecRequest, ExecSession, InstanceSpec, RunStatus
from incus_actors.drivers.lxc.raw import environment_in
from incus_actors.errors import BadRequestError
from incus_actors.model.caller import Caller
from incus_actors.model.instances import InstanceExecPost
from incus_actors.services.instances.access import AccessService
from incus_actors.services.instances.helpers import InstanceHelpers
from incus_actors.services.instances.instances import InstanceService
from incus_actors.services.urls import url_of

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
TOLD_CHARACTERS_MAX: Final = 4 << 10  #: of a command, and of its environment, that everybody is told


class Client(Protocol):
    """Who talks with a command; `operation` is the id of the one that runs it."""

    operation: str

    async def ready(self) -> None:
        """Return when the command may begin. Raises MemberError."""

    async def talk(self, session: ExecSession) -> int:
        """Return the exit code, when all output has been read."""


class Command(Struct, frozen=True):
    """A command that was checked and hasn't begun. `told`: what everybody may know of it; `attached`: the client talks with it through
    websockets; `joined`: through a single one, and has no input. `run` returns what the operation says of its end; it raises ExecError (127, 126) for one that can't run, and
    BadRequestError when the instance has stopped meanwhile."""

    told: dict[str, Any]
    resources: dict[str, list[str]]
    interactive: bool
    attached: bool
    joined: bool
    run: Callable[[Client], Awaitable[Mapping[str, Any]]]


class ExecService:
    """Prepares and runs commands."""

    def __init__(self, host: Host, instances: InstanceService, helpers: InstanceHelpers, access: AccessService) -> None:
        self._access = access
        self._helpers = helpers
        self._host = host
        self._instances = instances

    def prepare(self, project: str, name: str, post: InstanceExecPost) -> tuple[InstanceSpec, ExecRequest]:
        """Return where and what to run.

        Raises NotFoundError, BadRequestError "Instance is not running" / "Instance is frozen".
        """
        record = self._instances.record(project, name)
        status = self._host.status(record)
        if status is RunStatus.FROZEN:
            raise BadRequestError("Instance is frozen")
        if status is not RunStatus.RUNNING or record.phase:
            raise BadRequestError("Instance is not running")
        if post.record_output and (post.interactive or post.wait_for_websocket):
            if post.interactive:
                raise BadRequestError('Cannot use "interactive" in combination with "record-output"')
            raise BadRequestError('Cannot use "record-output" in combination with "wait-for-websocket"')
        if not post.command or not post.command[0]:
            raise BadRequestError("No command specified")
        self._helpers.check(project, name)
        if any("\0" in text for text in (*post.command, *post.environment, *post.environment.values(), post.cwd)):
            raise BadRequestError("Command and environment must not contain NUL characters")
        if any(not key or "=" in key for key in post.environment):
            raise BadRequestError('The name of an environment variable must not be empty or contain "="')
        environment = environment_of(record.expanded_config, post)
        spec = spec_to_enter(self._host, record)
        # Whether it is there is found out inside (lxc_helper.go_to): seen from here, HOME could name what is the host's.
        cwd = post.cwd or f"/{environment.get('HOME', '').lstrip('/')}"
        return spec, ExecRequest(
            argv=tuple(post.command),
            environment=environment,
            uid=post.user,
            gid=post.group,
            cwd=cwd,
            interactive=post.interactive,
            width=post.width,
            height=post.height,
        )

    def announce(self, project: str, name: str, command: list[str], caller: Caller) -> None:
        """Tell everybody that a command begins to run; only its beginning if it is very long."""
        source = url_of("instances", name, project=project)
        self._host.lifecycle(
            "instance-exec", source, project=project, caller=caller, context={"command": excerpt(command)}, name=name
        )

    def request(
        self, project: str, name: str, post: InstanceExecPost, caller: Caller, *, joined: bool = False
    ) -> Command:
        """Return how a command runs. Raises as `prepare`."""
        if joined and (post.interactive or not post.wait_for_websocket):
            raise BadRequestError('"joined" needs "wait-for-websocket", and can\'t be "interactive"')
        spec, request = self.prepare(project, name, post)

        async def run(client: Client) -> Mapping[str, Any]:
            async def ready() -> None:
                await client.ready()
                self.announce(project, name, post.command, caller)

            with self._helpers.one(project, name):
                session = await self._host.driver.exec(spec, replace(request, ready=ready))
                try:
                    if post.record_output:
                        return await self._record(spec, session, client.operation)
                    return {"return": await client.talk(session)}
                finally:
                    await session.close()

        return Command(
            told=told(post.command, request.environment),
            resources={"instances": [url_of("instances", name, project=project)]},
            interactive=post.interactive,
            attached=post.wait_for_websocket,
            joined=joined,
            run=run,
        )

    async def _record(self, spec: InstanceSpec, session: ExecSession, operation: str) -> Mapping[str, Any]:
        """Keep what a command writes as files, which its operation names. Raises OSError, MemberError."""
        files = [f"exec_{operation}.{stream}" for stream in ("stdout", "stderr")]
        session.stdin.close()
        assert session.stderr is not None
        streams = zip(files, (session.stdout, session.stderr), strict=True)
        written = [self._access.record(spec.project, spec.name, file, reader) for file, reader in streams]
        *_, code = await asyncio.gather(*written, session.wait())
        urls = [url_of("instances", spec.name, "logs", "exec-output", file, project=spec.project) for file in files]
        return {"return": code, "output": {"1": urls[0], "2": urls[1]}}


def told(command: Iterable[str], environment: Mapping[str, str]) -> dict[str, Any]:
    """Return what an operation says of a command. A script may be an argument, and profiles may have a whole environment of secrets
    and files: every event of the operation would carry them to every member."""
    pairs = excerpt(f"{key}={value}" for key, value in environment.items())
    return {"command": excerpt(command), "environment": dict(pair.partition("=")[::2] for pair in pairs)}


def excerpt(texts: Iterable[str], most: int = TOLD_CHARACTERS_MAX) -> list[str]:
    """Return texts as they are; of those that are too long together only the beginning."""
    found: list[str] = []
    for text in texts:
        if most <= 0:
            found.append("…")
            break
        found.append(text if len(text) <= most else f"{text[:most]}…")
        most -= len(text) + 1
    return found


def environment_of(config: Mapping[str, str], post: InstanceExecPost) -> dict[str, str]:
    """Return the whole environment: that of `raw.lxc`, defaults, the instance's `environment.*`, then what the user gave."""
    environment = {
        key.removeprefix("environment."): value for key, value in config.items() if key.startswith("environment.")
    }
    environment.update(post.environment)
    defaults = {"PATH": PATH, "LANG": "C.UTF-8"}
    if post.user == 0:
        defaults |= {"HOME": "/root", "USER": "root"}
    return dict(sorted({**environment_in(config.get("raw.lxc", "")), **defaults, **environment}.items()))
