"""`incus-actors image`: what the stock client doesn't know of images.

Owns the table of copies; the rows come from `GET /internal/images/replicas`.
"""

from __future__ import annotations

import json
from typing import Any

import click
from rich import box
from rich.table import Table

from incus_actors.cli.inspect import fetch, print_whole


@click.group()
def image() -> None:
    """Look at the copies of images."""


@image.command()
@click.option("--json", "as_json", is_flag=True, help="The rows as JSON.")
def replicas(as_json: bool) -> None:
    """List which members have which image, and what is on its way."""
    rows: list[dict[str, Any]] = fetch("/internal/images/replicas")
    if as_json:
        click.echo(json.dumps(rows, indent=1))
        return
    table = Table(box=box.ASCII)
    for heading in ("FINGERPRINT", "ALIAS", "SIZE", "COPIES", "MEMBERS", "ON ITS WAY"):
        table.add_column(heading)
    for row in rows:
        wanted = "all" if row["wanted"] < 0 else row["wanted"]
        under_way = (
            f"{member} {done * 100 // max(row['size_bytes'], 1)}%" for member, done in sorted(row["under_way"].items())
        )
        table.add_row(
            row["fingerprint"][:12],
            ", ".join(row["names"]) or row["description"],
            f"{row['size_bytes'] / (1 << 20):.2f}MiB",
            f"{len(row['members'])} of {wanted}",
            ", ".join(row["members"]),
            ", ".join(under_way),
        )
    print_whole(table)
