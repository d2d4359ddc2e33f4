"""The language of images' templates: that of Incus (pongo2, which is Django's).

Owns what templates may name, and the two ways to render them: most only name the instance, which costs nothing; whatever says more
than that is a program that a tenant may have written, and runs in helpers/template_helper.py. Called by drivers/templates.py; must never
evaluate anything here.
"""

from __future__ import annotations

import asyncio
import importlib.util
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from msgspec import Struct, field

from incus_actors.drivers.base import DriverError
from incus_actors.drivers.child import Conversation, run_helper
from incus_actors.drivers.commands import confined_helper

TEXTS_CHARACTERS_MAX: Final = 4 << 20  #: of all that is rendered at a time
_HELPER_S: Final = 20.0  #: it may use five seconds of a processor
_CONFIG_GET = re.compile(r"""config_get\(\s*["']([^"'\\]*)["']\s*,\s*["']([^"'\\]*)["']\s*\)""")


class UnsupportedTemplateError(Exception):
    """The template can't be rendered; the file is left as it is."""


class TemplateContext(Struct, frozen=True):
    """What expressions may name."""

    trigger: str
    path: str
    instance: Mapping[str, str]
    config: Mapping[str, str]
    properties: Mapping[str, str] = field(default_factory=dict)
    devices: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


class Rendered(Struct, frozen=True):
    """`texts` of the templates, and for the others what is `wrong`; both have the templates' paths as keys."""

    texts: dict[str, str] = field(default_factory=dict)
    wrong: dict[str, str] = field(default_factory=dict)


async def render_all(templates: Mapping[str, tuple[str, TemplateContext]]) -> Rendered:
    """Render the templates of one instance: texts, each with what it may name."""
    found, programs = await asyncio.to_thread(_plain, templates)
    if programs:
        await _run(programs, found)
    return found


def _plain(
    templates: Mapping[str, tuple[str, TemplateContext]],
) -> tuple[Rendered, dict[str, tuple[str, TemplateContext]]]:
    """Return what is easy, and the templates that are not."""
    found = Rendered()
    programs = {}
    room = TEXTS_CHARACTERS_MAX
    coming = iter(templates.items())
    for path, (text, context) in coming:
        try:
            made = render(text, context)
        except UnsupportedTemplateError:
            programs[path] = (text, context)
            continue
        room -= len(made)
        if room < 0:
            found.wrong.update(dict.fromkeys([path, *(later for later, _ in coming)], "they become too long"))
            break
        found.texts[path] = made
    return found, programs


def render(text: str, context: TemplateContext) -> str:
    """Return a text in which the instance, its keys and the template's properties are named. Raises UnsupportedTemplateError for all
    that is more than that."""
    if any(sign in text for sign in ("{%", "{#", "{{-", "-}}")):
        raise UnsupportedTemplateError("it has statements ({% … %})")

    def value(expression: str) -> str:
        if found := _CONFIG_GET.fullmatch(expression):
            given = context.config.get(found[1])
            return found[2] if given is None else given.rstrip("\r\n")
        scope, _, name = expression.partition(".")
        if expression in {"trigger", "path"}:
            return context.trigger if expression == "trigger" else context.path
        if scope in {"container", "instance"} and name in context.instance:
            return context.instance[name]
        if scope == "properties" and name in context.properties:
            return context.properties[name]
        raise UnsupportedTemplateError(f"the expression {expression[:100]!r} is not known")

    rendered: list[str] = []
    size = position = 0
    while (begin := text.find("{{", position)) >= 0 and (end := text.find("}}", begin + 2)) >= 0:
        found = value(text[begin + 2 : end].strip())
        rendered += (text[position:begin], found)
        size, position = size + len(found), end + 2
        if size > TEXTS_CHARACTERS_MAX:
            raise UnsupportedTemplateError("it becomes too long")
    return "".join((*rendered, text[position:]))


async def _run(programs: Mapping[str, tuple[str, TemplateContext]], found: Rendered) -> None:
    """Add what the helper makes of templates, or says of them."""
    package = importlib.util.find_spec("jinja2")
    if package is None or package.origin is None:
        found.wrong.update(dict.fromkeys(programs, "the Python package Jinja2 is not installed"))
        return
    library = Path(package.origin).parents[1]
    fields = [("library", str(library)), ("given", await asyncio.to_thread(_given, programs))]
    try:
        helper = await Conversation.begin(confined_helper("template_helper", reads=(library,)))
        answer = await run_helper("template_helper", [], fields, timeout_s=_HELPER_S, begun=helper)
    except (DriverError, TimeoutError):  # it was ended, or ended itself
        found.wrong.update(dict.fromkeys(programs, "they take too much time or memory"))
        return
    for key, text in answer.items():
        kind, _, path = key.partition(":")
        if path in programs:
            (found.texts if kind == "text" else found.wrong)[path] = text


def _given(programs: Mapping[str, tuple[str, TemplateContext]]) -> str:
    """Return templates, and what they may name, as the helper reads them. For a thread: they may be long."""
    # What all of them know is sent once: it may be long, and there may be thousands of templates.
    shared = next(iter(programs.values()))[1]
    given = {
        "known": {"instance": shared.instance, "config": shared.config, "devices": shared.devices},
        "templates": {
            path: {"text": text, "known": {"trigger": context.trigger, "path": path, "properties": context.properties}}
            for path, (text, context) in programs.items()
        },
    }
    # Loops go over maps by their keys, sorted. In pieces, since `dumps` lets no other thread run before its end.
    return "".join(json.JSONEncoder(sort_keys=True).iterencode(given))
