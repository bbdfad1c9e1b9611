"""Remember in the state folder which database a coordinator last used, so that it notices another one."""

import json
from pathlib import Path
from typing import Final

from roost.cluster.errors import DatabaseUnavailable
from roost.cluster.lineage import Lineage
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.infra.telemetry.logs import get_logger

FILE: Final = "database.json"
VERSION: Final = 1


class WrongDatabase(DatabaseUnavailable):
    """The database does not continue the one that a process has used."""

    def __init__(self, found: Lineage, last: Lineage, user: str = "this coordinator") -> None:
        what = "an older copy of the database" if found.is_older_copy_of(last) else "another database"
        message = (
            f"--database names {what} ({found}) than the one that {user} last used ({last}), so it is not used. Correct --database, "
            "restore a backup, or run `roost database accept` to use its keys and models instead"
        )
        if found.revision == 0:
            message = (
                f"the database is new and empty, so it is not used: the one that {user} last used ({last}) is missing, or --database is "
                "mistyped. Restore a backup, correct --database, or run `roost database accept` to start without keys and models"
            )
        super().__init__(message)


def read_last(folder: Path | None) -> Lineage:
    """Return the database that the coordinator with this state folder last used. Blocks."""
    try:
        if folder is not None and (found := json.loads((folder / FILE).read_bytes()))["version"] == VERSION:
            return Lineage(str(found["identity"]), int(found["revision"]))
    except FileNotFoundError:
        pass
    except (OSError, ValueError, LookupError, TypeError) as error:  # workers and gateways still refuse another database
        get_logger().warning("last_database_unknown", folder=str(folder), why=str(error))
    return Lineage()


def write_last(folder: Path | None, lineage: Lineage) -> None:
    """Remember the database. Blocks."""
    try:
        if folder is not None:
            make_folder(folder, PRIVATE_FOLDER)
            content = {"version": VERSION, "identity": lineage.identity, "revision": lineage.revision}
            replace_file(folder / FILE, json.dumps(content).encode())
    except OSError as error:
        get_logger().warning("last_database_not_saved", folder=str(folder), why=str(error))
