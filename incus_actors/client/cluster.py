"""A cluster as scripts see it: instances, commands in them, files, and every REST call by name.

Owns the words of the API that scripts are written with; must hold no rule: a member decides.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from types import TracebackType
from typing import Any, Final, Literal

import msgspec

from incus_actors.client.answers import opened
from incus_actors.client.commands import Result, Sink, execute
from incus_actors.client.errors import OperationFailedError, RefusedError, ScriptError
from incus_actors.client.files import body_of, received
from incus_actors.client.hooks import Answer, Kind, serve
from incus_actors.client.keys import parse_key
from incus_actors.client.link import Link, Talk
from incus_actors.client.names import Api
from incus_actors.client.transactions import Transaction
from incus_actors.client.watching import Change, bookmark, watch
from incus_actors.client.wire import NAMES, SOCKET_NAME
from incus_actors.tasks import spawn

_GONE: Final = 404
_OVER: Final = 200  #: the least code of an operation that has ended
#: Commands in many instances: more are no faster on a busy machine, where the last one's streams would come too late for it
AT_ONCE: Final = 16
AT_ONCE_MAX: Final = 160  #: each has six calls under way, and a member cuts off who has more than 1024
_READS: Final = frozenset({"get", "list", "head"})

Progress = Callable[[str], None]


class Instance(msgspec.Struct, frozen=True):
    """One instance, by name. `data` is its REST object when it was looked up, {} otherwise."""

    cluster: Cluster
    name: str
    project: str
    data: Mapping[str, Any]

    def __repr__(self) -> str:
        return f"<{self.name}: {self.status}>" if self.status else f"<{self.name}>"

    @property
    def status(self) -> str:
        """ "Running", "Stopped", ... when it was looked up."""
        return str(self.data.get("status", ""))

    async def exec(
        self,
        command: Sequence[str],
        *,
        stdin: bytes = b"",
        environment: Mapping[str, str] | None = None,
        cwd: str = "",
        user: int = 0,
        group: int = 0,
        deadline_s: float | None = None,
        stdout: Sink = None,
        stderr: Sink = None,
    ) -> Result:
        """Run a command and return how it ended, whatever its exit status. After `deadline_s` it is killed, and OperationFailedError raised.
        `stdout` and `stderr` get what it writes as it comes, in place of the Result."""
        body = {"environment": dict(environment or {}), "cwd": cwd, "user": user, "group": group}
        async with _within(deadline_s, command[0]):
            return await execute(self.cluster, self.project, self.name, command, stdin, body, (stdout, stderr))

    async def start(self) -> None:
        """Start it."""
        await self._change("start")

    async def stop(self, *, force: bool = False, timeout_s: int = -1) -> None:
        """Stop it; `force` doesn't ask it first."""
        await self._change("stop", force=force, timeout=timeout_s)

    async def restart(self, *, force: bool = False) -> None:
        """Stop and start it."""
        await self._change("restart", force=force)

    async def pause(self) -> None:
        """Freeze what runs in it."""
        await self._change("freeze")

    async def resume(self) -> None:
        """Let it go on."""
        await self._change("unfreeze")

    async def set(self, **config: str) -> None:
        """Set configuration keys, a dot written as two underscores: `limits__cpu="2"`. "" removes one."""
        await self.configure({key.replace("__", "."): value for key, value in config.items()})

    async def configure(self, config: Mapping[str, str]) -> None:
        """Set configuration keys and leave the others."""
        await self.cluster.call("instances.update", {"config": dict(config)}, project=self.project, name=self.name)

    async def refresh(self) -> Instance:
        """Return it as it is now. Raises RefusedError (404) if it is gone."""
        return await self.cluster.instance(self.name, project=self.project)

    async def delete(self, *, force: bool = False) -> None:
        """Remove it; `force` stops it first."""
        if force and (await self.refresh()).status != "Stopped":
            await self.stop(force=True)
        await self.cluster.call("instances.delete", project=self.project, name=self.name)

    async def push(self, content: bytes | str, path: str, *, mode: int = 0o644, uid: int = 0, gid: int = 0) -> None:
        """Write a file in it."""
        data = content.encode() if isinstance(content, str) else content
        await self.write(path, data, mode=mode, uid=uid, gid=gid)

    async def write(
        self,
        path: str,
        data: bytes | os.PathLike[str],
        *,
        kind: str = "file",
        mode: int = 0o644,
        uid: int = 0,
        gid: int = 0,
    ) -> None:
        """Write a file, also from one of this machine, make a "directory", or a "symlink" to where `data` says."""
        headers = {
            "X-Incus-type": kind,
            "X-Incus-mode": f"{mode:04o}",
            "X-Incus-uid": str(uid),
            "X-Incus-gid": str(gid),
            "Content-Type": "application/octet-stream",
        }
        await self.cluster.call(
            "instances.files.create", data, query={"path": path}, headers=headers, project=self.project, name=self.name
        )

    async def pull(self, path: str) -> bytes:
        """Return a file of it."""
        found = await self.cluster.call(
            "instances.files.get", query={"path": path}, project=self.project, name=self.name
        )
        if not isinstance(found, bytes):
            raise RefusedError(f"{path} is a directory", 400)
        return found

    async def _change(self, action: str, **more: Any) -> None:
        body = {"action": action, **more}
        await self.cluster.call("instances.state.replace", body, project=self.project, name=self.name)


