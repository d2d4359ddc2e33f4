"""?filter=: answers and refusals of a real Incus 6.0.4, and what a hostile expression costs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from incus_actors.errors import ApiError
from incus_actors.rest import filters
from incus_actors.rest.filters import Filter
from incus_actors.tasks import let_others

PROFILES: list[dict[str, Any]] = [
    {"name": "aa", "config": {"user.x": "1", "user.y": "Hello World"}, "used_by": [], "public": True},
    {"name": "ab", "config": {}, "used_by": [], "public": False},
    {"name": "default", "config": {}, "used_by": [], "public": False},
]


def filter_objects(objects: Sequence[Any], text: str) -> list[Any]:
    return list(asyncio.run(Filter(text, let_others).keep(objects)))


class Counted(list[Any]):
    """Objects, and how many of them somebody has looked at."""

    looks = 0

    def __iter__(self) -> Iterator[Any]:
        for one in super().__iter__():
            self.looks += 1
            yield one


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "aa ab default"),
        ("   ", "aa ab default"),
        ("name eq aa", "aa"),
        ("name eq AA", "aa"),
        ("name eq a", ""),
        ("name eq a.*", "aa ab"),
        ("name eq ^a", "aa ab"),
        ("not name eq aa", "ab default"),
        ("name ne aa", "ab default"),
        ("name eq aa or name eq ab", "aa ab"),
        ("name eq aa and name eq ab or name eq default", "default"),
        ("not name eq aa or name eq aa", "aa ab default"),
        ("name eq a[", ""),
        ("config.user.x eq 1", "aa"),
        ("config.user.x ne 1", "ab default"),
        ('config.user.y eq "Hello World"', "aa"),
        ('config.user.y eq "Hello World" and name eq aa', "aa"),
        ("config.user.y eq hello.*", "aa"),
        ("used_by eq []", "aa ab default"),
        ("public eq true", "aa"),
    ],
)
def test_what_real_incus_lets_through(text: str, expected: str) -> None:
    assert [p["name"] for p in filter_objects(PROFILES, text)] == expected.split()


@pytest.mark.parametrize(
    ("text", "status", "error"),
    [
        ("name", 400, "Invalid filter: clause has no operator"),
        ("and", 400, "Invalid filter: clause has no operator"),
        ("name=aa", 400, "Invalid filter: clause has no operator"),
        ("name eq", 400, "Invalid filter: clause has no value"),
        ("name foo aa", 500, "Unsupported operation"),
        ("name EQ aa", 500, "Unsupported operation"),
        ("name eq aa and", 400, "Invalid filter: unterminated compound clause"),
        ("description eq 'x y'", 400, "Invalid filter: invalid clause composition"),
        ("name eq aa foo name eq ab", 400, "Invalid filter: invalid clause composition"),
        ('name eq "a b', 400, "Invalid filter: unterminated quote"),
        ("nosuch eq aa", 500, 'Invalid type "invalid" for field "nosuch"'),
        ("user.x eq aa", 500, 'Invalid type "invalid" for field "user.x"'),
        ("Name eq aa", 500, 'Invalid type "invalid" for field "Name"'),
    ],
)
def test_what_real_incus_refuses(text: str, status: int, error: str) -> None:
    with pytest.raises(ApiError) as caught:
        filter_objects(PROFILES, text)
    assert (caught.value.status, str(caught.value)) == (status, error)


def test_structs_are_filtered_too() -> None:
    class Item(msgspec.Struct):
        name: str

    assert filter_objects([Item("a"), Item("b")], "name eq b") == [Item("b")]


def test_a_hostile_expression_costs_little(monkeypatch: pytest.MonkeyPatch) -> None:
    """Strangers can ask so for images. What isn't refused would take years: this test would not end."""
    monkeypatch.setattr(filters, "CPU_S_MAX", 0.05)
    hostile = [{"name": "a" * 4096 + "!"}]
    assert filter_objects(hostile, "name eq " + ".*" * 9 + "x") == []
    assert filter_objects(hostile, "name eq " + ".*a" * 9 + ".*") == hostile
    for expression in ("(a+)+$", "a*" * 9 + "x", "a?" * 30 + "a" * 30, "(a|a)" * 30 + "x", "a+a+a+$"):
        assert filter_objects(hostile, f"name eq {expression}") == []
    assert filter_objects(hostile, "name eq a+a+a+!") == hostile, "all of a text is seen"
    for expression in ("(a?b?){600}x", ".{1000}" * 9, "[" + r"\PL" * 80 + "]"):
        with pytest.raises(ApiError, match="too costly"):
            filter_objects(hostile, f"name eq {expression}")
    many, wanted = Counted(hostile * 100_000), Filter("name eq a+a+a+x", let_others)
    with pytest.raises(ApiError, match="too costly for so many"):
        asyncio.run(wanted.keep(many))
    assert many.looks < len(many)
    with pytest.raises(ApiError, match="too costly for so many"):  # nor in portions
        asyncio.run(wanted.keep(hostile))
    with pytest.raises(ApiError, match="too many parts"):
        filter_objects(hostile, f"name{'.a' * 4000} eq x")


@pytest.mark.parametrize("expression", ["[[:alpha:]]b", r"\p{L}b", "(?i)AB"])
def test_expressions_are_those_of_go(expression: str) -> None:
    assert filter_objects(PROFILES, f"name eq {expression}") == [PROFILES[1]]


def test_too_many_repeats_are_a_text() -> None:
    value = "a{99999999999999999999}"
    assert filter_objects([{"name": "a"}, {"name": value}], f"name eq {value}") == [{"name": value}]


async def test_others_go_first_between_the_clauses_for_one_object(monkeypatch: pytest.MonkeyPatch) -> None:
    """To compile these held a member for 15 s, even for an empty list."""
    monkeypatch.setattr(filters, "TURN_S", -1)
    turn, clauses = AsyncMock(), [f"name eq {number}" + "[!-\uffff]" * 20 for number in range(65)]
    assert await Filter(" or ".join(clauses[:28]), turn).keep(PROFILES[:1]) == []
    assert turn.await_count >= 2 * 28
    with pytest.raises(ApiError, match="more than 64 regular expressions"):
        Filter(" or ".join(clauses), turn)
