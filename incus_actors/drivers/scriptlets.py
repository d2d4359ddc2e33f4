"""Placement scriptlets: programs of administrators in Starlark, which say where a new instance goes.

Owns the conversation with helpers/scriptlet_helper.py, where they run: one that loops, grows or hangs costs its own process and
PLACE_S seconds. Used by services/instances/scriptlet.py and services/server/config.py; must never load the binding here, and
decides nothing.
"""

from __future__ import annotations

import asyncio
import importlib.util
import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import Conversation, helper_argv
from incus_actors.errors import ApiError

log = logging.getLogger(__name__)

CHECK_S: Final = 10.0
PLACE_S: Final = 20.0  #: with the answers of other members; it may use five seconds of a processor
QUESTIONS_MAX: Final = 10_000
OBJECT: Final = "\0object"  #: marks what has its fields as attributes

Functions = Mapping[str, Callable[[Mapping[str, Any]], Awaitable[object]]]
_LEVELS: Final = {"info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


class ScriptletError(DriverError):
    """The scriptlet is wrong, refuses, or takes too long; the text says which."""


async def check(source: str) -> None:
    """Return if the scriptlet can be loaded and has the function that is called. Raises ScriptletError."""
    await _run(source, "", {}, CHECK_S)


async def call(source: str, arguments: Mapping[str, object], functions: Functions) -> None:
    """Call the scriptlet's function; it calls `functions`, each with the names and values of its parameters.

    Raises ScriptletError, with the scriptlet's own words if it says `fail`.
    """
    given = json.dumps({name: marked(value) for name, value in arguments.items()})
    await _run(source, given, functions, PLACE_S)


def marked(value: object) -> object:
    """Return plain data in which everything that is a structure here will be one there."""
    if isinstance(value, msgspec.Struct):
        names = [(field.name, field.encode_name) for field in msgspec.structs.fields(value)]
        found = {name: getattr(value, attribute) for attribute, name in names}
        return {OBJECT: {name: marked(one) for name, one in found.items() if one is not msgspec.UNSET}}
    if isinstance(value, Mapping):
        return {str(key): marked(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [marked(one) for one in value]
    return value


def _library() -> Path:
    found = importlib.util.find_spec("starlark")
    if found is None or found.origin is None:
        raise ScriptletError("Scriptlets need the Python package starlark-pyo3, which is not installed")
    return Path(found.origin).parents[1]


async def _run(source: str, given: str, functions: Functions, deadline_s: float) -> None:
    argv = helper_argv("scriptlet_helper", str(_library()))
    try:
        async with asyncio.timeout(deadline_s), await Conversation.begin(argv) as talk:
            talk.send([("source", source), ("given", given)])
            for _ in range(QUESTIONS_MAX):
                message = dict(await talk.receive() or ())
                if not message:
                    raise ScriptletError("The scriptlet used too much memory, or too much time of a processor")
                if "error" in message:
                    raise ScriptletError(message["error"])
                if "done" in message:
                    return
                if "log" in message:
                    log.log(
                        _LEVELS.get(message["log"], logging.INFO), "Instance placement scriptlet: %s", message["text"]
                    )
                    continue
                talk.send([await _answer(message, functions)])
            raise ScriptletError(f"The scriptlet asked more than {QUESTIONS_MAX} questions")
    except TimeoutError:
        raise ScriptletError(f"The scriptlet has not ended within {deadline_s:.0f} seconds") from None


async def _answer(message: Mapping[str, str], functions: Functions) -> tuple[str, str]:
    try:
        value = await functions[message["call"]](json.loads(message["arguments"]))
    except ApiError as error:
        return "error", str(error)
    return "value", json.dumps(marked(value))
