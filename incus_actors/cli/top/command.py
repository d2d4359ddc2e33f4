"""`incus-actors top`: the command.

Owns its flags and what is said when textual isn't there.
"""

from __future__ import annotations

import asyncio
import importlib.util
import math
import os
import sys

import click

_MISSING = "This needs textual: pip install 'incus-actors[top]'"


@click.command()
@click.option("--address", default="", help="tcp://HOST:PORT of a member; by default the one on this machine.")
@click.option("--key", default="", envvar="INCUS_ACTORS_KEY", help="What `incus-actors trust add-key` has printed.")
@click.option("--serve", is_flag=True, help="Show it in a browser instead.")
@click.option("--listen", default="127.0.0.1:8600", show_default=True, metavar="HOST:PORT", help="Where, with --serve.")
def top(address: str, key: str, serve: bool, listen: str) -> None:
    """Watch the whole cluster: servers, instances, what is under way, what has just changed.

    With --serve it prints the address of a page. Whoever has that can do what you can: it has a secret part, and by default only this
    machine can open it.
    """
    if importlib.util.find_spec("textual") is None or (serve and importlib.util.find_spec("textual_serve") is None):
        raise click.ClickException(_MISSING)
    if serve:
        _serve(address, key, listen)
        return
    asyncio.run(_show(address, key))


async def _show(address: str, key: str) -> None:
    from incus_actors.cli.top.app import Top
    from incus_actors.cli.top.source import ClusterSource
    from incus_actors.client import DisconnectedError, connect

    try:
        async with connect(address, key=key) as cluster:
            cluster.link.patience_s = math.inf  # it is left open for days, and shows a server again that was away
            await Top(ClusterSource(cluster), _reach(address)).run_async()
    except (DisconnectedError, ValueError) as problem:
        raise click.ClickException(str(problem)) from None


def _reach(address: str) -> dict[str, str] | None:
    """Return with what environment the stock client talks to the member that we watch; None for one that is known by a key."""
    if address.startswith("tcp://"):
        return None
    directory = {"INCUS_DIR": os.path.dirname(address.removeprefix("ipc://"))} if address else {}  # noqa: PTH120
    return {"INCUS_REMOTE": "local", **directory}


def _serve(address: str, key: str, listen: str) -> None:
    import shlex

    from incus_actors.cli.top.serving import GuardedServer

    host, _, port = listen.rpartition(":")
    if not port.isdecimal():
        raise click.ClickException(f"Not HOST:PORT: {listen}")
    if key:
        os.environ["INCUS_ACTORS_KEY"] = key  # not among the arguments, which everybody can read
    words = [sys.executable, "-m", "incus_actors.cli.main", "top", *(["--address", address] if address else [])]
    GuardedServer(shlex.join(words), host.strip("[]") or "127.0.0.1", int(port)).serve()
