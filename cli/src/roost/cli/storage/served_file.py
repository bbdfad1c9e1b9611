"""Move a hub model from the catalogue file of `roost serve` into its database, where it can be changed and removed.

0.3.0 listed such models in the file. They stay there until their first change, so that an upgrade alone writes nothing to the database.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from roost.cli.catalogue_text import without_model
from roost.client.client import RoostClient
from roost.client.pull import add_model
from roost.client.removal import find_entry
from roost.cluster.errors import InvalidField
from roost.cluster.models.listing import owners_of
from roost.service.files import replace_private

FILE: Final = "served-models.toml"
POLL_S: Final = 0.05
RELOAD_WAIT_S: Final = 30.0


async def move_to_database(client: RoostClient, name: str) -> None:
    """Move the model if that file lists it. If this is killed halfway, the next start adds it to the database. Raises RoostError."""
    entry = await find_entry(client, name)
    path = Path(entry.details.get("listed_in", ""))
    if path.name != FILE or not str(entry.settings.get("source")).startswith("hf:"):
        return
    try:
        before = path.read_text("utf-8")  # noqa: ASYNC240 - a small local file
        replace_private(path, without_model(before, str(path), entry.name).encode())
    except OSError as error:
        raise InvalidField("name", f"{path} cannot be changed: {error.strerror}; run this as the user of `roost serve`") from error
    try:
        await _wait_until_unlisted(client, entry.name)
        await add_model(client, entry.settings["source"])
    except BaseException:
        replace_private(path, before.encode())
        raise


async def _wait_until_unlisted(client: RoostClient, name: str) -> None:
    try:
        async with asyncio.timeout(RELOAD_WAIT_S):
            while name in owners_of(await client.models()):  # noqa: ASYNC110 - the file is polled too
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise InvalidField("name", f"{name!r} is still in use; try again when its requests have ended") from None
