"""Daemons that are forked: their output, arguments, environment and end are those of a command."""

from __future__ import annotations

from pathlib import Path

from incus_actors import __version__
from incus_actors.testing.lab.loaded import Loader

DAEMON = ("-m", "incus_actors.cli.daemon")


def test_one_ends_as_its_command_would(tmp_path: Path) -> None:
    loader, said = Loader(), tmp_path / "said"
    with said.open("wb") as output:
        ends = [
            loader.start([*DAEMON, *arguments], {"INCUS_DIR": directory}, network="", output=output).wait(60)
            for arguments, directory in ((["--version"], "/x"), (["--nope"], "/x"), ([], "/proc/nowhere"))
        ]
    assert ends == [0, 2, 1]
    assert said.read_text().startswith(f"{__version__}\n")
    assert "No such option '--nope'" in said.read_text()
    assert "/proc/nowhere" in said.read_text()
