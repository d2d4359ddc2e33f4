"""?filter= as Incus understands it: `name eq c1 and config.user.x ne 1`, checked against a real 6.0.4.

Owns parsing and matching. Called by rest/listing.py for every list. A filter comes from a client: it must
never cost more than a look at each object.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import msgspec

from incus_actors.errors import BadRequestError, MemberError

T = TypeVar("T")

#: How much of a text an expression sees, by how often something in it may repeat: each time is another look at the whole text.
MATCHED_CHARACTERS_MAX = (4096, 4096, 256, 64)
CHOICES_MAX = 6  #: each doubles the work
PARTS_MAX = 64  #: of the path to a field
CPU_S_MAX = 1.0  #: for one list
_TOKEN = re.compile(r'"((?:[^"\\]|\\.)*)"(?=\s|$)|(\S+)')
_COSTLY = re.compile(r"\)[*+{]|\\[1-9]|\(\?[^:i)]")  #: repeated groups, back references, look-around
_MISSING = object()


class Clause(msgspec.Struct, frozen=True):
    """`[not] field operator value`, joined to what is left of it by `joint` ("and", "or", "" for the first)."""

    joint: str
    negated: bool
    field: str
    operator: str
    value: str


def _tokens(text: str) -> list[str]:
    found, end = [], 0
    for match in _TOKEN.finditer(text):
        token = match[2] if match[1] is None else match[1].replace('\\"', '"')
        if match[1] is None and token.startswith('"'):
            raise BadRequestError("Invalid filter: unterminated quote")
        found.append(token)
        end = match.end()
    if text[end:].strip():
        raise BadRequestError("Invalid filter: unterminated quote")
    return found


def parse_filter(text: str) -> list[Clause]:
    """Return the clauses, in order; none for a blank text. Raises BadRequestError, MemberError as Incus does."""
    tokens = _tokens(text)
    clauses: list[Clause] = []
    joint, position = "", 0
    while position < len(tokens):
        negated = tokens[position] == "not"
        position += negated
        field, operator, value = (*tokens[position : position + 3], None, None, None)[:3]
        if field is None or operator is None:
            raise BadRequestError("Invalid filter: clause has no operator")
        if value is None:
            raise BadRequestError("Invalid filter: clause has no value")
        if field.count(".") > PARTS_MAX:
            raise BadRequestError("Invalid filter: the field has too many parts")
        if operator not in ("eq", "ne"):
            raise MemberError("Unsupported operation")
        clauses.append(Clause(joint, negated, field, operator, value))
        position += 3
        if position == len(tokens):
            return clauses
        joint = tokens[position]
        if joint not in ("and", "or"):
            raise BadRequestError("Invalid filter: invalid clause composition")
        position += 1
    if clauses:
        raise BadRequestError("Invalid filter: unterminated compound clause")
    return clauses


def _field(item: Any, path: str) -> Any:
    """Return the value at a dotted path; keys may have dots themselves (`config.user.x`)."""
    if isinstance(item, dict):
        if path in item:
            return item[path]
        head, dot, rest = path.partition(".")
        while dot:
            if head in item:
                return _field(item[head], rest)
            more, dot, rest = rest.partition(".")
            head = f"{head}.{more}"
    return _MISSING


def _matcher(value: str) -> Callable[[str], bool]:
    """Return a comparison as Incus': case means nothing, `.*` and other regular expressions match the whole text."""
    wanted = value.lower()
    if _is_literal(value) or len(value) > 256:
        return lambda text: text.lower() == wanted
    literals = wanted.split(".*")
    if all(_is_literal(part) for part in literals):
        return lambda text: _has_in_order(text.lower(), literals)
    own_anchors = "^" in value or "$" in value
    repeats, choices = (sum(map(value.count, signs)) for signs in ("*+{", "?|"))
    repeats += own_anchors  # it may begin anywhere
    if _COSTLY.search(value) or repeats >= len(MATCHED_CHARACTERS_MAX) or choices > CHOICES_MAX:
        raise BadRequestError(f"Invalid filter: the expression {value} is too costly")
    seen = MATCHED_CHARACTERS_MAX[repeats]
    anchored = value if own_anchors else f"^(?:{value})$"
    try:
        pattern = re.compile(anchored, re.IGNORECASE)
    except (re.error, OverflowError, RecursionError, ValueError):  # the others: of too many repeats and brackets
        return lambda text: text.lower() == wanted
    return lambda text: text.lower() == wanted or pattern.search(text[:seen]) is not None


def _is_literal(value: str) -> bool:
    return re.escape(value) == value.replace("-", "\\-")


def _has_in_order(text: str, parts: list[str]) -> bool:
    """Return whether a text is made of `parts` with anything between them: what `.*` means, however many there are."""
    first, *middle, last = parts
    end = len(text) - len(last)
    if "\n" in text or not text.startswith(first) or not text.endswith(last):
        return False
    position = len(first)
    for part in middle:
        position = text.find(part, position, end)
        if position < 0:
            return False
        position += len(part)
    return position <= end


def _matches(clause: Clause, matcher: Callable[[str], bool], item: Any) -> bool:
    found = _field(item, clause.field)
    if found is _MISSING or found is None:
        if found is _MISSING and clause.field.partition(".")[0] not in item:
            raise MemberError(f'Invalid type "invalid" for field "{clause.field}"')
        equal = False
    elif isinstance(found, bool):
        equal = clause.value.lower() == str(found).lower()
    elif isinstance(found, (dict, list)):
        equal = clause.value == msgspec.json.encode(found).decode()
    else:
        equal = matcher(str(found))
    return (equal if clause.operator == "eq" else not equal) != clause.negated


class Filter:
    """What ?filter= lets through. Clauses count from left to right, `and` binds no tighter than `or`. Raises BadRequestError, MemberError."""

    def __init__(self, text: str | None) -> None:
        self._clauses = [(clause, _matcher(clause.value)) for clause in parse_filter(text)] if text else []
        self._left_s = CPU_S_MAX

    def keep(self, objects: Sequence[T]) -> Sequence[T]:
        """Return those of `objects` (structs or dicts) that it lets through. Raises BadRequestError, also when all that it was asked so far
        has cost too much; MemberError."""
        if not self._clauses:
            return objects
        began = time.thread_time()
        try:
            return [found for found in objects if self._is_kept(found, began)]
        finally:
            self._left_s -= time.thread_time() - began

    def _is_kept(self, found: Any, began: float) -> bool:
        if time.thread_time() - began > self._left_s:
            raise BadRequestError("Invalid filter: it is too costly for so many objects")
        item, result = msgspec.to_builtins(found), True
        for clause, matcher in self._clauses:
            if clause.joint == "or":
                result = result or _matches(clause, matcher, item)
            else:
                result = result and _matches(clause, matcher, item)
        return result
