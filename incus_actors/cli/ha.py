"""`incus-actors ha`: which instances live on when a server dies, a rehearsal of that, and what people do afterwards (docs/ha.md 7).

Asks /internal/ha over the unix socket of $INCUS_DIR; owns the presentation, and the question whether a server is off.
"""

from __future__ import annotations

import json
import time
from typing import Any
from urllib.parse import quote, urlencode

import click
from rich import box
from rich.table import Table

from incus_actors.cli.asking import ask_bool
from incus_actors.cli.inspect import fetch, print_whole
from incus_actors.cli.output import printable
from incus_actors.domain.leases.leases import LOST_FILES, LOST_FROM, LOST_SINCE, LOST_UNTIL
from incus_actors.domain.names import one_line

WORK_S = 600.0
_REMEDY = '"incus config set NAME user.actors.ha=auto" asks for it'


@click.group()
def ha() -> None:
    """Instances that outlive their server: what is protected, and what would happen."""


@ha.command()
@click.option("--json", "as_json", is_flag=True, help="The rows as JSON.")
@click.option("--watch", is_flag=True, help="Show them again every second, until Ctrl-C.")
def status(as_json: bool, watch: bool) -> None:
    """List what becomes of each instance when its server dies: who takes it over, and what would be lost now."""
    _show(as_json)
    while watch:
        time.sleep(1)
        click.clear()
        _show(as_json)


def _show(as_json: bool) -> None:
    found: dict[str, Any] = fetch("/internal/ha")
    if as_json:
        click.echo(json.dumps(found, indent=1))
        return
    if not found["instances"]:
        click.echo(f"No instance is to be taken over: {_REMEDY}")
        return
    table = Table(box=box.ASCII)
    for heading in ("INSTANCE", "RUNS ON", "COPIES", "IF THAT SERVER DIED NOW"):
        table.add_column(heading)
    for row in _all_of(found):
        table.add_row(_title(row), row["member"], ", ".join(map(_copy, row["copies"])) or "-", _outcome(row))
    print_whole(table)
    _footnotes(found)


