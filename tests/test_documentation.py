"""Whoever clones the repository finds all that it speaks of: documents, their sections, and files."""

from __future__ import annotations

import re
import subprocess
from functools import cache
from pathlib import Path

import pytest

from incus_actors.consensus.core.node import Node
from incus_actors.testing.interaction.runner import run_file

ROOT = Path(__file__).parents[1]
#: Documents that existed outside of the repository once, and were cited by these names.
_OUTSIDE = re.compile(
    r"\.\./shared/|/work/(?:shared|main|wt|tmp)\b|\b(?:CONSENSUS|DESIGN|ECOSYSTEM|ANCHORS)(?:\.md|\b)|\b(?:CONTRACT|WANTS|STYLE|UX|HA)(?:\.md| \d)"
    r"|\b[Tt]he findings'|\(issue \d|\bpart [A-Z]\d|\(B\.\d|\bthe contract\b"
)
_SECTION = r"(?:\d+(?:\.\d+)?|[DF]\d+)"
_CITATION = re.compile(rf"docs/([\w-]+)\.md((?:,? (?:and )?{_SECTION}(?![\w.]*\w)(?:[–-]\d+(?:\.\d+)?)?)*)")
#: What a document defines: a numbered heading, a rule in bold, a row of a table.
_DEFINED = re.compile(rf"^(?:#+ |(?:\* )?\*\*|\| )({_SECTION})\b", re.MULTILINE)
#: A file in a text: at least one slash, and an ending; or a folder in a folder.
_PATH = re.compile(
    r"(?<![\w/$.<>*~:{}-])((?:[\w.-]+/)+[\w-]+\.(?:py|md|txt|jsonl?|toml|cfg|ini)|[\w-]+/(?:[\w-]+/)+)(?![\w/<*{…$%-])"
)
#: Where a relative name may begin: `core/log.py` is said within consensus.
_ROOTS = ("", "incus_actors", "docs", "tests")


@cache
def texts() -> dict[str, str]:
    """Return every text file of the repository by its path."""
    names = subprocess.run(["git", "ls-files"], cwd=ROOT, check=True, capture_output=True, text=True).stdout.split("\n")
    found = {}
    for name in filter(None, names):
        path = ROOT / name
        if path.suffix in (".py", ".md", ".txt", ".toml", ".cfg", ".ini", ".sh", "") and path.is_file():
            found[name] = path.read_text(errors="replace")
    return found


def test_nothing_outside_of_the_repository_is_cited() -> None:
    found = [
        f"{name}: {match.group()}"
        for name, text in texts().items()
        if name != "tests/test_documentation.py"
        for match in _OUTSIDE.finditer(text)
    ]
    assert not found, "\n".join(found)


def test_every_cited_document_and_section_exists() -> None:
    defined: dict[str, set[str]] = {}
    found = []
    for name, text in texts().items():
        for document, sections in _CITATION.findall(text):
            path = ROOT / "docs" / f"{document}.md"
            if not path.is_file():
                found.append(f"{name}: docs/{document}.md")
                continue
            known = defined.setdefault(document, set(_DEFINED.findall(path.read_text())))
            found += [f"{name}: docs/{document}.md {s}" for s in re.findall(_SECTION, sections) if s not in known]
    assert not found, "\n".join(found)


def test_every_file_that_a_text_names_exists() -> None:
    """Documents name files of every kind; code names modules, mostly where the one that calls it is."""
    package = ROOT / "incus_actors"
    rooms = [path for path in package.iterdir() if path.is_dir()]
    found = []
    for name, text in texts().items():
        here = (ROOT / name).parent
        begins = [here, *here.parents[:2], *(ROOT / root for root in _ROOTS), *rooms]
        named = _PATH.findall(re.sub(r"https?://\S+", "", text)) if name.endswith((".md", ".py")) else ()
        found += [
            f"{name}: {path}"
            for path in named
            if (name.endswith(".md") or path.endswith(".py")) and not any((begin / path).exists() for begin in begins)
        ]
    assert not found, "\n".join(found)


def test_every_module_that_code_names_exists() -> None:
    """Without its folder, too: who calls a module is said in its first lines, and modules get other names."""
    known = {Path(name).name for name in texts()}
    named = re.compile(r"(?<![\w/$.<>*~:{}-])([a-z]\w*\.py)\b")
    package = {name: text for name, text in texts().items() if name.startswith("incus_actors/")}
    assert [f"{name}: {one}" for name, text in package.items() for one in named.findall(text) if one not in known] == []


def test_every_name_in_the_tour_exists() -> None:
    """A class or function that docs/architecture.md sends the reader to is still called so."""
    code = "\n".join(
        text for name, text in texts().items() if name.startswith("incus_actors/") and name.endswith(".py")
    )
    names = re.findall(r"`([A-Z][a-z]+[A-Za-z]*|[a-z]+_[a-z_]+)`", texts()["docs/architecture.md"])
    assert len(names) > 5
    assert [name for name in names if not re.search(rf"(?:class|def) {name}\b", code)] == []


CORE = "incus_actors/consensus/core/README.md"
_ARROW = re.compile(r"^    (\S+) --> (\S+): (.+)$", re.MULTILINE)
_ABOUT_ROLES = ("disk", "election", "fast", "membership", "transfer", "voting")  #: kinds of interaction scripts


def test_every_change_of_role_in_the_core_is_drawn_and_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: set[tuple[str, str, str]] = set()
    before: dict[Node, str] = {}
    tell = Node.role_changed

    def role_changed(node: Node, cause: str) -> None:
        seen.add((before.get(node, "[*]"), node.role.value, cause))
        before[node] = node.role.value
        tell(node, cause)

    monkeypatch.setattr(Node, "role_changed", role_changed)
    scripts = ROOT / "tests" / "testing" / "interaction"
    for path in sorted(path for kind in _ABOUT_ROLES for path in (scripts / kind).glob("*.txt")):
        run_file(path)
        before.clear()
    arrows = _ARROW.findall(texts()[CORE])
    drawn = {(source, target, cause) for source, target, causes in arrows for cause in causes.split(", ")}
    assert not seen - drawn, f"draw in {CORE}: {sorted(seen - drawn)}"
    assert not drawn - seen, f"no script shows, so remove from {CORE} or write one: {sorted(drawn - seen)}"


def test_every_cause_and_every_file_of_the_core_is_explained() -> None:
    page = texts()[CORE]
    cells = re.findall(r"^\| ((?:`\w+`(?:, )?)+) \|", page, re.MULTILINE)
    explained = {cause for cell in cells for cause in re.findall(r"\w+", cell)}
    assert explained == {cause for _, _, causes in _ARROW.findall(page) for cause in causes.split(", ")}
    files = {path.name for path in (ROOT / CORE).parent.rglob("*.py")} - {"__init__.py"}
    named = set(re.findall(r"`(\w+\.py)`", page))
    assert named == files, f"name in {CORE}: {sorted(files - named)}; gone: {sorted(named - files)}"
