"""`roost database`: check, back up, restore and accept the coordinator's database."""

import gzip
import json
import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer
from google.protobuf.json_format import MessageToDict

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import AsJson, examples
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import print_json, print_stderr, require_extras, run
from roost.cli.subcommands.cluster_entries import show_warnings
from roost.client.admin import AdminClient
from roost.client.errors import ClusterUnreachable
from roost.cluster.errors import InvalidField
from roost.cluster.names import printable
from roost.cluster.sizes import format_size
from roost.infra.config.upload_folder import beside
from roost.v1.admin_pb2 import SubscriberStatus, UploadedFile
lazy from roost.cli.enrolment.commands import stored_database  # only these commands need them
lazy from roost.cli.local.state_database import SQLITE_FILE
lazy from roost.coordinator.offline import OfflineAdmin

File = Annotated[Path, typer.Argument(metavar="FILE", help="The backup's file.", show_default=False)]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]
Offline = Annotated[
    bool, typer.Option("--offline", help="Open the database itself, by default that of `roost init`. Needs no coordinator.")
]
Location = Annotated[
    str, typer.Option("--database", metavar="URL", help="A SQLite file or PostgreSQL URL; implies --offline.", show_default=False)
]
StateDir = Annotated[
    Path | None, typer.Option("--state-dir", metavar="DIR", help="The coordinator's state folder; implies --offline.", show_default=False)
]


def register(app: typer.Typer) -> None:
    group = typer.Typer(no_args_is_help=True, help="Check, back up and restore the coordinator's database.")
    group.command(epilog=examples("roost database status"))(status)
    group.command(epilog=examples("roost database backup roost.backup", "roost database backup roost.backup --offline"))(backup)
    group.command(epilog=examples("roost database restore roost.backup --yes"))(restore)
    group.command(epilog=examples("roost database accept --yes"))(accept)
    app.add_typer(group, name="database")


@calls_cluster
def status(*, connection: Connection, as_json: AsJson = False) -> None:
    """Show the database's revision or problem, and the revision that each worker and gateway has."""

    async def main() -> None:
        async with connection.client() as client:
            found = await client.admin.status()
        if as_json:
            print_json(MessageToDict(found, preserving_proto_field_name=True, always_print_fields_with_no_presence=True))
            return
        state = found.problem or f"revision {found.revision}, identity {found.identity or 'unknown'}"
        print(printable(f"{found.database}: {state}" if found.database else "No database; see --database."))
        rows = table("ROLE", "NAME", "REVISION", "STATE", "PRESETS")
        for each in found.subscribers:
            rows.add_row(each.subscriber.role, each.subscriber.name, str(each.revision), _state(each), ", ".join(each.subscriber.presets))
        console_for_stdout().print(rows)
        show_warnings([*found.warnings, *(f"{each.subscriber.name}: {each.problem}" for each in found.subscribers if each.problem)])

    run(main, as_json=as_json)


def _state(subscriber: SubscriberStatus) -> str:
    if subscriber.is_refusing:
        state = "follows another database"
    elif subscriber.is_behind:
        state = "behind"
    else:
        state = "current"
    return state if subscriber.is_connected else f"{state}, disconnected"


@calls_cluster
def backup(
    file: File,
    *,
    connection: Connection,
    uploads: Annotated[bool, typer.Option("--uploads/--no-uploads", help="Copy the uploaded models, to FILE.uploads.")] = True,
    offline: Offline = False,
    database: Location = "",
    state_dir: StateDir = None,
) -> None:
    """Write a backup of the database and the uploaded models. The cluster may keep running."""

    async def main() -> None:
        async with _admin(connection, database, state_dir, is_offline=offline) as admin:
            await admin.back_up(file)
            print(printable(f"Wrote {file}."))
            if uploads:
                missing = await admin.back_up_uploads(file, _show_upload)
                if beside(file).exists():
                    print(printable(f"Wrote {beside(file)}, with the uploaded models. A restore needs it beside {file.name}."))
                show_warnings(f"The coordinator lacks the uploaded files of {name}." for name in missing)

    run(main)