def _all_of(found: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the rows of those that have asked for protection, and of the other running instances."""
    down = {"copies": [], "goes_to": "", "reason": "it is not protected"}
    return [*found["instances"], *({**row, **down} for row in found.get("unprotected", ()))]


def _footnotes(found: dict[str, Any]) -> None:
    if found.get("unprotected"):
        click.echo(f"Protection is off by default: {_REMEDY}")
    if waits_s := [row["within_s"] for row in found["instances"] if row["goes_to"] and found["quorum"]]:
        click.echo(
            f"If a server is only cut off, or only its daemon dies, up to {max(waits_s):.1f} s more are missing: its instances"
            ' run on until their lease ends. That is kept there ("incus-actors ha lost").'
        )


@ha.command()
@click.option(
    "--kill", "killed", metavar="MEMBER", multiple=True, required=True, help="This server dies; may be repeated."
)
def rehearse(killed: tuple[str, ...]) -> None:
    """Say who would go where if servers died together. Nothing is touched; exit code 1 if anything would stay down."""
    found: dict[str, Any] = fetch(f"/internal/ha?kill={quote(','.join(killed))}")
    rows = _all_of(found)
    if not found["quorum"]:
        click.echo(
            "No majority of the database members would be left: nothing is taken over, and what is protected freezes"
        )
        rows = [{**row, "goes_to": "", "reason": row["reason"] or "no majority"} for row in rows]
    for row in rows:
        click.echo(printable(f"{_title(row)}: {_outcome(row)}"))
    if not rows:
        click.echo("Nothing runs there")
    _footnotes(found)
    if not all(row["goes_to"] for row in rows):
        raise SystemExit(1)


@ha.command()
@click.argument("name")
@click.option("--to", metavar="MEMBER", default="", help="Who begins it. [default: who has the newest copy]")
@click.option("--project", default="default", show_default=True, help="The instance's project.")
@click.option("--accept-loss", is_flag=True, help="Also when the copy lacks more than 10 seconds.")
@click.option("--force", is_flag=True, help="Don't ask whether the server is off.")
def recover(name: str, to: str, project: str, accept_loss: bool, force: bool) -> None:
    """Begin an instance of a dead server elsewhere, from a copy that nobody uses by himself."""
    path = f"/internal/ha/recover?{urlencode({'name': name, 'project': project, 'to': to})}"
    found: dict[str, Any] = fetch(path)
    lost = "nobody knows how much of its last minutes is lost"
    if found["lost_s"] is not None:
        lost = f"what it wrote in the {found['lost_s']:.1f} s before that, and since, is lost"
    click.echo(f"{found['member']} has said nothing for {found['silent_s']:.0f} s. On {found['goes_to']} {lost}.")
    question = (
        f"Is {found['member']} off? Nothing has stopped {name} there, and it must not run twice (yes/no) [default=no]: "
    )
    if not force and not ask_bool(question, "no"):
        raise SystemExit(1)
    done = fetch(f"{path}&accept-loss={str(accept_loss).lower()}", "POST", timeout_s=WORK_S)
    click.echo(f"{name} is on {done['goes_to']} now")


@ha.group(invoke_without_command=True)
@click.pass_context
def lost(context: click.Context) -> None:
    """List what dead servers had written beyond the copies that others went on with; it is kept for a week."""
    if context.invoked_subcommand is not None:
        return
    rows: list[dict[str, Any]] = fetch("/internal/ha/lost")
    if not rows:
        click.echo("Nothing is lost")
        return
    table = Table(box=box.ASCII)
    for heading in ("VOLUME", "INSTANCE", "ON", "WRITTEN AFTER", "KEPT UNTIL"):
        table.add_column(heading)
    for row in rows:
        since = _time(row["since"]) or "-"
        until, title = _time(row["until"]) or "it is deleted", _title({**row, "project": row["owner"]})
        table.add_row(title, row["instance"], row["member"], since, until)
    print_whole(table)


_on = click.option("--on", "member", metavar="MEMBER", default="", help="If several have a volume of that name.")
_of = click.option("--project", default="", help="If instances of several projects have left one of that name.")


@lost.command()
@click.argument("volume")
@_on
@_of
def files(volume: str, member: str, project: str) -> None:
    """List the files of VOLUME that nobody else had, the newest first."""
    found = _volume(volume, member, project)
    rows: list[dict[str, Any]] = fetch(f"/internal/ha/lost/{found['id']}/files", timeout_s=WORK_S)
    for row in rows:
        moment = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(row["changed_s"]))
        click.echo(f"{moment}  {row['size']:>12}  {one_line(row['path'])}")
    if not rows:
        click.echo("No file was written: only permissions or times have changed, or something was deleted")
    if len(rows) >= LOST_FILES:
        click.echo(
            f"The list is cut: these are the first {len(rows)} files that were found, and others may be newer."
            f" To see all, attach the volume (storage pool {found['pool']} on {found['member']}) to an instance."
        )


@lost.command()
@click.argument("volume")
@click.argument("name", default="")
@_on
@_of
def restore(volume: str, name: str, member: str, project: str) -> None:
    """Make a stopped instance NAME of VOLUME, beside the one that runs; the volume stays."""
    found = _volume(volume, member, project)
    made = fetch(f"/internal/ha/lost/{found['id']}/restore", "POST", {"name": name}, timeout_s=WORK_S)
    click.echo(f"{made['name']} is on {found['member']}, and is stopped")


@lost.command()
@click.argument("volume")
@click.argument("name", default="")
@_on
@_of
def keep(volume: str, name: str, member: str, project: str) -> None:
    """Keep VOLUME for good, as the custom volume NAME."""
    found = _volume(volume, member, project)
    fetch(_url(found), "PATCH", {"config": {LOST_UNTIL: "", LOST_FROM: "", LOST_SINCE: ""}}, timeout_s=WORK_S)
    if name and name != found["name"]:
        fetch(_url(found), "POST", {"name": name}, timeout_s=WORK_S)
    click.echo(f"Volume {name or found['name']} in storage pool {found['pool']} on {found['member']} stays")


@lost.command()
@click.argument("volumes", nargs=-1, required=True)
@_on
@_of
def delete(volumes: tuple[str, ...], member: str, project: str) -> None:
    """Delete VOLUMES now."""
    for volume in volumes:
        fetch(_url(_volume(volume, member, project)), "DELETE", timeout_s=WORK_S)
        click.echo(f"{volume} is deleted")


def _volume(name: str, member: str, project: str) -> dict[str, Any]:
    """Return a lost volume. Raises ClickException unless there is exactly one."""
    rows: list[dict[str, Any]] = fetch("/internal/ha/lost")
    found = [row for row in rows if row["name"] == name and member in ("", row["member"])]
    found = [row for row in found if project in ("", row["owner"])]
    if not found:
        raise click.ClickException(f'there is no lost volume "{name}"')
    if len(owners := sorted({row["owner"] for row in found})) > 1:
        raise click.ClickException(f"projects {', '.join(owners)} have one: say --project")
    if len(found) > 1:
        raise click.ClickException(f"{', '.join(row['member'] for row in found)} have one: say --on")
    return found[0]


def _url(volume: dict[str, Any]) -> str:
    place = urlencode({"project": volume["project"], "target": volume["member"]})
    return (
        f"/1.0/storage-pools/{quote(volume['pool'], safe='')}/volumes/custom/{quote(volume['name'], safe='')}?{place}"
    )


def _time(text: str) -> str:
    return text[:16].replace("T", " ")


def _title(row: dict[str, Any]) -> str:
    return str(row["name"]) if row["project"] == "default" else f"{row['name']} ({row['project']})"


def _copy(copy: dict[str, Any]) -> str:
    if copy["state"] == "seeding" and copy["age_s"] is None:
        return f"{copy['member']} (first copy)"
    return str(copy["member"]) if copy["age_s"] is None else f"{copy['member']} {copy['age_s']:.1f} s"


def _outcome(row: dict[str, Any]) -> str:
    if row["goes_to"]:
        loss = "" if row["loss_s"] is None else f", {row['loss_s']:.1f} s lost"
        return f"starts on {row['goes_to']} after about {row['within_s']:.1f} s{loss}"
    return f"stays down: {row['reason']}"
