"""Scripts beside the stock client and pylxd, on one cluster of three members: `python benchmarks/scripting.py` (root).

Prints one table. Clusters, containers and connections are made here and removed at the end. The last column is what daemons and client have
computed for one of them: other work on the machine changes that little. `--only` chooses rows.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import os
import random
import resource
import runpy
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec

from incus_actors.client import Cluster, Instance, ScriptError, connect
from incus_actors.client.wire import WATCH
from incus_actors.tasks import spawn
from incus_actors.testing.images.tiny_image import TinyImage
from incus_actors.testing.lab.cluster import LabCluster
from incus_actors.testing.lab.processes import LabMember

APPLIED = "INCUS_ACTORS_APPLIED"  #: names the file in which a member notes when it has applied what
PARTS = ("imports", "seen", "exec", "watchers", "leaders", "many")
LAST = "the last one"  #: what a crowd of watchers waits for
WATCHED = "profiles/watched"
TURNS = 8  #: of each crowd: what else the machine does changes from second to second
_TICK_S = 1 / os.sysconf("SC_CLK_TCK")


def member() -> None:
    """Be a daemon that notes the position of each change, and the moment in which it was applied."""
    from incus_actors.state.apply import Applier, Batch

    apply, file = Applier.apply, Path(os.environ[APPLIED]).open("a", buffering=1)  # noqa: SIM115  # as long as the daemon

    def noted(self: Applier, records: Sequence[Any]) -> Batch:
        batch = apply(self, records)
        now_ns = time.monotonic_ns()
        file.writelines(f"{change.position} {now_ns}\n" for change in batch.changes or ())
        return batch

    Applier.apply = noted  # type: ignore[method-assign]
    runpy.run_module("incus_actors.cli.daemon", run_name="__main__", alter_sys=True)


# -- the table ------------------------------------------------------------------------------------------------------------


def row(what: str, times_s: Sequence[float], cpu_s: float | None = None) -> None:
    """Print p50 and p99 in milliseconds."""
    ordered = sorted(times_s)
    p99 = ordered[min(len(ordered) - 1, int(len(ordered) * 0.99))]
    spent = "" if cpu_s is None else f"{cpu_s / len(ordered) * 1e3:.1f}"
    say(what, f"{statistics.median(ordered) * 1e3:.1f}", f"{p99 * 1e3:.1f}", len(ordered), spent)


def say(*cells: object) -> None:
    """Print one line of the table."""
    print("|", " | ".join(map(str, cells)), "|", flush=True)


class Spent:
    """What a cluster's daemons, this process and its children have computed."""

    def __init__(self, lab: LabCluster) -> None:
        self._pids = [one.process.pid for one in lab.members if one.process is not None]
        self.total_s = 0.0

    def _now_s(self) -> float:
        found = 0.0
        for pid in self._pids:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
            found += (int(fields[11]) + int(fields[12])) * _TICK_S
        for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN):
            used = resource.getrusage(who)
            found += used.ru_utime + used.ru_stime
        return found

    @contextlib.contextmanager
    def counted(self) -> Iterator[None]:
        """Add what the block costs."""
        before_s = self._now_s()
        yield
        self.total_s += self._now_s() - before_s


async def timed(work: Callable[[], Awaitable[object]]) -> float:
    """Return how long this took."""
    begin = time.perf_counter()
    await work()
    return time.perf_counter() - begin


# -- rows -----------------------------------------------------------------------------------------------------------------


def imports(count: int) -> None:
    """Starting Python, the libraries that the client is made of, and the client: in turns."""
    codes = ("pass", "import asyncio, zmq, msgspec", "from incus_actors.client import connect")
    times: dict[str, list[float]] = {code: [] for code in codes}
    spent = dict.fromkeys(codes, float("inf"))
    for _ in range(count):
        for code in codes:
            before, begin = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
            subprocess.run([sys.executable, "-c", code], check=True)
            times[code].append(time.perf_counter() - begin)
            after = resource.getrusage(resource.RUSAGE_CHILDREN)
            used = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
            spent[code] = min(spent[code], used)
    for code in codes:
        row(f"`{code}`, with Python's own start", times[code], spent[code] * count)


