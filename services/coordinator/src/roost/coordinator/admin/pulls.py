"""Clear the mark of an incomplete pull once its model has been downloaded in another way, such as for a request."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from roost.cluster.config_entries import MODEL, PENDING, ConfigEntry
from roost.cluster.errors import DatabaseUnavailable
from roost.cluster.view import ClusterView
from roost.coordinator.admin.config import ClusterConfig
from roost.coordinator.admin.stored import Stored

POLL_S: Final = 2.0


def marked(entry: ConfigEntry, *, is_pending: bool | None) -> ConfigEntry:
    """Return a model's entry with or without the mark. None keeps it as it is."""
    if entry.kind != MODEL or is_pending is None:
        return entry
    details = {key: value for key, value in entry.details.items() if key != PENDING}
    if is_pending:
        details[PENDING] = True
    return replace(entry, details_json=json.dumps(details))


async def complete_pulls(config: ClusterConfig, view: ClusterView) -> None:
    """Keep clearing the marks, until cancelled."""
    while config.optional_database is not None:
        await asyncio.sleep(POLL_S)
        for entry in config.stored.of_kind(MODEL) if config.is_ready() else ():
            if PENDING in entry.details_json and _is_complete(view, entry):
                with suppress(DatabaseUnavailable):  # the next poll tries again
                    await config.write((MODEL, entry.name), partial(_unmarked, entry))


def _is_complete(view: ClusterView, entry: ConfigEntry) -> bool:
    """Return whether a marked model is loaded, or on a disk and not loading. A running pull removes its model if the load fails."""
    if not entry.details.get(PENDING):
        return False
    if (holders := view.residency().get(entry.name)) is not None:
        return bool(holders.ready_on)
    return view.storage.has_files(entry.name)


def _unmarked(entry: ConfigEntry, stored: Stored) -> ConfigEntry | None:
    current = stored.entries.get((MODEL, entry.name))
    return marked(entry, is_pending=False) if current == entry else current
