"""Add a model from the hub to a running cluster, and have a worker download it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Final

from roost.client.client import RoostClient
from roost.client.errors import CallTimedOut
from roost.cluster.config_entries import MODEL
from roost.cluster.errors import EditConflict, InvalidField, RoostError
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.tiers import StorageTier

POLL_S: Final = 0.5


async def pull_model(client: RoostClient, source: str, *, on_behalf_of: str = "") -> AsyncGenerator[tuple[int, int], None]:
    """Add the model of an "hf:" source unless the cluster has it, and load it. Yield the bytes that have arrived, and their total or 0.

    A model that no worker can serve is not kept. Raises RoostError.
    """
    name, *aliases = names_of(source)
    admin, total_bytes = client.admin.on_behalf_of(on_behalf_of) if on_behalf_of else client.admin, 0
    if not any(name in each.names for each in await client.models()):
        with suppress(EditConflict):  # another pull was faster
            entry = (await admin.put(MODEL, name, {"source": source, "aliases": aliases})).entry
            total_bytes = entry.details.get("size_bytes", 0)
            if entry.refusals and not entry.workers:
                await admin.delete(MODEL, name, revision=entry.revision)
                raise InvalidField("model", f"{name} was not added: {'; '.join(sorted(set(entry.refusals.values())))}")
    done_bytes, loading = 0, asyncio.ensure_future(_load(client, name, on_behalf_of))
    try:
        while not loading.done():
            yield done_bytes, total_bytes
            await asyncio.wait({loading}, timeout=POLL_S)
            if not loading.done() and (fetched := await _fetched(client, name)):
                done_bytes, total_bytes = fetched[0], fetched[1] or total_bytes
        loading.result()
        yield total_bytes, total_bytes
    finally:
        loading.cancel()


async def _load(client: RoostClient, name: str, on_behalf_of: str) -> None:
    """Load the model, for as long as its download makes progress."""
    before = None
    while True:
        try:
            await client.load_model(name, on_behalf_of=on_behalf_of)
        except CallTimedOut:
            if (fetched := await _fetched(client, name)) in (None, before):
                raise
            before = fetched
        else:
            return


async def _fetched(client: RoostClient, name: str) -> tuple[int, int] | None:
    with suppress(RoostError):  # the load reports an unreachable cluster
        for worker in (await client.state()).workers:
            if (stored := worker.state.stored.get(name)) is not None and stored.tier is StorageTier.FETCHING:
                return stored.done_bytes, stored.size_bytes
    return None