@contextlib.contextmanager
def apart(lab: LabCluster) -> Iterator[None]:
    """Let the other members run only when the first one and the script leave a processor idle, as if they had servers of their own: else their
    threads of consensus go before everything, and apply each change at the same moment."""
    with contextlib.ExitStack() as afterwards:
        for pid in (each.process.pid for each in lab.members[1:] if each.process is not None):
            session = Path(f"/proc/{pid}/autogroup")  # the kernel shares processors among sessions first
            if session.exists():
                session.write_text("19")
                afterwards.callback(session.write_text, "0")
            for thread in Path(f"/proc/{pid}/task").iterdir():
                number = int(thread.name)
                afterwards.callback(schedule, number, os.sched_getscheduler(number), os.sched_getparam(number))
                schedule(number, os.SCHED_IDLE, os.sched_param(0))
        yield


def schedule(thread: int, policy: int, parameter: os.sched_param) -> None:
    """Say how the kernel is to run a thread."""
    with contextlib.suppress(ProcessLookupError):  # it has ended
        os.sched_setscheduler(thread, policy, parameter)


async def seen(c: Cluster, applied: Path, count: int, what: str) -> None:
    """How long after a member has applied a change a script there has it."""
    arrived: dict[int, int] = {}
    watching = c.watch("profiles/default")

    async def watch() -> None:
        async for change in watching:
            arrived[change.position] = time.monotonic_ns()
            if len(arrived) == count:
                return

    task = spawn(watch(), name="watch")
    while c.position is None:  # noqa: ASYNC110  # it has no other sign
        await asyncio.sleep(0.01)
    for number in range(count):
        await c.call("profiles.update", {"description": str(number)}, name="default")
        await asyncio.sleep(0.01)
    await task
    noted = {int(at): int(ns) for at, ns in (line.split() for line in applied.read_text().splitlines())}
    row(what, [(ns - noted[at]) / 1e9 for at, ns in arrived.items()])


async def commands(c: Cluster, lab: LabCluster, where: int, count: int) -> None:
    """A command that does nothing, three ways in turn: whatever else the machine does concerns them alike."""
    asked = lab.members[0]
    web = await c.launch("tiny", f"one-{where}", target=lab.members[where].name)
    ways = ways_of(web, asked)
    times: dict[str, list[float]] = {way: [] for way in ways}
    spent = {way: Spent(lab) for way in ways}
    for _ in range(count):
        for way, run in ways.items():
            with spent[way].counted():
                times[way].append(await timed(run))
    place = "here" if where == 0 else "on another member"
    for way, found in times.items():
        row(f"a no-op {place}: {way}", found, spent[way].total_s)
    script, stock = (statistics.median(times[way]) for way in ("script", "incus exec"))
    say(f"… the script's time in parts of that of `incus exec`: {script / stock:.2f}", "", "", "", "")
    if where == 0:
        row("a no-op in a sandbox that waits, paused (docs/recipes/sandbox_pool.py)", await sandbox(web, count))
    await web.delete(force=True)


async def sandbox(web: Instance, count: int) -> list[float]:
    """Return how long it takes to have the answer of an instance that was paused."""

    async def use() -> None:
        await web.resume()
        await web.exec(["true"])

    found = []
    for _ in range(count):
        await web.pause()
        found.append(await timed(use))
    return found


