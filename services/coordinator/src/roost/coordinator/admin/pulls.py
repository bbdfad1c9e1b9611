"""Clear the mark of an incomplete pull once its model has been loaded in another way, such as for a request."""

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

POLL_S: Final = 0.25  # a model may stay loaded for only one request
IDLE_POLL_S: Final = 2.0  # while no model is marked


def marked(entry: ConfigEntry, *, is_pending: bool | None) -> ConfigEntry:
    """Return a model's entry with or without the mark. None keeps it as it is."""
    if entry.kind != MODEL or is_pending is None:
        return entry
    details = {key: value for key, value in entry.details.items() if key != PENDING}
    if is_pending:
        details[PENDING] = True
    return replace(entry, details_json=json.dumps(details))


async def complete_pulls(config: ClusterConfig, view: ClusterView) -> None:
    """Keep clearing the marks of loaded models, until cancelled. A file on disk is not enough: a pull removes a model that cannot load."""
    while config.optional_database is not None:
        pending = [entry.name for entry in config.stored.of_kind(MODEL) if PENDING in entry.details_json and entry.details.get(PENDING)]
        for name in pending:
            if config.is_ready() and _is_loaded(view, name):
                with suppress(DatabaseUnavailable):  # the next poll tries again
                    await config.write((MODEL, name), partial(_unmarked, name))
        await asyncio.sleep(POLL_S if pending else IDLE_POLL_S)


def _is_loaded(view: ClusterView, name: str) -> bool:
    statuses = (entry.state.models.get(name) for entry in view.entries.values())
    return any(status is not None and status.is_ready for status in statuses)


def _unmarked(name: str, stored: Stored) -> ConfigEntry | None:
    current = stored.entries.get((MODEL, name))
    return None if current is None else marked(current, is_pending=False)
