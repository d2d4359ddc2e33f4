"""`incus-actors plans`: what is unfinished in the cluster, whose turn it is, and what keeps it.

Asks /internal/plans over the unix socket of $INCUS_DIR; owns the presentation only.
"""

from __future__ import annotations

import json
from typing import Any

import click
from rich import box
from rich.table import Table

from incus_actors.cli.inspect import fetch, print_whole


@click.command()
@click.option("--json", "as_json", is_flag=True, help="The rows as JSON.")
def plans(as_json: bool) -> None:
    """List the work in several steps that is under way or was interrupted; docs/plans.md tells more."""
    rows: list[dict[str, Any]] = fetch("/internal/plans")
    if as_json:
        click.echo(json.dumps(rows, indent=1))
        return
    if not rows:
        click.echo("Nothing is unfinished")
        return
    table = Table(box=box.ASCII)
    for heading in ("ID", "WHAT", "ABOUT", "MEMBER", "STEP", "SINCE", "TRIES", "TROUBLE"):
        table.add_column(heading)
    for row in rows:
        step = row["step"] or "begins"
        table.add_row(
            str(row["id"] or ""),
            row["kind"],
            row["about"],
            row["member"] or "(leader)",
            f"undoing {step}" if row["undoing"] else step,
            row["created_at"][:19].replace("T", " "),
            str(row["tries"] or ""),
            row["error"],
        )
    print_whole(table)
