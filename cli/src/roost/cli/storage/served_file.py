"""Move a hub model from the catalogue file of `roost serve` into its database, where it can be changed and removed.

0.3.0 listed such models in the file. They stay there until their first change, so that an upgrade alone writes nothing to the database.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from roost.cli.catalogue_text import with_models, without_model
from roost.client.client import RoostClient
from roost.client.removal import find_entry
from roost.cluster.config_entries import API, FILE, LISTED_IN, MODEL, SERVED_FILE
from roost.cluster.errors import EditConflict, InvalidField, RoostError
from roost.infra.files import replace_file

POLL_S: Final = 0.05
RELOAD_WAIT_S: Final = 30.0


@asynccontextmanager
async def moved_to_database(client: RoostClient, name: str) -> AsyncIterator[None]:
    """Move the model if that file lists it, and move it back if the block fails. It is served throughout. Raises RoostError."""
    entry = await find_entry(client, name)
    if LISTED_IN not in entry.details:
        yield
        return
    path = Path(entry.details[LISTED_IN])
    is_copied = False
    with suppress(EditConflict):  # the database has it from an interrupted move, or from before a downgrade
        await client.admin.put(MODEL, entry.name, entry.settings)
        is_copied = True
    is_removed = False
    try:
        _edit_file(path, lambda text: without_model(text, str(path), entry.name))
        is_removed = True
        await _wait_for_origin(client, entry.name, API)
        yield
    except RoostError:
        with suppress(RoostError):
            if is_removed:  # another command may have moved another model meanwhile
                _edit_file(path, lambda text: with_models(text, str(path), {entry.name: entry.settings}))
            await _wait_for_origin(client, entry.name, FILE)
            if is_copied:
                await client.admin.delete(MODEL, entry.name)
        raise


def _edit_file(path: Path, edit: Callable[[str], str]) -> None:
    try:
        replace_file(path, edit(path.read_text(encoding="utf-8")).encode())
    except OSError as error:
        raise InvalidField("name", f"{path} cannot be changed: {error.strerror}; run this as the user of `roost serve`") from error


async def _wait_for_origin(client: RoostClient, name: str, origin: str) -> None:
    try:
        async with asyncio.timeout(RELOAD_WAIT_S):
            while (await client.admin.get(MODEL, name)).origin != origin:  # noqa: ASYNC110 - the file is polled too
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise InvalidField("name", f"`roost serve` has not read its {SERVED_FILE} again; restart it, and repeat this command") from None
