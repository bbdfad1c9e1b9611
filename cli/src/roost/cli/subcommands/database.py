"""`roost database`: check, back up and restore the coordinator's database."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer
from google.protobuf.json_format import MessageToDict

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import OPERATE, AsJson, examples
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import print_json, run
from roost.cluster.errors import InvalidField
from roost.cluster.names import printable

File = Annotated[Path, typer.Argument(metavar="FILE", help="The backup's file.", show_default=False)]


def register(app: typer.Typer) -> None:
    group = typer.Typer(no_args_is_help=True, help="Check, back up and restore the coordinator's database.")
    group.command(epilog=examples("roost database status"))(status)
    group.command(epilog=examples("roost database backup roost.backup"))(backup)
    group.command(epilog=examples("roost database restore roost.backup --yes"))(restore)
    app.add_typer(group, name="database", rich_help_panel=OPERATE)


@calls_cluster
def status(*, connection: Connection, as_json: AsJson = False) -> None:
    """Show the database's revision, and the one that each worker and gateway has."""

    async def main() -> None:
        async with connection.client() as client:
            found = await client.admin.status()
        if as_json:
            print_json(MessageToDict(found, preserving_proto_field_name=True, always_print_fields_with_no_presence=True))
            return
        print(
            printable(
                f"{found.database}: {found.problem or f'revision {found.revision}'}" if found.database else "No database; see --database."
            )
        )
        rows = table("ROLE", "NAME", "REVISION", "STATE", "PRESETS")
        for each in found.subscribers:
            state = ("behind" if each.is_behind else "current") + ", disconnected" * (not each.is_connected)
            rows.add_row(each.subscriber.role, each.subscriber.name, str(each.revision), state, ", ".join(each.subscriber.presets))
        console_for_stdout().print(rows)

    run(main, as_json=as_json)


@calls_cluster
def backup(file: File, *, connection: Connection) -> None:
    """Write a backup of the database while the cluster runs. It has no uploaded model files."""

    async def main() -> None:
        async with connection.client() as client:
            await client.admin.back_up(file)
        print(printable(f"Wrote {file}."))

    run(main)


@calls_cluster
def restore(
    file: File,
    *,
    connection: Connection,
    yes: Annotated[bool, typer.Option("--yes", metavar="", help="Do not ask for confirmation.")] = False,
) -> None:
    """Replace the database's content with a backup, also one from another kind of database. Keys revoked since become valid again."""
    is_confirmed = yes or (sys.stdin.isatty() and typer.confirm("Replace all models, keys and tenants of the cluster's database?"))

    async def main() -> None:
        if not is_confirmed:
            raise InvalidField("yes", "is needed, because a restore replaces the database's whole content")
        async with connection.client() as client:
            count = await client.admin.restore(file)
        print(f"Restored {count} entries.")

    run(main)