class Cluster:
    """A connection to a cluster, through one of its members. Made by `connect`."""

    def __init__(self, link: Link, project: str, timeout_s: float) -> None:
        self.link = link
        self._timeout_s = timeout_s
        self.project = project
        self.position: int | None = None  #: how far the last watch has come: all before it was dealt with
        self._names: dict[str, list[list[str]]] = {}
        self.api = Api(self.call, lambda: self._names)

    async def __aenter__(self) -> Cluster:
        await self.link.open(self._timeout_s)
        if self.link.addresses[0].startswith("tcp:"):
            self.link.learn((await self.call("scripting.get"))["addresses"])
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.link.close()

    @property
    def member(self) -> str:
        """The name of the member that answers."""
        return self.link.member

    # -- everything that REST can -----------------------------------------------------------------------------------------

    async def call(
        self,
        name: str,
        /,
        body: Any = None,
        *,
        project: str | None = None,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        wait: bool = True,
        progress: Progress | None = None,
        deadline_s: float | None = None,
        into: str | os.PathLike[str] = "",
        **parameters: str,
    ) -> Any:
        """Call any resource of the REST API by name ("instances.list", "profiles.update", ...) and return its metadata.

        `body`: what REST takes: an object, bytes, or the Path of a file. `parameters` are the parts of the path, such as `name`. What REST
        does in the background is waited for, and its last state returned, unless not `wait`. If that takes longer than `deadline_s`, or
        whoever waits is cancelled, so is what was begun, where it can be. A file comes as bytes, or goes `into` one of this machine,
        however large it is. Raises RefusedError, OperationFailedError, DisconnectedError, OSError.
        """
        # Most warnings are of no project, and would be left out
        everywhere = "all-projects" in (query or {}) or (name == "warnings.list" and project is None)
        asked = {**({} if everywhere else {"project": project or self.project}), **(query or {})}
        data, given = body_of(body, headers or {})
        once = b"" if name.rpartition(".")[2] in _READS else self.link.new_change_id()

        async def ask(left: Callable[[], object] | None = None) -> tuple[str, Any]:
            async with self.link.call(
                name, parameters, query=asked, headers=given, body=data, once=once, left=left
            ) as (answer, talk):
                envelope = opened(answer)
                if envelope is None:
                    return "", await received(answer, talk, into)
            return envelope.type, msgspec.json.decode(envelope.metadata)

        async with _within(deadline_s, name):
            left = partial(self._take_back, name, ask) if once and wait else None
            kind, found = await ask(left)
            return await self._end_of(found, progress, ask if once else None) if kind == "async" and wait else found

    def _take_back(self, name: str, ask: Callable[[], Awaitable[tuple[str, Any]]]) -> None:
        """Cancel a change that was asked for, and has not said yet what it has begun."""

        async def cancel() -> None:
            with contextlib.suppress(ScriptError):
                kind, begun = await ask()
                if kind == "async":
                    await self.cancel(begun)

        spawn(cancel(), name=f"take back {name}")

    async def _end_of(
        self, begun: dict[str, Any], progress: Progress | None, ask: Callable[[], Awaitable[tuple[str, Any]]] | None
    ) -> dict[str, Any]:
        """Return what was `begun` when it has ended well. `ask` asks for the same again: a change, which is done once."""
        try:
            return await self.ended(begun, progress)
        except asyncio.CancelledError:
            self.link.order("operations.delete", {"id": begun["id"]}, {})
            raise
        except RefusedError as gone:
            if gone.status != _GONE or ask is None:
                raise
            kind, last = await ask()  # who did it has ended; what came of it is in the log
            if kind != "async" or last["status_code"] < _OVER:
                raise
            return await self.ended(last)

    @contextlib.asynccontextmanager
    async def talk(
        self,
        name: str,
        /,
        *,
        project: str | None = None,
        query: Mapping[str, str] | None = None,
        **parameters: str,
    ) -> AsyncIterator[Talk]:
        """Open what REST answers with a stream both ways: "instances.sftp.get", "operations.websocket.get", "events.get".

        `send` and `receive` take and give messages; None is the end. Raises RefusedError, DisconnectedError.
        """
        asked = {"project": project or self.project, **(query or {})}
        async with self.link.call(name, parameters, query=asked, headers={}, talk=True) as (answer, found):
            opened(answer)
            yield found

    async def ended(self, operation: dict[str, Any], progress: Progress | None = None) -> dict[str, Any]:
        """Return an operation when it has ended well. Raises OperationFailedError."""
        told = ""
        while operation["status_code"] < _OVER:
            query = {"timeout": "1"} if progress is not None else {}
            operation = await self.call("operations.wait.get", query=query, id=operation["id"])
            texts = [str(v) for k, v in (operation.get("metadata") or {}).items() if k.endswith("_progress")]
            if progress is not None and texts and texts[-1] != told:
                told = texts[-1]
                progress(told)
        if operation["status_code"] != 200:
            raise OperationFailedError(str(operation["err"]), operation)
        return operation

    async def cancel(self, operation: Mapping[str, Any]) -> None:
        """Cancel what `call(..., wait=False)` has begun; what was made is taken back. Raises RefusedError if that can't be."""
        await self.call("operations.delete", id=operation["id"])

    async def names(self) -> dict[str, list[list[str]]]:
        """Return all names that `call` takes, each with the sets of parameters that it may have."""
        if not self._names:
            self._names = await self.call(NAMES)
        return self._names

    # -- instances --------------------------------------------------------------------------------------------------------

    async def instances(self, pattern: str = "*", *, project: str | None = None) -> list[Instance]:
        """Return the instances whose names match, such as "web-*"; project "*" are all that one may see."""
        where = project or self.project
        query = {"recursion": "1"} | ({"all-projects": "1"} if where == "*" else {})
        found = await self.call("instances.list", query=query, project=where)
        return [Instance(self, one["name"], one["project"], one) for one in found if fnmatchcase(one["name"], pattern)]

    async def instance(self, name: str, *, project: str | None = None) -> Instance:
        """Return one instance. Raises RefusedError (404)."""
        where = project or self.project
        return Instance(self, name, where, await self.call("instances.get", project=where, name=name))

    async def launch(
        self,
        image: str,
        name: str = "",
        *,
        config: Mapping[str, str] | None = None,
        devices: Mapping[str, Mapping[str, str]] | None = None,
        profiles: Sequence[str] | None = None,
        target: str = "",
        project: str | None = None,
        start: bool = True,
        progress: Progress | None = None,
        deadline_s: float | None = None,
    ) -> Instance:
        """Create an instance from an image and return it when it runs.

        `image`: an alias or fingerprint, or one of another server, "images:debian/12", by the names that `incus remote` knows. An instance that
        isn't made within `deadline_s` is taken back. Raises ValueError for an unknown remote, and what `call` raises.
        """
        from incus_actors.client.remotes import source_of, with_secret  # as in push

        source = await asyncio.to_thread(with_secret, source_of(image))
        body: dict[str, Any] = {"name": name, "start": start, "source": source}
        body |= {"config": dict(config or {}), "devices": {k: dict(v) for k, v in (devices or {}).items()}}
        if profiles is not None:
            body["profiles"] = list(profiles)
        query = {"target": target} if target else {}
        operation = await self.call(
            "instances.create", body, query=query, project=project, progress=progress, deadline_s=deadline_s
        )
        made = str(operation["resources"]["instances"][0]).partition("?")[0].rpartition("/")[2]
        found = await self.instance(made, project=project)
        if start and found.status == "Stopped":  # its daemon has ended between the two
            await found.start()
            found = await found.refresh()
        return found

    async def push(self, source: str | os.PathLike[str], instance: Instance | str, path: str) -> None:
        """Copy a file of this machine to `path` in an instance, or what is in a folder into the directory `path`."""
        from incus_actors.client.folders import push_path  # loaded by who needs it: the rest starts sooner

        found = await self.instance(instance) if isinstance(instance, str) else instance
        await push_path(source, found, path)

    @contextlib.asynccontextmanager
    async def transaction(self, *, project: str | None = None) -> AsyncIterator[Transaction]:
        """Give a list of changes that are done at the end of the block: all, if what they expect is still so, or none.

        Leaving the block raises RefusedError (412) naming what isn't as expected.
        """
        found = Transaction()
        yield found
        await self.call("transaction", found.body, project=project)

    def watch(self, pattern: str = "*", *, since: int | None = None) -> AsyncIterator[Change]:
        """Give every change of what matches, such as "instances/web-*", in order and once, from now on or from behind the
        position `since`. A lost connection is made again, and nothing missed."""
        return watch(self, pattern, since)

    async def bookmark(self) -> int:
        """Return the position of now: a watch `since` it gives all that happens from here on, what this script does too."""
        return await bookmark(self)

    async def hook(
        self,
        kind: Kind,
        answer: Answer,
        *,
        name: str,
        deadline_s: float = 2.0,
        otherwise: Literal["allow", "refuse"] = "allow",
    ) -> None:
        """Be asked before something happens, until this is cancelled or the hook is taken away.

        "place": where shall this instance go? `answer` gets its name, project and the `candidates`, and returns one of these. "may": may
        this happen? It gets the action, such as "DELETE /1.0/instances/web-1", project, query, body and caller, and returns True, False, or why
        not. "gone": a server is gone, what first? It gets the `member` and its protected `instances` as "project/name", and returns those
        that shall run elsewhere before the others. None leaves it to the cluster; so does no answer within the deadline, unless `otherwise` is "refuse". What this script
        itself does is not asked for.
        """
        query = {"kind": kind, "name": name, "deadline_ms": str(int(deadline_s * 1000)), "otherwise": otherwise}
        await serve(self, query, answer)

    async def exec(
        self, pattern: str, command: Sequence[str], *, project: str | None = None, at_once: int = AT_ONCE
    ) -> AsyncIterator[tuple[Instance, Result | Exception]]:
        """Run a command in every running instance that matches, and give each answer as it comes.

        What fails for one instance is its answer, and stops no other. `at_once`: AT_ONCE_MAX at most.
        """
        turns = asyncio.Semaphore(min(at_once, AT_ONCE_MAX))
        answers: asyncio.Queue[tuple[Instance, Result | Exception]] = asyncio.Queue()

        async def one(instance: Instance) -> None:
            async with turns:
                try:
                    answers.put_nowait((instance, await instance.exec(command)))
                except Exception as failure:
                    answers.put_nowait((instance, failure))

        found = [i for i in await self.instances(pattern, project=project) if i.status == "Running"]
        tasks = [spawn(one(instance), name=f"exec in {instance.name}") for instance in found]
        try:
            for _ in tasks:
                yield await answers.get()
        finally:
            for task in tasks:
                task.cancel()


@contextlib.asynccontextmanager
async def _within(deadline_s: float | None, what: str) -> AsyncIterator[None]:
    """Cancel what is in the block when it takes longer. Raises OperationFailedError then."""
    try:
        async with asyncio.timeout(deadline_s) as limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise OperationFailedError(f"{what} has taken longer than {deadline_s:g} s", {}) from None


def connect(address: str = "", *, key: str = "", project: str = "default", timeout_s: float = 10.0) -> Cluster:
    """Return the cluster of the member on this machine: `async with connect() as c:`.

    `address`: over the network "tcp://10.0.0.1:8444" with the `key` that `incus-actors trust add-key` has printed, or several of them with
    commas between; the other members are found by themselves. Another socket of this machine is "ipc:///path"; by default it is
    scripting.socket in $INCUS_DIR. Raises ValueError for what is no key.
    """
    if not address:
        directory = os.path.abspath(os.environ.get("INCUS_DIR") or "/var/lib/incus-actors")  # noqa: PTH100  # see push
        address = f"ipc://{directory}/{SOCKET_NAME}"
    return Cluster(Link(address.split(","), parse_key(key) if key else None), project, timeout_s)
