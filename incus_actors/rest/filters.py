"""?filter= as Incus understands it: `name eq c1 and config.user.x ne 1`, checked against a real 6.0.4.

Owns parsing and matching. Called by rest/listing.py for every list. A filter comes from anybody, strangers too: it must
never hold the event loop for longer than one short step.
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

import msgspec

from incus_actors.errors import BadRequestError, MemberError

T = TypeVar("T")

EXPRESSIONS_MAX = 64  #: regular ones, in a filter
EXPRESSION_BYTES = 64 << 10  #: what RE2 may take for one
CLASSES_MAX = 4  #: of Unicode, in one: each is read in half a millisecond
STEPS_MAX = 1 << 20  #: instructions of one times bytes of a text: 20 ms at worst
TURN_S = 0.005  #: after so much work others go first
PARTS_MAX = 64  #: of the path to a field
CPU_S_MAX = 1.0  #: for one list
_TOKEN = re.compile(r'"((?:[^"\\]|\\.)*)"(?=\s|$)|(\S+)')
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


def _plain_matcher(value: str) -> Callable[[str], bool] | None:
    """Return a comparison as Incus': case means nothing, `.*` is anything. None for other regular expressions."""
    wanted = value.lower()
    if _is_literal(value) or len(value) > 256:
        return lambda text: text.lower() == wanted
    literals = wanted.split(".*")
    if all(_is_literal(part) for part in literals):
        return lambda text: _has_in_order(text.lower(), literals)
    return None


def _expression_matcher(value: str) -> Callable[[str], bool]:
    """Return the same for those: without anchors they match the whole text, and one that is invalid is a text. Raises BadRequestError,
    as the comparison does."""
    import re2  # few filters need it

    wanted, costly = value.lower(), f"Invalid filter: the expression {value} is too costly"
    if wanted.count("\\p") > CLASSES_MAX:
        raise BadRequestError(costly)
    options = re2.Options()
    options.case_sensitive, options.log_errors, options.never_capture = False, False, True
    options.max_mem = EXPRESSION_BYTES
    anchored = value if "^" in value or "$" in value else f"^(?:{value})$"
    try:
        pattern = re2.compile(anchored.encode(errors="replace"), options)
    except re2.error as error:
        if "pattern too large" in str(error):
            raise BadRequestError(costly) from error
        return lambda text: text.lower() == wanted

    def matches(text: str) -> bool:
        encoded = text.encode(errors="replace")
        if pattern.programsize * len(encoded) > STEPS_MAX:
            raise BadRequestError(f"{costly} for a text of {len(encoded)} bytes", remedy='use only words and ".*"')
        return text.lower() == wanted or pattern.search(encoded) is not None

    return matches


def _is_literal(value: str) -> bool:
    return set(value).isdisjoint("\\.+*?()|[]{}^$")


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
    """What ?filter= lets through. Clauses count from left to right, `and` binds no tighter than `or`. `turn` lets others go first.
    Raises BadRequestError, MemberError."""

    def __init__(self, text: str | None, turn: Callable[[], Awaitable[None]]) -> None:
        self._clauses = parse_filter(text) if text else []
        self._matchers = {clause.value: _plain_matcher(clause.value) for clause in self._clauses}
        if sum(matcher is None for matcher in self._matchers.values()) > EXPRESSIONS_MAX:
            raise BadRequestError(f"Invalid filter: it has more than {EXPRESSIONS_MAX} regular expressions")
        self._turn = turn
        self._spent_s, self._turn_ends_s = 0.0, TURN_S

    async def keep(self, objects: Sequence[T]) -> Sequence[T]:
        """Return those of `objects` (structs or dicts) that it lets through. Raises BadRequestError, also when all that it was asked so far
        has cost too much; MemberError."""
        return [found for found in objects if await self._is_kept(found)] if self._clauses else objects

    async def _is_kept(self, found: Any) -> bool:
        item, result = await self._step(msgspec.to_builtins, found), True
        for clause in self._clauses:
            if result != (clause.joint == "or"):
                matcher = self._matchers[clause.value] or await self._step(_expression_matcher, clause.value)
                self._matchers[clause.value] = matcher
                result = await self._step(_matches, clause, matcher, item)
        return result

    async def _step(self, work: Callable[..., T], *arguments: Any) -> T:
        if self._spent_s > CPU_S_MAX:
            raise BadRequestError("Invalid filter: it is too costly for so many objects")
        if self._spent_s > self._turn_ends_s:
            await self._turn()
            self._turn_ends_s = self._spent_s + TURN_S
        began = time.thread_time()
        result = work(*arguments)
        self._spent_s += time.thread_time() - began
        return result
