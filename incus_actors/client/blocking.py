"""The same without asyncio: `from incus_actors.client.blocking import connect`.

Owns a thread with the event loop of one connection; every method is the one of cluster.py, waited for. Must never be used from
a coroutine: it would wait for itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any, Literal, TypeVar

from incus_actors.client import cluster as asynchronous
from incus_actors.client import link
from incus_actors.client.cluster import AT_ONCE, Progress
from incus_actors.client.commands import Result, Sink
from incus_actors.client.hooks import Kind
from incus_actors.client.names import Api
from incus_actors.client.transactions import Transaction
from incus_actors.client.watching import Change

T = TypeVar("T")


class _Loop:
    """An event loop on a thread of its own."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._followed: list[AsyncIterator[Any]] = []
        self._thread = threading.Thread(target=self._loop.run_forever, name="incus_actors.client", daemon=True)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Return what `work` returns; it is cancelled when the wait is interrupted. Raises RuntimeError on the loop's own thread, where
        it would wait for itself."""
        if threading.current_thread() is self._thread:
            work.close()
            raise RuntimeError(
                "this was called by the connection itself, from `progress`: note it there, and act on it elsewhere"
            )
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def each(self, items: AsyncIterator[T]) -> Iterator[T]:
        """Give the items as they come."""

        async def next_item() -> tuple[T] | None:
            try:
                return (await anext(items),)
            except StopAsyncIteration:
                return None

        self._followed.append(items)
        try:
            while (found := self.run(next_item())) is not None:
                yield found[0]
        finally:
            if items in self._followed:  # else it was closed with everything
                self._followed.remove(items)
                self.run(_closed(items))

    def close(self) -> None:
        """End what still gives items, and the thread."""
        while self._followed:
            self.run(_closed(self._followed.pop()))
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


async def _closed(items: AsyncIterator[Any]) -> None:
    if isinstance(items, AsyncGenerator):
        await items.aclose()


class Talk:
    """A stream both ways; see link.Talk."""

    def __init__(self, loop: _Loop, found: link.Talk) -> None:
        self._loop, self._found = loop, found

    def send(self, data: bytes | str, *, end: bool = False) -> None:
        """Send to the member."""
        self._loop.run(self._found.send(data, end=end))

    def receive(self) -> bytes | str | None:
        """Return the next message, None at the end."""
        return self._loop.run(self._found.receive())


class Instance:
    """One instance, by name; see cluster.Instance."""

    def __init__(self, cluster: Cluster, found: asynchronous.Instance) -> None:
        self.cluster = cluster
        self._found = found
        self.name, self.project, self.data, self.status = found.name, found.project, found.data, found.status

    def __repr__(self) -> str:
        return repr(self._found)

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        return self.cluster._loop.run(work)  # noqa: SLF001  # one connection, one thread

    def exec(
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
        """Run a command and return how it ended; `stdout` and `stderr` are called on another thread."""
        work = self._found.exec(
            command,
            stdin=stdin,
            environment=environment,
            cwd=cwd,
            user=user,
            group=group,
            deadline_s=deadline_s,
            stdout=stdout,
            stderr=stderr,
        )
        return self._run(work)

    def start(self) -> None:
        """Start it."""
        self._run(self._found.start())

    def stop(self, *, force: bool = False, timeout_s: int = -1) -> None:
        """Stop it."""
        self._run(self._found.stop(force=force, timeout_s=timeout_s))

    def restart(self, *, force: bool = False) -> None:
        """Stop and start it."""
        self._run(self._found.restart(force=force))

    def pause(self) -> None:
        """Freeze what runs in it."""
        self._run(self._found.pause())

    def resume(self) -> None:
        """Let it go on."""
        self._run(self._found.resume())

    def set(self, **config: str) -> None:
        """Set configuration keys, a dot written as two underscores."""
        self._run(self._found.set(**config))

    def configure(self, config: Mapping[str, str]) -> None:
        """Set configuration keys and leave the others."""
        self._run(self._found.configure(config))

    def refresh(self) -> Instance:
        """Return it as it is now."""
        return Instance(self.cluster, self._run(self._found.refresh()))

    def delete(self, *, force: bool = False) -> None:
        """Remove it."""
        self._run(self._found.delete(force=force))

    def push(self, content: bytes | str, path: str, *, mode: int = 0o644, uid: int = 0, gid: int = 0) -> None:
        """Write a file in it."""
        self._run(self._found.push(content, path, mode=mode, uid=uid, gid=gid))

    def write(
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
        self._run(self._found.write(path, data, kind=kind, mode=mode, uid=uid, gid=gid))

    def pull(self, path: str) -> bytes:
        """Return a file of it."""
        return self._run(self._found.pull(path))


class Cluster:
    """A connection to a cluster; see cluster.Cluster. `with connect() as c:`."""

    def __init__(self, address: str, key: str, project: str, timeout_s: float) -> None:
        self._cluster = asynchronous.connect(address, key=key, project=project, timeout_s=timeout_s)
        self._loop: _Loop

    def __enter__(self) -> Cluster:
        self._loop = _Loop()
        try:
            self._loop.run(self._cluster.__aenter__())
        except BaseException:
            self._loop.close()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        self._loop.run(self._cluster.__aexit__(None, None, None))
        self._loop.close()

    @property
    def member(self) -> str:
        """The name of the member that answers."""
        return self._cluster.member

    @property
    def project(self) -> str:
        """The project that is worked in."""
        return self._cluster.project

    @property
    def position(self) -> int | None:
        """How far the last watch has come."""
        return self._cluster.position

    def bookmark(self) -> int:
        """Return the position of now, for a watch that begins later."""
        return self._loop.run(self._cluster.bookmark())

    @property
    def api(self) -> Api:
        """Every call as an attribute: `c.api.instances.list()`."""
        return Api(self.call, self.names)

    def names(self) -> dict[str, list[list[str]]]:
        """Return all names that `call` takes."""
        return self._loop.run(self._cluster.names())

    def call(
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
        """Call any resource of the REST API by name; `progress` is called on another thread."""
        work = self._cluster.call(
            name,
            body,
            project=project,
            query=query,
            headers=headers,
            wait=wait,
            progress=progress,
            deadline_s=deadline_s,
            into=into,
            **parameters,
        )
        return self._loop.run(work)

    def ended(self, operation: dict[str, Any], progress: Progress | None = None) -> dict[str, Any]:
        """Return an operation when it has ended well."""
        return self._loop.run(self._cluster.ended(operation, progress))

    def cancel(self, operation: Mapping[str, Any]) -> None:
        """Cancel what `call(..., wait=False)` has begun."""
        self._loop.run(self._cluster.cancel(operation))

    @contextlib.contextmanager
    def talk(
        self,
        name: str,
        /,
        *,
        project: str | None = None,
        query: Mapping[str, str] | None = None,
        **parameters: str,
    ) -> Iterator[Talk]:
        """Open what REST answers with a stream both ways."""
        opened = self._cluster.talk(name, project=project, query=query, **parameters)
        found = self._loop.run(opened.__aenter__())
        try:
            yield Talk(self._loop, found)
        finally:
            self._loop.run(opened.__aexit__(None, None, None))

    def push(self, source: str | os.PathLike[str], instance: Instance | str, path: str) -> None:
        """Copy a file of this machine to `path` in an instance, or what is in a folder into the directory `path`."""
        found = instance if isinstance(instance, str) else instance._found  # noqa: SLF001  # the same, without its loop
        self._loop.run(self._cluster.push(source, found, path))

    @contextlib.contextmanager
    def transaction(self, *, project: str | None = None) -> Iterator[Transaction]:
        """Give a list of changes that are done at the end of the block: all, if what they expect is still so, or none."""
        found = Transaction()
        yield found
        self.call("transaction", found.body, project=project)

    def instances(self, pattern: str = "*", *, project: str | None = None) -> list[Instance]:
        """Return the instances whose names match."""
        return [Instance(self, one) for one in self._loop.run(self._cluster.instances(pattern, project=project))]

    def instance(self, name: str, *, project: str | None = None) -> Instance:
        """Return one instance."""
        return Instance(self, self._loop.run(self._cluster.instance(name, project=project)))

    def launch(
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
        """Create an instance from an image and return it when it runs; `progress` is called on another thread."""
        work = self._cluster.launch(
            image,
            name,
            config=config,
            devices=devices,
            profiles=profiles,
            target=target,
            project=project,
            start=start,
            progress=progress,
            deadline_s=deadline_s,
        )
        return Instance(self, self._loop.run(work))

    def exec(
        self, pattern: str, command: Sequence[str], *, project: str | None = None, at_once: int = AT_ONCE
    ) -> Iterator[tuple[Instance, Result | Exception]]:
        """Run a command in every running instance that matches, and give each answer as it comes."""
        for one, result in self._loop.each(self._cluster.exec(pattern, command, project=project, at_once=at_once)):
            yield Instance(self, one), result

    def watch(self, pattern: str = "*", *, since: int | None = None) -> Iterator[Change]:
        """Give every change of what matches."""
        return self._loop.each(self._cluster.watch(pattern, since=since))

    def hook(
        self,
        kind: Kind,
        answer: Callable[[dict[str, Any]], Any],
        *,
        name: str,
        deadline_s: float = 2.0,
        otherwise: Literal["allow", "refuse"] = "allow",
    ) -> None:
        """Be asked before something happens, until this is interrupted or the hook is taken away; `answer` is called on other threads."""

        async def asked(question: dict[str, Any]) -> Any:
            return await asyncio.to_thread(answer, question)

        self._loop.run(self._cluster.hook(kind, asked, name=name, deadline_s=deadline_s, otherwise=otherwise))


def connect(address: str = "", *, key: str = "", project: str = "default", timeout_s: float = 10.0) -> Cluster:
    """Return the cluster of the member on this machine, or over the network: `with connect() as c:`. Raises ValueError for what is no
    key."""
    return Cluster(address, key, project, timeout_s)
