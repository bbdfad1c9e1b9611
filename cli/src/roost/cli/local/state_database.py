"""Remember which database belongs to a state folder of `roost init`, `roost up` or `roost serve`.

A location is the path of a SQLite file or a PostgreSQL URL. A URL may hold a password, so it is saved in a file that only its owner can
read, passed to the coordinator in its environment, and never printed.
"""

import asyncio
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cli.runner import print_stderr
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.names import printable
from roost.infra.environment import strip_quotes
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
lazy from roost.client.client import RoostClient

DATABASE_VARIABLE: Final = "ROOST_COORDINATOR_DATABASE"
SQLITE_FILE: Final = "roost.db"
LOCATION_FILE: Final = "database-location.json"
VERSION: Final = 1
POLL_S: Final = 0.25


def choose_database(folder: Path, flag: str = "") -> str:
    """Return the database that the flag names, else the variable, else the one that `folder` remembers. Raises InvalidField."""
    given = strip_quotes(flag) or strip_quotes(os.environ.get(DATABASE_VARIABLE, ""))
    if not given:
        return remembered_database(folder)
    path = given.removeprefix("sqlite:///")
    return given if "://" in path else os.path.abspath(os.path.expanduser(path))  # noqa: PTH100, PTH111 - Path.expanduser may raise


def remembered_database(folder: Path) -> str:
    """Return the database that `folder` last used, by default its own SQLite file. Raises InvalidField rather than guess."""
    file = folder / LOCATION_FILE
    try:
        saved = json.loads(file.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return _own_file(folder)
    except OSError as error:
        raise InvalidField("database", f"{file} cannot be read: {error.strerror}") from error
    except ValueError, RecursionError:
        saved = None
    match saved:
        case {"version": version, "location": str(location)} if version == VERSION and location:
            return str(folder.absolute() / location) if "://" not in location else location
    raise InvalidField("database", f"{file} is damaged or from a newer release; name the database once in {DATABASE_VARIABLE}")


def remember_database(folder: Path, location: str) -> None:
    """Make `location` the database of later runs from `folder`. Raises InvalidField."""
    file = folder / LOCATION_FILE
    if location == _own_file(folder):
        if not file.exists():
            return
        location = SQLITE_FILE  # relative, so that the folder can move
    content = f"{json.dumps({'version': VERSION, 'location': location})}\n".encode()
    try:
        make_folder(folder, PRIVATE_FOLDER)
        replace_file(file, content)
    except OSError as error:
        raise InvalidField("database", f"cannot be remembered in {file}: {error.strerror}") from error


async def remember_once_used(
    client: RoostClient, folder: Path, location: str, checked: asyncio.Event | None = None, *, has_gateway: bool = True
) -> None:
    """Remember `location` once the coordinator uses it, so that a mistyped one does not replace the right one. Print any problem.

    `checked` is set once the database works or its problem has been printed. An empty database must first satisfy the gateway, whose
    copy may show that there was another.
    """
    printed, checked = "", checked or asyncio.Event()
    while True:
        with suppress(RoostError):  # the coordinator is starting
            status = await client.admin.status()
            has_agreed = any(
                each.subscriber.role == "gateway" and each.is_connected and not each.is_refusing for each in status.subscribers
            )
            is_confirmed = status.revision > 0 or has_agreed or not has_gateway
            if status.identity and is_confirmed and not status.problem:  # it has neither until PostgreSQL answers or times out
                break
            if status.problem and status.problem != printed:
                print_stderr(f"roost: {printable(status.problem)}\nA database is remembered for later runs only once it works.")
                printed = status.problem
                checked.set()
        await asyncio.sleep(POLL_S)
    checked.set()
    try:
        await asyncio.to_thread(remember_database, folder, location)
    except InvalidField as error:
        print_stderr(f"roost: {error}")


def _own_file(folder: Path) -> str:
    return os.path.abspath(folder / SQLITE_FILE)  # noqa: PTH100 - Path.resolve would follow links