@calls_cluster
def restore(
    file: File, *, connection: Connection, yes: Yes = False, offline: Offline = False, database: Location = "", state_dir: StateDir = None
) -> None:
    """Replace the database's content with a backup, also one from another kind of database. Keys revoked since stay revoked.

    Either all of it is restored or nothing. Uploads in FILE.uploads are restored too. A corrupt SQLite file is moved aside.
    """
    is_confirmed = _confirmed("Replace all models, keys, tenants and usage of the cluster's database?", yes=yes)

    async def main() -> None:
        if not is_confirmed:
            raise InvalidField("yes", "is needed, because a restore replaces the database's whole content")
        warnings: list[str] = []
        async with _admin(connection, database, state_dir, is_offline=offline) as admin:
            count = await admin.restore(file, warnings.append, _show_upload)
        print(f"Restored {count} entries.")
        if offline and not _has_identity(file):
            warnings.append("The backup is from release 0.2.0. If its workers were upgraded, run `roost database accept` after the start.")
        show_warnings(warnings)

    run(main)


@calls_cluster
def accept(*, connection: Connection, yes: Yes = False) -> None:
    """Make the cluster use the coordinator's present database, in place of another or a newer one that it used before.

    Workers and gateways then drop their copies, so keys that this database lacks stop working. Keys that a gateway saw revoked stay so.
    """
    is_confirmed = _confirmed("Replace the cluster's models, keys and tenants with those of the coordinator's present database?", yes=yes)

    async def main() -> None:
        if not is_confirmed:
            raise InvalidField("yes", "is needed, because the keys and models of the previous database stop working")
        async with connection.client() as client:
            accepted = await client.admin.accept_database()
        print(f"The cluster now uses this database, which has {accepted.entries} entries.")
        show_warnings(accepted.warnings)

    run(main)


def _has_identity(backup: Path) -> bool:
    """Return whether a backup names its database, which is how workers and gateways know that they may follow it."""
    with suppress(OSError, ValueError, EOFError), gzip.open(backup) as lines:
        return bool(json.loads(lines.readline()).get("identity"))
    return True


def _confirmed(question: str, *, yes: bool) -> bool:
    return yes or (sys.stdin.isatty() and typer.confirm(question))


def _show_upload(files: Sequence[UploadedFile]) -> None:
    print_stderr(f"roost: copying {files[0].name} ({format_size(sum(file.size_bytes for file in files))})")


@asynccontextmanager
async def _admin(
    connection: Connection, database: str, state_dir: Path | None, *, is_offline: bool
) -> AsyncIterator[AdminClient | OfflineAdmin]:
    if is_offline or database or state_dir:
        yield _offline_admin(database, state_dir)
        return
    try:
        async with connection.client() as client:
            yield client.admin
    except ClusterUnreachable:
        print_stderr(
            "roost: if the coordinator is stopped, add --offline on its machine, and for `roost serve` or `roost up` also --state-dir"
        )
        raise


def _offline_admin(database: str, state_dir: Path | None) -> OfflineAdmin:
    """Open the database that the flags, the coordinator's variables or the state folder name, in this order."""
    require_extras("roost.coordinator")
    default = ""
    if state_dir is not None:
        state_dir = Path(os.path.expanduser(state_dir)).absolute()  # noqa: PTH111 - Path.expanduser may raise
        default = str(state_dir / SQLITE_FILE)
    if state_dir is None and (variable := os.environ.get("ROOST_COORDINATOR_STATE_DIR")):
        state_dir = Path(variable)
    remembered, folder = stored_database(state_dir) or (default, state_dir)
    if not (location := database or os.environ.get("ROOST_COORDINATOR_DATABASE") or remembered):
        raise InvalidField("database", f"none is known in {state_dir or 'the folder of `roost init`'}; give --database or --state-dir")
    admin = OfflineAdmin(location, folder)
    if state_dir is None and admin.path is not None and location != remembered:  # as in a coordinator, the file's folder is the default
        admin = OfflineAdmin(location, None)
    print_stderr(f"roost: using {admin.path or 'PostgreSQL'}")
    return admin
