"""Rules for every test: real ones skip loudly where they can't run, and never in CI."""

from __future__ import annotations

import gc
import os
import shutil
import tempfile
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest
import zfs_kit

from incus_actors.consensus.storage import opening
from incus_actors.security import passwords
from incus_actors.testing.images.debian_image import DebianFiles, DebianImage
from incus_actors.testing.lab import processes
from incus_actors.testing.lab.loaded import Loader

MEMORY_BYTES = 4 << 30
processes.loader = Loader()  # of a thousand daemons only few are there to show how one starts
# The stock client, started thousands of times, spends a quarter of a start collecting
os.environ.setdefault("GOGC", "400")
# For members in this process; daemons keep the real figures. These two took a tenth of the time of tests without daemons.
opening.BALLAST_BYTES = 256 << 10
passwords._LOG2_N = 10
#: Real tests run in the order of their files, but these first: whoever began one of them last would keep all others waiting
_LONG = (
    "tests/acceptance/instances/test_live_migration.py",
    "tests/drivers/storage/zfs/test_driver.py",
    "tests/acceptance/instances/test_machines.py",
    "tests/drivers/qemu/test_driver.py",
    "tests/acceptance/cluster/test_chaos.py",
)
_FEW = ("real", "alone")  #: marks that most tests don't have
_FAILED = pytest.StashKey[bool]()


@pytest.fixture(scope="session")
def debian() -> DebianFiles:
    """A real Debian, as everybody's images are: built from Debian's packages once, however many test processes ask."""
    return DebianImage().files()


def pytest_configure(config: pytest.Config) -> None:
    """Tests that touch nothing but their own directory have it in memory, if there is enough: half of them only wait for the disk. Its
    name is short: there is little room for the names of sockets."""
    memory = Path("/dev/shm")
    if config.option.basetemp or "not real" not in config.option.markexpr or hasattr(config, "workerinput"):
        return
    if memory.is_dir() and shutil.disk_usage(memory).free > MEMORY_BYTES:
        config.option.basetemp = tempfile.mkdtemp(prefix="ia-", dir=memory)
        config.add_cleanup(lambda: shutil.rmtree(config.option.basetemp, ignore_errors=True))


@cache
def _says(path: Path, mark: str) -> bool:
    """Whether a file, or a conftest.py above it, has this mark in it."""
    above = (folder / "conftest.py" for folder in path.parents if folder.is_relative_to(Path(__file__).parent))
    return any(f"pytest.mark.{mark}" in file.read_text() for file in (path, *above) if file.is_file())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """CI runs all tests in three parts: to import a thousand modules for the few that are meant takes as long as twenty tests."""
    first = config.option.markexpr.partition(" ")[0]
    few = first in _FEW and collection_path.name.startswith("test_")
    return True if few and not _says(collection_path, first) else None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """A thousand modules and their tests stay to the end: looking for garbage among them took an eighth of all tests' time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(5_000)
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Tests marked `real` need root. Whoever has such a mark says so where `pytest_ignore_collect` looks, or would never run."""
    for item in items:
        for mark in _FEW:
            if item.get_closest_marker(mark) and not _says(item.path, mark):
                raise pytest.UsageError(f"{item.path} has tests marked {mark}, and doesn't say pytest.mark.{mark}")
    if config.option.markexpr.startswith("real"):
        items.sort(key=lambda item: not str(item.path).endswith(_LONG))
    if os.geteuid() == 0:
        return
    skip = pytest.mark.skip(reason="starts containers or network namespaces: run as root")
    for item in items:
        if "real" in item.keywords:
            item.add_marker(skip)


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """tox runs the chosen tests in two parts, by marker: that all of them belong to the other one is no failure."""
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.option.markexpr:
        session.exitstatus = pytest.ExitCode.OK


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_teardown(item: pytest.Item):  # type: ignore[no-untyped-def]
    """A test that failed leaves nothing to who comes next: what tests share, such as a cluster, is made anew. Else its second run
    would find what the first has left there, and fail for that."""
    if item.stash.get(_FAILED, False):
        item.session._setupstate.teardown_exact(None)  # before pytest-rerunfailures keeps all of it for the second run
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]):  # type: ignore[no-untyped-def]
    """In CI a skipped test of the core is a failure (INCUS_ACTORS_CI is set by .ci/run)."""
    report = yield
    item.stash[_FAILED] = report.failed
    if report.failed and zfs_kit.given_up and "zfs" in item.nodeid:
        report.outcome = "skipped"
        report.longrepr = (str(item.path), 0, f"Skipped: {zfs_kit.given_up[0]}, and the test failed with it")
    if report.skipped and os.environ.get("INCUS_ACTORS_CI") and "may_skip" not in item.keywords:
        report.outcome = "failed"
        report.longrepr = f"skipped in CI, where nothing of the core may skip: {report.longrepr}"
    return report
