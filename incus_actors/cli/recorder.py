"""What was done by hand, as a script that does it again.

Owns the list of calls; stands between the prompt and the cluster. Only what ended well and changed something, or gave a value that is used
later, is worth a line.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from keyword import iskeyword
from pathlib import PurePath
from textwrap import indent
from typing import Any

from incus_actors.client import blocking
from incus_actors.client.names import Api
from incus_actors.client.transactions import Transaction

#: What one looks at and needs no more
_LOOKS = frozenset(
    {"instances", "watch", "names", "refresh", "pull", "list", "get", "talk", "ended", "cancel", "bookmark", "hook"}
)
_TAKEN = frozenset({"c", "t", "os", "instance", "result", "print", "connect"})


class _Recorded:
    """Passes everything on, and notes calls."""

    def __init__(self, recorder: Recorder, found: Any, name: str) -> None:
        self._recorder, self._found, self._name = recorder, found, name

    def __getattr__(self, attribute: str) -> Any:
        found = getattr(self._found, attribute)
        if isinstance(found, Api):
            return _Recorded(self._recorder, found, f"{self._name}.{attribute}")
        return self._recorder.noting(found, f"{self._name}.{attribute}") if callable(found) else found

    def __call__(self, *values: Any, **named: Any) -> Any:
        return self._recorder.noting(self._found, self._name)(*values, **named)

    def __dir__(self) -> list[str]:
        return dir(self._found)

    def __repr__(self) -> str:
        return repr(self._found)


class Recorder:
    """`cluster` is to be used in place of the real one."""

    def __init__(self, cluster: blocking.Cluster) -> None:
        self.cluster = _Recorded(self, cluster, "c")
        self._lines: list[str] = []
        self._variables: dict[tuple[str, str], str] = {}

    def noting(self, call: Callable[..., Any], name: str) -> Callable[..., Any]:
        """Return `call`, noted when it has ended well."""

        if name == "c.transaction":
            return lambda **named: self._together(call(**named), name, named)

        @wraps(call, updated=())  # for `web.exec?`; a name of the API answers for every attribute
        def noted(*values: Any, **named: Any) -> Any:
            result = call(*map(_plain, values), **{key: _plain(value) for key, value in named.items()})
            called = str(values[0]) if name == "c.call" and values else name
            if called.rpartition(".")[2] in _LOOKS:
                return [self._followed(one) for one in result] if name == "c.instances" else self._followed(result)
            line = f"{name}({_given(values, named)})"
            if name == "c.exec":
                return self._answers(result, line)
            if isinstance(result, blocking.Instance):
                known = self._variable(result)
                self._lines.append(f"{known} = {line}")
                return _Recorded(self, result, known)
            self._lines.append(line)
            return result

        return noted

    def _followed(self, found: Any) -> Any:
        """Return what was looked at; what is done to an instance that was found so is noted too."""
        if not isinstance(found, blocking.Instance):
            return found
        where = {} if found.project == found.cluster.project else {"project": found.project}
        return _Recorded(self, found, f"c.instance({_given([found.name], where)})")

    def _answers(self, answers: Iterator[tuple[Any, Any]], line: str) -> Iterator[tuple[Any, Any]]:
        """Commands run only when somebody asks for their answers."""
        self._lines.append(f"for instance, result in {line}:\n    print(instance.name, result)")
        for instance, result in answers:
            yield self._followed(instance), result

    def _variable(self, found: blocking.Instance) -> str:
        """Return a name that means nothing else in the script."""
        key = found.project, found.name
        if key not in self._variables:
            name = found.name.replace("-", "_")
            while iskeyword(name) or name in _TAKEN or name in self._variables.values():
                name += "_"
            self._variables[key] = name if name.isidentifier() else f"_{name}"
        return self._variables[key]

    @contextmanager
    def _together(
        self, transaction: AbstractContextManager[Transaction], name: str, named: Mapping[str, Any]
    ) -> Iterator[Transaction]:
        """Note a transaction when it has gone through."""
        with transaction as changes:
            yield changes
        lines = [f"with {name}({_given((), named)}) as t:"]
        for one in changes.body["expect"]:
            fields = (
                f"expect({one['path']!r}, {one['fields']!r})" if "fields" in one else f"expect_none({one['path']!r})"
            )
            lines.append(f"    t.{fields}")
        lines += [f"    t.set({one['path']!r}, {one['key']!r}, {one['value']!r})" for one in changes.body["set"]]
        self._lines.append("\n".join(lines))

    def script(self, address: str = "", project: str = "default") -> str:
        """Return everything as a script; a key is not in it."""
        body = "".join(indent(f"{line}\n", "    ") for line in self._lines) or "    pass\n"
        given = [repr(address)] if address else []
        imports = ["from pathlib import Path\n"] if "Path(" in body else []
        if address.startswith("tcp:"):
            given.append('key=os.environ["INCUS_ACTORS_KEY"]')
            imports.insert(0, "import os\n")
        given += [f"project={project!r}"] if project != "default" else []
        return (
            "".join(imports)
            + f"from incus_actors.client.blocking import connect\n\nwith connect({', '.join(given)}) as c:\n{body}"
        )


def _plain(value: Any) -> Any:
    return value._found if isinstance(value, _Recorded) else value  # noqa: SLF001  # our own


def _given(values: Sequence[Any], named: Mapping[str, Any]) -> str:
    """Functions, which only look on, can't be written down."""
    words = (f"{key}={_text(value)}" for key, value in named.items() if not callable(_plain(value)))
    return ", ".join([*map(_text, values), *words])


def _text(value: Any) -> str:
    if isinstance(value, PurePath):
        return f"Path({str(value)!r})"
    return value._name if isinstance(value, _Recorded) else repr(value)  # noqa: SLF001
