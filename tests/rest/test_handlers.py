"""Every handler parses, calls one method of a service, and answers: so another front door gets the same behaviour for nothing."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from incus_actors.rest import routes

MODULES = sorted(Path(routes.__file__).parent.rglob("*_routes.py"))
#: What bytes come and go through; `forwarder` passes a whole request on to another member.
PLUMBING = {"request", "response", "ws", "body", "forwarder"}
#: Handlers that wait for more than one thing, and why.
EXCEPTIONS = {
    "get_sftp": "the connection itself is handed to the helper that serves the files",
    "connect_socket": "websockets of operations are the gateway's own: no service knows them",
}


def functions(tree: ast.Module) -> dict[str, ast.AST]:
    return {part.name: part for part in tree.body if isinstance(part, ast.FunctionDef | ast.AsyncFunctionDef)}


def awaited(function: ast.AST, others: dict[str, ast.AST], seen: set[str]) -> Iterator[str]:
    """The methods that a function waits for, and those that private functions of its module wait for on its behalf."""
    for part in ast.walk(function):
        if isinstance(part, ast.Name) and part.id.startswith("_") and part.id in others and part.id not in seen:
            seen.add(part.id)
            yield from awaited(others[part.id], others, seen)
        calls = []
        if isinstance(part, ast.Await):
            calls = [call for call in ast.walk(part.value) if isinstance(call, ast.Call)][:1]
        elif isinstance(part, ast.AsyncWith):
            calls = [item.context_expr for item in part.items if isinstance(item.context_expr, ast.Call)]
        for call in calls:
            if isinstance(call.func, ast.Attribute):
                name = ast.unparse(call.func)
                if not PLUMBING & {*name.split(".")}:
                    yield name


def busy(source: str) -> dict[str, list[str]]:
    """The handlers that wait for more than one method."""
    known = functions(ast.parse(source))
    found = {name: [*awaited(node, known, set())] for name, node in known.items() if not name.startswith("_")}
    return {name: methods for name, methods in found.items() if len(methods) > 1}


def test_a_handler_waits_for_one_method_of_a_service():
    found = {name: methods for module in MODULES for name, methods in busy(module.read_text()).items()}
    assert {name: methods for name, methods in found.items() if name not in EXCEPTIONS} == {}
    assert EXCEPTIONS.keys() <= found.keys(), "it is no exception any more"


def test_operations_are_made_of_what_services_return():
    """rest/jobs.py does that."""
    assert [module.name for module in MODULES if "operations.create(" in module.read_text()] == []


def test_no_handler_sends_an_event():
    assert [module.name for module in MODULES if re.search(r"\.(?:lifecycle|publish)\(", module.read_text())] == []


def test_what_counts_as_two():
    assert busy(
        """
async def one(request):
    post = await read_json(request, Post)
    await _thing(request).change(post)
    return await request.app.forwarder.forward(request, 2)

async def two(request):
    thing = await _thing(request).make()
    await _told(thing)

async def _told(thing):
    async with thing.events() as events:
        events.send()
"""
    ) == {"two": ["_thing(request).make", "thing.events"]}