def ways_of(web: Instance, asked: LabMember) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return how a command can be run."""
    environment = {**os.environ, "INCUS_DIR": str(asked.directory)}
    stock = ["incus", "exec", web.name, "--", "true"]

    async def client() -> None:
        await asyncio.to_thread(subprocess.run, stock, env=environment, check=True, stdin=subprocess.DEVNULL)

    ways: dict[str, Callable[[], Awaitable[object]]] = {"script": lambda: web.exec(["true"]), "incus exec": client}
    with contextlib.suppress(ImportError):
        pylxd: Any = importlib.import_module("pylxd")
        socket = str(asked.directory / "unix.socket").replace("/", "%2F")
        container = pylxd.Client(endpoint=f"http+unix://{socket}").instances.get(web.name)
        ways["pylxd"] = lambda: asyncio.to_thread(container.execute, ["true"])
    return ways


async def many(c: Cluster, lab: LabCluster, containers: int, rounds: int) -> None:
    """Commands in containers on all members at once."""
    turns = asyncio.Semaphore(6)

    async def launch(number: int) -> None:
        async with turns:
            await c.launch("tiny", f"bench-{number}", target=lab.members[number % len(lab.members)].name)

    await asyncio.gather(*(launch(number) for number in range(containers)))
    spent, errors, begin, done = Spent(lab), [], time.perf_counter(), 0
    with spent.counted():
        for _ in range(rounds):
            async for _, result in c.exec("bench-*", ["true"]):
                done += 1
                if isinstance(result, Exception) or result.exit_status != 0:
                    errors.append(result)
    passed_s = time.perf_counter() - begin
    what = f"{done} commands in {containers} containers on {len(lab.members)} members, {len(errors)} errors, each"
    say(what, f"{passed_s / done * 1e3:.1f}", "", done, f"{spent.total_s / done * 1e3:.1f}")
    for error in errors[:5]:
        print(repr(error), file=sys.stderr)


async def watchers(c: Cluster, lab: LabCluster, address: str, count: int, writes: int) -> None:
    """What crowds of watchers cost a write, in turns with nobody. Two rows of nobody show what this machine can tell apart.

    Watchers are on other machines than a member, and here they share its cores: so the first two crowds put off decoding
    until the writes are over. The last two rows show what a busy neighbour costs, with watchers and without any.
    """

    async def write(text: str = "") -> None:
        await c.call("profiles.update", {"description": text or str(time.perf_counter())}, name="watched")

    await c.call("profiles.create", {"name": "watched"})
    await c.bookmark()  # changes are noted from here on, in every row
    crowds = {
        "nobody watches": ("later", "", 0),
        f"{count} watch other things": ("later", "instances/nobody-{}", count),
        f"{count} watch this": ("later", WATCHED, count),
        "nobody watches, once more": ("later", "", 0),
        f"{count} watch this, and decode it on the same cores": ("at once", WATCHED, count),
        "nobody watches, and a process that gives way computes": ("spin", "", 0),
    }
    times: dict[str, list[float]] = {what: [] for what in crowds}
    spent = {what: Spent(lab) for what in crowds}
    behind_s = []
    for _ in range(TURNS):
        for what in random.sample(list(crowds), len(crowds)):
            async with crowd(address, *crowds[what]) as said:
                await write()
                with spent[what].counted():
                    times[what] += [await timed(write) for _ in range(writes)]
                await write(LAST)
                if crowds[what][1] == WATCHED:
                    behind_s.append(await timed(said.readline))
                    assert (seen_by_each := (await said.readline()).split()) == [b"%d" % (writes + 2)], seen_by_each
    for what, found in times.items():
        row(f"a write, {what}", found, spent[what].total_s)
    row(f"… from the last of {writes} writes in a row until all {count} have each of them", behind_s)


@contextlib.asynccontextmanager
async def crowd(address: str, manner: str, pattern: str, count: int) -> AsyncIterator[asyncio.StreamReader]:
    """Have so many watchers in a process of their own, which gives way to every other; give what that prints."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, __file__, "--crowd", address, manner, pattern, str(count), stdout=subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        await process.stdout.readline()
        yield process.stdout
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
        await asyncio.sleep(1)  # until the member has let go of them


async def be_crowd(address: str, manner: str, pattern: str, count: int) -> None:
    """Watch over ten connections. Print a line when all are there, one when all have the description LAST, then how many changes each got."""
    schedule(0, os.SCHED_IDLE, os.sched_param(0))

    async def follow(c: Cluster, path: str) -> list[bytes]:
        found: list[bytes] = []
        async with c.link.call(WATCH, {}, query={"path": path}, headers={}) as (_, talk):
            await talk.receive()
            there.release()
            while not found or not found[-1].endswith(b'"%s"}}}\n' % LAST.encode()):
                found.append(cast(bytes, await talk.receive()))
                if manner == "at once":
                    decode(found[-1])
        return found

    there, decode = asyncio.Semaphore(0), msgspec.json.Decoder().decode_lines
    async with contextlib.AsyncExitStack() as stack:
        links = [await stack.enter_async_context(connect(address)) for _ in range(min(count, 10))]
        tasks = [spawn(follow(links[number % 10], pattern.format(number)), name="watcher") for number in range(count)]
        for _ in tasks:
            await there.acquire()
        await asyncio.sleep(0.5)
        print(flush=True)
        while manner == "spin":
            decode(b"{}\n" * 1000)
        found = await asyncio.gather(*tasks)
        print(flush=True)
        print(*{sum(news["kind"] == "change" for news in decode(b"".join(one))) for one in found}, flush=True)
        await asyncio.Event().wait()  # to end costs something, too


