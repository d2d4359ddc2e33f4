"""`incus-actors shell`: a Python prompt with the cluster at hand as `c`.

Owns the names that are ready there, and `--record`, which prints what was done as a script. Uses IPython where it is installed.
"""

from __future__ import annotations

import asyncio
import code
import importlib.util
import re
import sys
from typing import Any

import click

from incus_actors.cli.recorder import Recorder
from incus_actors.client import DisconnectedError, ScriptError, blocking

_BANNER = """c is the cluster, through {member}: c.instances(), c.launch("debian/12", "web-1"), c.call("profiles.list")
web = c.instance("web-1"); web.exec(["uptime"]).stdout      names() tells all that c.call takes"""

_IN_QUOTES = re.compile(r"""(call\(|instances?\(|exec\(|name=)["']([\w.-]*)$""")


class _Prompt(code.InteractiveConsole):
    """Python's own. What the cluster refuses is told in one line: where in the client it came up helps nobody."""

    def showtraceback(self) -> None:
        """Called for every exception."""
        error = sys.exc_info()[1]
        if isinstance(error, ScriptError):
            self.write(f"{type(error).__name__}: {error}\n")
        else:
            super().showtraceback()


@click.command()
@click.option("--address", default="", help="tcp://HOST:PORT of a member; by default the one on this machine.")
@click.option("--key", default="", envvar="INCUS_ACTORS_KEY", help="What `incus-actors trust add-key` has printed.")
@click.option("--project", default="default", show_default=True, help="The project that is worked in.")
@click.option("--record", is_flag=True, help="Print at the end what was done, as a script.")
def shell(address: str, key: str, project: str, record: bool) -> None:
    """Work with the cluster in Python, by hand."""
    try:
        with blocking.connect(address, key=key, project=project) as cluster:
            recorder = Recorder(cluster) if record else None
            _run(cluster if recorder is None else recorder.cluster, cluster)
            if recorder is not None:
                click.echo(recorder.script(address, project))
    except (DisconnectedError, ValueError) as problem:
        raise click.ClickException(str(problem)) from None


def _run(cluster: Any, real: blocking.Cluster) -> None:
    names = {"c": cluster, "names": real.names, "asyncio": asyncio}
    banner = _BANNER.format(member=real.member)
    if importlib.util.find_spec("IPython") is not None and sys.stdin.isatty():
        from IPython.terminal.ipapp import TerminalIPythonApp

        print(banner)  # IPython has none of its own to set here
        app = TerminalIPythonApp.instance(user_ns=names)
        app.initialize(["--no-banner", "--InteractiveShell.xmode=Minimal"])
        app.shell.set_hook("complete_command", lambda _shell, event: _named(real, event.text_until_cursor), re_key=".*")
        app.start()
        return
    if sys.stdin.isatty():
        _complete(names, real)
    _Prompt(names).interact(banner if sys.stdin.isatty() else "", exitmsg="")


def _named(cluster: blocking.Cluster, typed: str) -> list[str]:
    """Return the calls or instances that the text in quotes at the end of what is `typed` may become."""
    found = _IN_QUOTES.search(typed)
    if found is None:
        return []
    try:
        known = list(cluster.names()) if found[1] == "call(" else [one.name for one in cluster.instances()]
    except ScriptError:  # the call itself will say why
        return []
    return [name for name in known if name.startswith(found[2])]


def _complete(names: dict[str, Any], cluster: blocking.Cluster) -> None:
    """Tab completes names, as in Python's own prompt."""
    import readline
    import rlcompleter

    python = rlcompleter.Completer(names)

    def complete(word: str, number: int) -> str | None:
        found = _named(cluster, readline.get_line_buffer()[: readline.get_endidx()])
        return [*found, None][number] if found else python.complete(word, number)

    readline.set_completer_delims(readline.get_completer_delims().replace("-", ""))
    readline.set_completer(complete)
    readline.parse_and_bind("tab: complete")
