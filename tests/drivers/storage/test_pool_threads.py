"""No coroutine touches the files of a pool by itself: when that pool hangs, so would the event loop, and with it the member."""

from __future__ import annotations

import ast
import asyncio
import os
import re
import select
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from actor_kit import until

import incus_actors
from incus_actors.drivers.storage import pool_threads, raw_stream
from incus_actors.drivers.storage.pool_threads import on_pool
from incus_actors.tasks import spawn

PACKAGE = Path(incus_actors.__file__).parent
#: Here every path is taken for one in a pool; new modules of storage are among them by their place. Left out: those whose files are the
#: daemon's own (archives of backups, a lock in /run).
OF_POOLS = re.compile(
    r"(drivers|actors)/storage/(?!backup_files|spool|uploads|zfs/tools)|drivers/(rootfs|templates|disk_room|images/(pack|unpack|metadata)|qemu/memory)\.py"
)
#: Anywhere else, a path that is made of one of these.
IN_A_POOL = re.compile(r"\.(volume_dir|rootfs|volume_path|snapshot_path|disk_path|pool_path)\b|DISK_FILE")
OF_PATHS = re.compile(
    r"exists|is_(dir|file|symlink|block_device|mount)|l?stat|(mk|rm|iter)dir|unlink|rename|r?glob|(read|write)_(text|bytes)|touch|chmod"
    r"|readlink|(sym|hard)link_to|resolve|open|samefile"
)
OF_MODULES = re.compile(
    r"open|os\.(open|[lf]?stat|statvfs|listdir|scandir|f?truncate|fsync|[lf]?ch(own|mod)|p?(read|write)|\w*xattr|(sym|un|read)?link|rename|replace"
    r"|mkdir|makedirs|rmdir|access|path\.(l?exists|is(dir|file|mount|link)|realpath))|shutil\.(?!which)\w+|_libc\.\w+|sync_directory"
)
HARMLESS = {"mounts", "kernel_problem"}  #: they read /proc
Function = ast.FunctionDef | ast.AsyncFunctionDef


