"""`incus-actors bench`: front end to the benchmarks."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from incus_actors.testing.lab.benchmarks.everyday import Row

_EVERYDAY_PARTS = ("basics", "dir", "btrfs", "many")


@click.group()
def bench() -> None:
    """Measure this product, and real Incus beside it where it is installed."""


@bench.command()
@click.option("--rounds", default=20, show_default=True, help="Rounds of each way to break the leader.")
@click.option("--real-rounds", default=None, type=int, help="Rounds with real Incus [default: as --rounds; 0: none].")
@click.option("--members", default=3, show_default=True, help="Members of the cluster.")
@click.option(
    "--how",
    "hows",
    type=click.Choice(["kill", "cut", "stop"]),
    multiple=True,
    default=("kill", "cut", "stop"),
    show_default=True,
    help="SIGKILL, network cut, planned stop; may be given more than once.",
)
@click.option("--seed", default=1, show_default=True, help="Seed of the moments at which the leader is broken.")
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
@click.option("--plot", type=click.Path(path_type=Path), default=None, help="Draw a PNG (needs matplotlib).")
def failover(
    rounds: int,
    real_rounds: int | None,
    members: int,
    hows: tuple[str, ...],
    seed: int,
    json_file: Path | None,
    plot: Path | None,
) -> None:
    """Break the leader again and again; how long until a write is accepted?"""
    _need_root()
    from incus_actors.testing.lab.benchmarks.failover_benchmark import run

    default = Path("results") / f"failover-{time.strftime('%Y%m%d-%H%M%S')}.json"
    sys.exit(
        run(
            rounds=rounds,
            real_rounds=rounds if real_rounds is None else real_rounds,
            hows=hows,
            members=members,
            seed=seed,
            json_file=json_file or default,
            plot=plot,
        )
    )


@bench.command()
@click.option("--writes", default=300, show_default=True, help="Requests for each request row.")
@click.option("--launches", default=5, show_default=True, help="Containers for each instance row.")
@click.option("--idle", "idle_s", default=20.0, show_default=True, help="Seconds of idleness to measure.")
@click.option("--busy", "busy_s", default=0.0, show_default=True, help="Seconds beside busy loops to count elections.")
@click.option("--rounds", default=5, show_default=True, help="How often each command on a container is timed.")
@click.option(
    "--part",
    "parts",
    type=click.Choice(_EVERYDAY_PARTS),
    multiple=True,
    default=_EVERYDAY_PARTS,
    show_default=True,
    help="Requests and launches; files, snapshots, copies, moves and backups on a driver; 300 instances. May be given more than once.",
)
@click.option("--real/--no-real", default=True, help="Measure real Incus too, where it is installed.")
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
def everyday(
    writes: int,
    launches: int,
    idle_s: float,
    busy_s: float,
    rounds: int,
    parts: tuple[str, ...],
    real: bool,
    json_file: Path | None,
) -> None:
    """Writes, lists, launches, exec, files, snapshots, copies, moves, backups, memory, idle CPU."""
    _need_root()
    from incus_actors.testing.lab.benchmarks.everyday import Everyday, elections_while_busy
    from incus_actors.testing.lab.benchmarks.failover_benchmark import real_incus_missing
    from incus_actors.testing.lab.benchmarks.handling import Handling

    missing = real_incus_missing() if real else "asked not to"
    products = ("incus_actors",) if missing else ("incus_actors", "Incus")
    rows: list[Row] = []
    if "basics" in parts:
        for product in products:
            rows += Everyday(product, writes=writes, launches=launches, idle_s=idle_s, say=_say).run()
    if set(parts) - {"basics"}:
        rows += Handling(products, rounds=rounds, idle_s=idle_s, say=_say).run(parts)
    if busy_s:
        rows.append(elections_while_busy("incus_actors", busy_s, _say))
    _report("everyday", rows, missing, json_file)


@bench.command()
@click.option(
    "--members",
    "sizes",
    type=click.IntRange(min=3),
    multiple=True,
    help="Instead: what a member costs in a cluster of so many, at rest, in use and when half of them die; more than once for a curve.",
)
@click.option("--real/--no-real", default=True, help="Measure real Incus too, where it is installed.")
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
def forming(sizes: tuple[int, ...], real: bool, json_file: Path | None) -> None:
    """Joins one by one, at once and from preseeds; a look at a cluster of which a part is gone."""
    _need_root()
    if sizes:
        from incus_actors.testing.lab.benchmarks.size import Size

        _report("size", [row for size in sizes for row in Size(size, say=_say).run()], "not asked", json_file)
        return
    from incus_actors.testing.lab.benchmarks.failover_benchmark import real_incus_missing
    from incus_actors.testing.lab.benchmarks.forming import Forming

    rows = Forming("incus_actors", say=_say).run()
    missing = real_incus_missing() if real else "asked not to"
    if not missing:
        rows += Forming("Incus", say=_say).run()
    _report("forming", rows, missing, json_file)


@bench.command()
@click.option("--rounds", default=5, show_default=True, help="How often each thing is made.")
@click.option("--real/--no-real", default=True, help="Measure real Incus too, where it is installed.")
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
def storage(rounds: int, real: bool, json_file: Path | None) -> None:
    """Pools and networks over three members, launches from a cached image on btrfs, long lists of volumes."""
    _need_root()
    from incus_actors.testing.lab.benchmarks.failover_benchmark import real_incus_missing
    from incus_actors.testing.lab.benchmarks.storage import StorageBench

    rows = StorageBench("incus_actors", rounds=rounds, say=_say).run()
    missing = real_incus_missing() if real else "asked not to"
    if not missing:
        rows += StorageBench("Incus", rounds=rounds, say=_say).run()
    _report("storage", rows, missing, json_file)


@bench.command()
@click.option("--rounds", default=5, show_default=True, help="How often each thing is done.")
@click.option("--driver", type=click.Choice(["btrfs", "zfs"]), default="btrfs", show_default=True, help="Of the pool.")
@click.option("--real/--no-real", default=True, help="Measure real Incus too, where it is installed.")
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
def moves(rounds: int, driver: str, real: bool, json_file: Path | None) -> None:
    """For how long running containers stand still when they move, or their member is evacuated."""
    _need_root()
    from incus_actors.testing.lab.benchmarks.failover_benchmark import real_incus_missing
    from incus_actors.testing.lab.benchmarks.moves import MovesBench

    rows = MovesBench("incus_actors", rounds=rounds, driver=driver, say=_say).run()
    missing = real_incus_missing() if real else "asked not to"
    if not missing:
        rows += MovesBench("Incus", rounds=min(rounds, 2), driver=driver, say=_say).run()
    _report("moves", rows, missing, json_file)


@bench.command()
@click.option(
    "--rounds", default=5, show_default=True, help="How often a machine is started, and moved there and back."
)
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
def machines(rounds: int, json_file: Path | None) -> None:
    """Virtual machines, with KVM where that works: starts, commands, memory, live migration."""
    _need_root()
    from incus_actors.testing.lab.benchmarks.machines import MachinesBench

    _report("machines", MachinesBench(rounds=rounds, say=_say).run(), "it can't emulate", json_file)


@bench.command()
@click.option("--rounds", default=3, show_default=True, help="How often each thing is done.")
@click.option("--real/--no-real", default=True, help="Measure real Incus too, where it is installed.")
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
def images(rounds: int, real: bool, json_file: Path | None) -> None:
    """First launches of a real Debian from an image server, a lost copy, a list of a thousand images."""
    _need_root()
    from incus_actors.testing.lab.benchmarks.failover_benchmark import real_incus_missing
    from incus_actors.testing.lab.benchmarks.images import ImagesBench

    rows = ImagesBench("incus_actors", rounds=rounds, say=_say).run()
    missing = real_incus_missing() if real else "asked not to"
    if not missing:
        rows += ImagesBench("Incus", rounds=rounds, say=_say).run()
    _report("images", rows, missing, json_file)


@bench.command()
@click.option(
    "--count", default=5000, show_default=True, help="Instances in the database of three members; none has a disk."
)
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
def instances(count: int, json_file: Path | None) -> None:
    """Lists of thousands of instances, a change of a profile that all of them use, the start of a daemon."""
    _need_root()
    from incus_actors.testing.lab.benchmarks.many import Many

    _report("instances", Many(count, say=_say).run(), "not asked", json_file)


@bench.command()
@click.option("--runs", default=30, show_default=True, help="How often a server dies.")
@click.option(
    "--cuts", default=0, show_default=True, help="How often one is cut off for 2 s, and for 2.8, before that."
)
@click.option("--instances", default=6, show_default=True, help="Small containers, over three servers.")
@click.option("--writing", type=click.IntRange(min=1), help="How many of them write all the time.  [default: all]")
@click.option("--together", is_flag=True, help="All of them are on the server that dies.")
@click.option("--driver", type=click.Choice(["btrfs", "zfs"]), default="btrfs", show_default=True, help="Of the pool.")
@click.option("--json", "json_file", type=click.Path(path_type=Path), default=None, help="Result file.")
def ha(
    runs: int, cuts: int, instances: int, writing: int | None, together: bool, driver: str, json_file: Path | None
) -> None:
    """Kill a server with everything on it: how long until its instances run elsewhere, and what is lost?"""
    _need_root()
    from incus_actors.testing.lab.benchmarks.takeover import TakeoverBench

    rows = TakeoverBench(
        runs=runs,
        cuts=cuts,
        instances=instances,
        writing=writing or instances,
        together=together,
        driver=driver,
        say=_say,
    ).run()
    _report("ha", rows, "it takes nothing over from local disks", json_file)


def _need_root() -> None:
    if os.geteuid() != 0:
        raise click.ClickException("the benchmark makes network namespaces, pools and containers: run it as root")


def _say(text: str) -> None:
    click.echo(text, err=True)


def _report(name: str, rows: list[Row], not_measured: str, json_file: Path | None) -> None:
    from msgspec.structs import asdict

    from incus_actors.testing.lab.benchmarks.report import show_rows, write_json

    show_rows(rows, not_measured=not_measured)
    target = json_file or Path("results") / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}.json"
    write_json(target, {"rows": [asdict(row) for row in rows], "real_incus": not_measured or "measured"})
    _say(f"results: {target}")