async def leaders(lab: LabCluster, kills: int) -> None:
    """Writes go on while one leader after the other is killed; who watches, at each member first, has each of them once and in order."""
    sockets = [f"ipc://{one.directory}/scripting.socket" for one in lab.members]
    told: list[list[str]] = [[] for _ in sockets]
    acknowledged: list[str] = []
    doubtful: set[str] = set()
    over = False

    async def watch(number: int, c: Cluster) -> None:
        async for change in c.watch("profiles/counted"):
            told[number].append(str((change.after or {}).get("description")))
            if told[number][-1] == "end":
                return

    async def write(c: Cluster) -> None:
        while not over:
            text = str(len(acknowledged) + len(doubtful))
            try:
                await c.call("profiles.update", {"description": text}, name="counted")
                acknowledged.append(text)
            except ScriptError:  # who was at it has died: it may have happened, once
                doubtful.add(text)

    async with contextlib.AsyncExitStack() as stack:
        orders = [",".join(sockets[number:] + sockets[:number]) for number in range(len(sockets))]
        clients = [await stack.enter_async_context(connect(order)) for order in (*orders, orders[0])]
        await clients[0].call("profiles.create", {"name": "counted"})
        watching = [spawn(watch(number, c), name="watch") for number, c in enumerate(clients[:-1])]
        while any(c.position is None for c in clients[:-1]):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        writing = spawn(write(clients[-1]), name="write")
        for _ in range(kills):
            before = len(acknowledged)
            dead = await asyncio.to_thread(lab.leader)
            assert dead is not None
            await asyncio.to_thread(dead.kill)
            while len(acknowledged) < before + 10:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await asyncio.to_thread(dead.start)
            await asyncio.to_thread(dead.wait_until_ready)
            await asyncio.to_thread(lab.wait_until_healthy)
        over = True
        await writing
        await clients[-1].call("profiles.update", {"description": "end"}, name="counted")
        await asyncio.wait_for(asyncio.gather(*watching), 60)
    missed = sum(len(set(acknowledged) - set(found)) for found in told)
    doubled = sum(len(found) - len(set(found)) for found in told)
    ordered = all(found[:-1] == sorted(found[:-1], key=int) for found in told)
    what = f"{len(acknowledged)} changes while {kills} leaders die, seen by {len(told)}: {missed} missed, {doubled} doubled"
    say(what + ("" if ordered else ", NOT in order"), "", "", len(acknowledged), "")


# -- all of it ------------------------------------------------------------------------------------------------------------


async def measure(lab: LabCluster, arguments: argparse.Namespace) -> None:
    """All rows that need a cluster."""
    one = lab.members[0]
    address = f"ipc://{one.directory}/scripting.socket"
    async with connect(address) as c:
        if "seen" in arguments.only:
            applied = Path(one.environment[APPLIED])
            await seen(c, applied, arguments.count, "a change seen, after it was applied there")
            with apart(lab):
                await seen(c, applied, arguments.count, "… with the other two members giving way")
        if "exec" in arguments.only:
            for where in (0, 1):
                await commands(c, lab, where, min(arguments.count, 100))
        if "watchers" in arguments.only:
            await watchers(c, lab, address, arguments.watchers, arguments.count // 3)
        if "many" in arguments.only:
            await many(c, lab, arguments.containers, arguments.rounds)
    if "leaders" in arguments.only:
        await leaders(lab, arguments.kills)


def main() -> None:
    """Form, measure, remove."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--containers", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--watchers", type=int, default=2000)
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--count", type=int, default=300)
    arguments = parser.parse_args()
    say("what [ms]", "p50", "p99", "of", "CPU of each")
    say(*["---"] * 5)
    if "imports" in arguments.only:
        imports(min(10, arguments.count))
    lab = LabCluster.in_namespaces(3, prefix="bsc")
    notes = tempfile.TemporaryDirectory(dir="/dev/shm")  # a write to the members' disk would wait for their syncs
    for each in lab.members:
        each.command = (sys.executable, __file__, "--log-format", "text")
        each.environment[APPLIED] = f"{notes.name}/{each.name}"
    try:
        lab.form()
        lab.wait_until_healthy()
        image = TinyImage().write_unified(Path(str(lab.directory)) / "tiny.tar.gz")
        environment = {**os.environ, "INCUS_DIR": str(lab.members[0].directory)}
        command = ["incus", "image", "import", str(image), "--alias", "tiny"]
        subprocess.run(command, env=environment, check=True, stdout=subprocess.DEVNULL)
        asyncio.run(measure(lab, arguments))
    finally:
        lab.destroy()
        notes.cleanup()


if __name__ == "__main__":
    if sys.argv[1:2] == ["--crowd"]:
        asyncio.run(be_crowd(sys.argv[2], sys.argv[3], sys.argv[4], int(sys.argv[5])))
    else:
        member() if APPLIED in os.environ else main()