def calls(node: ast.AST) -> Iterator[ast.Call]:
    """Yield the calls that a function makes itself and doesn't await."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Await) and isinstance(child.value, ast.Call):
            yield from calls(child.value)
        elif not isinstance(child, Function | ast.Lambda):
            if isinstance(child, ast.Call):
                yield child
            yield from calls(child)


class Module:
    """Its functions, and which of their calls touch a pool."""

    def __init__(self, path: str, text: str) -> None:
        self.path, self.name = path, "incus_actors." + path.removesuffix(".py").replace("/", ".")
        self.of_pools = bool(OF_POOLS.search(path))
        nodes = list(ast.walk(ast.parse(text)))
        self.functions = [(node, list(calls(node))) for node in nodes if isinstance(node, Function)]
        self.methods = {each for node in nodes if isinstance(node, ast.ClassDef) for each in node.body}
        imports = [node for node in nodes if isinstance(node, ast.ImportFrom)]
        self.imported = {one.asname or one.name: f"{node.module}.{one.name}" for node in imports for one in node.names}

    def touches(self, call: ast.Call, known: set[str]) -> bool:
        """`known`: full names of plain functions that touch a pool, and ".name" of such methods."""
        text = ast.unparse(call.func)
        (first, dot, rest), last = text.partition("."), text.rpartition(".")[2]
        imported = first in self.imported and first.islower()
        of_path = OF_PATHS.fullmatch(last) or (last == "replace" and len(call.args) == 1)  # that of a text takes two
        if OF_MODULES.fullmatch(text) or (dot and not imported and of_path):
            return self.of_pools or bool(IN_A_POOL.search(ast.unparse(call) if OF_MODULES.fullmatch(text) else text))
        if imported:
            return self.imported[first] + dot + rest in known
        own = f"{self.name}.{text.removeprefix('self.')}" in known
        return own or (bool(dot) and f".{last}" in known and (self.of_pools or not last.startswith("_")))


def on_the_loop(modules: list[Module]) -> list[tuple[str, ast.Call]]:
    """Return the calls of coroutines that touch a pool, themselves or through plain functions."""
    known: set[str] = set()
    before = -1
    while len(known) > before:
        before = len(known)
        for module in modules:
            for function, made in module.functions:
                plain = isinstance(function, ast.FunctionDef) and function.name not in HARMLESS
                if plain and any(module.touches(call, known) for call in made):
                    known.add(f"{module.name}.{function.name}")
                    if function in module.methods:
                        known.add(f".{function.name}")
    return [
        (module.path, call)
        for module in modules
        for function, made in module.functions
        if isinstance(function, ast.AsyncFunctionDef)
        for call in made
        if module.touches(call, known)
    ]


def modules_of_the_daemon() -> list[Module]:
    """Those that can have a path of a pool; helpers are processes of their own."""
    paths = (path for layer in ("drivers", "actors", "services") for path in (PACKAGE / layer).rglob("*.py"))
    texts = {str(path.relative_to(PACKAGE)): path.read_text() for path in paths if "helpers" not in path.parts}
    return [Module(path, text) for path, text in texts.items() if re.search("storage|volume|rootfs|pool", path + text)]


def test_no_coroutine_touches_a_pool_itself():
    found = [f"{path}:{call.lineno}: {ast.unparse(call)}" for path, call in on_the_loop(modules_of_the_daemon())]
    assert not found, "call these by `await on_pool(...)`:\n" + "\n".join(found)


def test_the_search_finds_what_is_behind_other_functions():
    driver = Module("drivers/storage/new", "class A:\n def has(self): return _is()\ndef _is(): return path.exists()")
    actor = Module("actors/new", "async def f():\n a.has()\n s.rootfs.stat()\n log.stat()\n await on_pool(a.has)")
    assert [ast.unparse(call) for _, call in on_the_loop([actor, driver])] == ["a.has()", "s.rootfs.stat()"]


async def test_calls_that_hang_keep_no_others_waiting():
    back = threading.Event()
    hanging = asyncio.gather(*(on_pool(back.wait) for _ in range(64)))
    try:
        assert await asyncio.wait_for(asyncio.gather(on_pool(int, "1"), asyncio.to_thread(int, "2")), 30) == [1, 2]
    finally:
        back.set()
        await hanging


async def test_the_cleanup_of_who_is_cancelled_comes_after_his_call():
    begun, go_on, order = threading.Event(), threading.Event(), []

    def work() -> None:
        begun.set()
        go_on.wait()
        order.append("call")

    async def caller() -> None:
        try:
            await on_pool(work)
        finally:
            order.append("cleanup")

    task = spawn(caller(), name="caller")
    await until(begun.is_set)
    task.cancel()
    asyncio.get_running_loop().call_later(0.02, go_on.set)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert order == ["call", "cleanup"]


@pytest.mark.parametrize("waits_s", [0, 30])
async def test_a_disk_that_opens_for_who_was_cancelled_is_closed(monkeypatch, waits_s):
    begun, go_on, (witness, disk) = threading.Event(), threading.Event(), os.pipe()

    def slowly(_path: Path) -> int:
        begun.set()
        go_on.wait()
        return disk

    async def read() -> None:
        await anext(raw_stream.read_disk(Path()))

    monkeypatch.setattr(raw_stream, "open_disk", slowly)
    monkeypatch.setattr(pool_threads, "CANCELLED_S", waits_s)
    task = spawn(read(), name="reader")
    await until(begun.is_set)
    task.cancel()
    asyncio.get_running_loop().call_later(0.02, go_on.set)
    with pytest.raises(asyncio.CancelledError):
        await task
    await until(lambda: select.select([witness], [], [], 0)[0])
    os.close(witness)
