"""Lazy imports and objects do nothing until they are used, and the package uses them only in ways that a proxy can stand for."""

from __future__ import annotations

import ast
import builtins
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from incus_actors import lazy

PACKAGE = Path(lazy.__file__).parent
TAKE_A_CALLABLE = {"lazy.built", "partial", "asyncio.to_thread"}
#: msgspec looks at the annotations of what it decodes, and a proxy is no type. These only bundle parts of the daemon.
NEVER_DECODED = ("UseCases", "Dependencies", "Drivers", "Gateway", "Host", "House", "Parts", "Shared", "Tools", "_Seat", "_Transfer")  # fmt: skip


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "late").mkdir()
    lazily = "from incus_actors import lazy\nwith lazy.imports():\n    from late import "
    for name, text in {"__init__": "", "a": f"{lazily}b\nclass A: ...", "b": f"{lazily}c\nB = 2", "c": ""}.items():
        (tmp_path / "late" / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(lazy, "_waiting", [])
    yield
    for name in ("late", "late.a", "late.b", "late.c"):
        sys.modules.pop(name, None)


def test_a_name_is_imported_when_it_is_first_used(package: None) -> None:
    usual = builtins.__import__
    with lazy.imports():
        from late import b
        from late.a import A
    assert builtins.__import__ is usual
    assert "late" not in sys.modules
    assert isinstance(A(), A)
    assert not isinstance(1, A)
    assert "late.b" not in sys.modules
    assert b.B == 2


def test_preloading_follows_lazy_imports_one_at_a_time(package: None) -> None:
    import_module("late.a")
    assert not list(lazy.preload(("other",)))
    assert ["late.c" in sys.modules for _ in lazy.preload(("late",))] == [False, True]


def test_an_object_is_built_once_and_a_failure_is_tried_again() -> None:
    outcomes: list[object] = [OSError("not now"), ast.Name("x")]

    def make() -> object:
        if isinstance(found := outcomes.pop(0), Exception):
            raise found
        return found

    proxy = lazy.built(make)
    with pytest.raises(OSError, match="not now"):
        _ = proxy.id
    real = outcomes[0]
    proxy.id = "y"
    assert proxy.id == real.id == "y"
    assert isinstance(proxy, ast.Name)


def misuses(tree: ast.Module) -> Iterator[str]:
    blocks = [one for one in tree.body if isinstance(one, ast.With) and ast.unparse(one.items[0]) == "lazy.imports()"]
    lines = [line for block in blocks for line in block.body]
    yield from (ast.unparse(line) for line in lines if not isinstance(line, ast.ImportFrom))
    names = {one.asname or one.name for line in lines if isinstance(line, ast.ImportFrom) for one in line.names}

    def visit(node: ast.AST, parent: ast.AST, *, running: bool) -> Iterator[str]:
        if isinstance(node, ast.Name) and node.id in names and not (running and _is_passed_on(node, parent)):
            yield f"{node.id} in line {node.lineno}"
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
        decoded = isinstance(parent, ast.ClassDef) and not parent.name.endswith(NEVER_DECODED)
        for field, value in ast.iter_fields(node):
            if field in ("annotation", "returns") and not (decoded and isinstance(node, ast.AnnAssign)):
                continue
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST):
                    yield from visit(child, node, running=running or (is_function and field == "body"))

    yield from visit(tree, tree, running=False)


def _is_passed_on(name: ast.Name, parent: ast.AST) -> bool:
    if not isinstance(parent, ast.Call):
        return isinstance(parent, ast.Attribute)
    called = ast.unparse(parent.func)
    given = parent.args[:1] if called in TAKE_A_CALLABLE else parent.args[1:] if called == "isinstance" else []
    return name is parent.func or name in given


@pytest.mark.parametrize(
    "use",
    [
        "X()",
        "class A(X): ...",
        "class A:\n x: X",
        "def f(): return X",
        "def f(a=X.y): ...",
        "def f():\n try: ...\n except X: ...",
    ],
)
def test_a_misuse_is_found(use: str) -> None:
    assert list(misuses(ast.parse(f"with lazy.imports():\n from a import X\n{use}")))


def test_lazy_names_are_only_called_or_asked_for_attributes() -> None:
    sources = {path: text for path in PACKAGE.rglob("*.py") if "lazy.imports()" in (text := path.read_text())}
    assert sources
    assert not [f"{path}: {one}" for path, text in sources.items() for one in misuses(ast.parse(text))]


def test_what_is_built_lazily_has_no_special_methods() -> None:
    texts = [path.read_text() for path in PACKAGE.rglob("*.py")]
    names = {name for text in texts for name in re.findall(r"lazy\.built\(\s*([A-Z]\w+)", text)}
    classes = [found for text in texts for found in re.findall(r"(?m)^class (\w+).*\n((?:(?: .*)?\n)*)", text)]
    assert names <= {name for name, _ in classes}
    assert not [name for name, body in classes if name in names and re.search(r"def __(?!init__|call__)\w+__", body)]


def test_every_message_that_a_peer_may_send_is_known_from_the_start() -> None:
    program = "import sys, incus_actors.daemon.member; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout.split()
    for path in PACKAGE.rglob("*.py"):
        if "\n@remote_message" in path.read_text():
            assert ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts) in loaded
