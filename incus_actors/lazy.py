"""Modules that are imported, and objects that are built, when they are first used (docs/lazy-loading.md).

Owns the proxy that stands for them until then; used by every layer of the daemon. Must never be given anything whose
import or construction has an effect that somebody counts on.
"""

from __future__ import annotations

import builtins
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final, ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")

_UNMADE: Final = object()
_swapping: Final = threading.Lock()  #: held while `__import__` is ours
_waiting: Final[list[tuple[str, str]]] = []  #: module and name of each lazy import, for `preload`


class _Proxy:
    """Passes calls and attributes on to what `make` returns; `make` is called once, or until it doesn't raise."""

    __slots__ = ("_lazy_lock", "_lazy_make", "_lazy_value")

    def __init__(self, make: Callable[[], object]) -> None:
        object.__setattr__(self, "_lazy_make", make)
        object.__setattr__(self, "_lazy_value", _UNMADE)
        object.__setattr__(self, "_lazy_lock", threading.RLock())

    def _lazy_get(self) -> Any:
        if self._lazy_value is _UNMADE:
            with self._lazy_lock:
                if self._lazy_value is _UNMADE:
                    object.__setattr__(self, "_lazy_value", self._lazy_make())
        return self._lazy_value

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lazy_get(), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._lazy_get(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._lazy_get(), name)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._lazy_get()(*args, **kwargs)

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, self._lazy_get())


class _Object(_Proxy):
    """Passes for what it stands for in `isinstance` and `match`. Imported names don't: whoever walks a module would import them all."""

    __slots__ = ()

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._lazy_get())


def built(make: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Return a proxy for `make(*args, **kwargs)`, which is called when an attribute is first used. What it raises is raised there.

    Special methods (`len`, `in`, `with`, ...) are not passed on: tests/test_lazy.py refuses classes that have any.
    """
    return cast("T", _Object(lambda: make(*args, **kwargs)))


@contextmanager
def imports() -> Iterator[None]:
    """Make each `from module import name` of the block lazy, as `lazy from` does since Python 3.15 (PEP 810).

    Such a name can be called, have its attributes read, and be the class in `isinstance`; tests/test_lazy.py refuses every other use.
    """
    thread = threading.get_ident()

    def deferred(module: str, outer: Any = None, inner: Any = None, names: Sequence[str] = (), level: int = 0) -> Any:
        if threading.get_ident() != thread:
            return usual(module, outer, inner, names, level)
        _waiting.extend((module, name) for name in names)
        return SimpleNamespace(**{name: _Proxy(partial(_imported, module, name)) for name in names})

    with _swapping:
        usual, builtins.__import__ = builtins.__import__, cast("Any", deferred)
        try:
            yield
        finally:
            builtins.__import__ = usual


def _imported(module: str, name: str) -> object:
    found = import_module(module)
    return getattr(found, name) if hasattr(found, name) else import_module(f"{module}.{name}")


def preload(packages: tuple[str, ...]) -> Iterator[None]:
    """Import what was put off of `packages`, and what that puts off in turn; yield after each import. Raises ImportError."""
    for module, name in _waiting:  # it grows meanwhile
        if module.startswith(packages):
            before = len(sys.modules)
            _imported(module, name)
            if len(sys.modules) != before:
                yield
