"""The client without asyncio has everything that the other one has."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import pytest

from incus_actors.client import blocking, cluster, link

#: Of the connection itself, on whose thread nobody else may be.
_OWN = {"link"}


def parameters(function: Callable[..., Any]) -> list[tuple[str, Any, Any]]:
    return [(one.name, one.kind, one.default) for one in inspect.signature(function).parameters.values()]


def public(found: object) -> set[str]:
    return {name for name in dir(found) if not name.startswith("_")} - _OWN


def test_the_connection_has_the_same_names() -> None:
    here, there = blocking.connect(), cluster.connect()
    assert public(here) == public(there)
    found = cluster.Instance(there, "web", "default", {})
    assert public(blocking.Instance(here, found)) == public(found)


@pytest.mark.parametrize(
    ("there", "here"),
    [(cluster.Cluster, blocking.Cluster), (cluster.Instance, blocking.Instance), (link.Talk, blocking.Talk)],
)
def test_every_method_takes_the_same(there: type, here: type) -> None:
    methods = {name: found for name, found in inspect.getmembers(there, inspect.isfunction) if not name.startswith("_")}
    missing = sorted(name for name in methods if not hasattr(here, name))
    assert (len(methods) > 1, missing) == (True, [])
    for name, method in methods.items():
        assert parameters(getattr(here, name)) == parameters(method), name


def test_both_are_opened_alike() -> None:
    assert parameters(blocking.connect) == parameters(cluster.connect)


@pytest.mark.parametrize(
    ("address", "why"), [("10.0.0.1:8444", "not an address"), ("tcp://10.0.0.1:8444", "needs a key")]
)
def test_what_can_never_connect_is_told_at_once(address: str, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        blocking.connect(address)
