"""Keep a small table in a private JSON file of a state folder."""

import asyncio
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.infra.telemetry.logs import get_logger

VERSION: Final = 1

log = get_logger()


class VersionedRows:
    """A list of rows in a JSON file. Without a `file`, nothing is saved."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._saving = asyncio.Lock()

    def read(self) -> list[Any]:
        """Return the saved rows. An unreadable file counts as empty. Blocks."""
        try:
            saved: Any = {"version": VERSION, "rows": []} if self._file is None else json.loads(self._file.read_bytes())
            if saved["version"] == VERSION:
                return list(saved["rows"])
            why = "it is from a newer version"
        except FileNotFoundError:
            return []
        except (OSError, ValueError, LookupError, TypeError) as error:
            why = str(error)
        log.warning("state_file_ignored", file=str(self._file), why=why)
        return []

    async def save(self, rows: Iterable[object]) -> None:
        """Replace the file's content. `rows` is read only when it is this call's turn."""
        if self._file is not None:
            async with self._saving:
                await asyncio.to_thread(_write, self._file, list(rows))


def _write(file: Path, rows: list[object]) -> None:
    try:
        make_folder(file.parent, PRIVATE_FOLDER)
        replace_file(file, json.dumps({"version": VERSION, "rows": rows}).encode())
    except OSError as error:
        log.warning("state_file_not_saved", file=str(file), why=error.strerror)
