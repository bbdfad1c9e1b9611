"""Add a model from the hub to a running cluster, and have a worker download it."""

import asyncio
import shlex
from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing, suppress
from typing import Final

from roost.client.admin import AdminClient
from roost.client.client import RoostClient
from roost.client.errors import CallTimedOut
from roost.cluster.config_entries import API, BUILT_IN, FOUND, LISTED_IN, MODEL, PENDING, ConfigEntry, parse_settings
from roost.cluster.errors import EditConflict, InvalidField, RoostError, UnknownEntry
from roost.cluster.models.distribution import overrides_model
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.hub_pin import COMMIT, at_commit, has_changed, pin_in
from roost.cluster.models.listing import owners_of
from roost.cluster.models.tiers import StorageTier
from roost.cluster.names import spelled
from roost.v1.admin_pb2 import InspectSourceRequest

POLL_S: Final = 0.5
INSPECT_S: Final = 35.0
WITHDRAW_S: Final = 20.0


async def pull_model(client: RoostClient, source: str, *, on_behalf_of: str = "") -> AsyncGenerator[tuple[int, int]]:
    """Add the model of an "hf:" source unless the cluster has it, and load it. Yield the bytes that have arrived, and their total or 0.

    A new model is not kept unless it loads. If this process is killed, the model stays pending, and so out of listings. What has arrived
    of it stays on disk, so another pull resumes. Raises RoostError.
    """
    adding = asyncio.ensure_future(add_model(client, source, on_behalf_of=on_behalf_of, is_pending=True))
    try:
        name, added = await asyncio.shield(adding)
        total_bytes = added.details.get("size_bytes", 0) if added else 0
        async with aclosing(_progress(client, name, total_bytes, on_behalf_of)) as steps:
            async for done_bytes, known_bytes in steps:
                total_bytes = known_bytes
                yield done_bytes, total_bytes
    except BaseException:
        await asyncio.shield(_withdraw(client.admin.on_behalf_of(on_behalf_of), adding))
        raise
    await _confirm(client, name, on_behalf_of)
    yield total_bytes, total_bytes


async def add_model(
    client: RoostClient, source: str, *, on_behalf_of: str = "", is_pending: bool = False
) -> tuple[str, ConfigEntry | None]:
    """Add the model of an "hf:" source unless the cluster has it. Return its name, and its entry if that is new. Raises RoostError."""
    admin = client.admin.on_behalf_of(on_behalf_of)
    owners = owners_of(await client.models())
    name, *aliases = names_of(source)
    if (known := spelled(name, owners)) not in owners:
        return name, await _add(admin, source, is_pending=is_pending)
    if known == name and (missing := [alias for alias in aliases if alias not in owners]):
        await _add_aliases(admin, owners[name], missing)
    if not is_pending:
        await _confirm(client, known, on_behalf_of)  # a killed pull may have added it
    return known, None


async def update_command(client: RoostClient, source: str, *, on_behalf_of: str = "") -> str:
    """Return how to roll out a newer revision of the models from a hub source, or "" if the hub has none or cannot be asked."""
    admin = client.admin.on_behalf_of(on_behalf_of)
    with suppress(RoostError):
        owners = owners_of(await client.models())
        pulled = owners.get(spelled(names_of(source)[0], owners))
        entries = [each for each in await admin.entries(MODEL) if each.name == pulled or each.settings.get("source") == source]
        entries = [each for each in entries if each.origin not in (FOUND, BUILT_IN) and not each.details.get("overrides")]
        if entries:
            now = parse_settings((await admin.call("InspectSource", InspectSourceRequest(source=source), INSPECT_S)).details_json)
            if (pin := pin_in(now)) is not None:
                outdated = (each for each in entries if has_changed(each.details, now) and (each.origin == API or COMMIT in each.details))
                return "; ".join(_how_to_set(each, at_commit(source, pin.commit)) for each in outdated)
    return ""


def _how_to_set(entry: ConfigEntry, source: str) -> str:
    if entry.origin == API or LISTED_IN in entry.details:
        return shlex.join(["roost", "models", "set", entry.name, f"source={source}"])
    return f'give {entry.name} source = "{source}" in its models.toml'


async def _confirm(client: RoostClient, name: str, on_behalf_of: str) -> None:
    """Have a pulled model listed from now on, even if its file is evicted from the disk."""
    admin = client.admin.on_behalf_of(on_behalf_of)
    with suppress(UnknownEntry, EditConflict):  # another pull or an edit was faster
        entry = await admin.get(MODEL, owners_of(await client.models()).get(name, name))
        if entry.details.get(PENDING):
            await admin.put(MODEL, entry.name, entry.settings, revision=entry.revision, force=True, is_pending=False)


async def _withdraw(admin: AdminClient, adding: Awaitable[tuple[str, ConfigEntry | None]]) -> None:
    with suppress(RoostError, TimeoutError):
        async with asyncio.timeout(WITHDRAW_S):
            name, added = await adding
            if added is not None:
                await admin.delete(MODEL, name, revision=added.revision)


async def _progress(client: RoostClient, name: str, total_bytes: int, on_behalf_of: str) -> AsyncGenerator[tuple[int, int]]:
    done_bytes = 0
    loading = asyncio.ensure_future(_load(client, name, on_behalf_of))
    try:
        while not loading.done():
            yield done_bytes, total_bytes
            await asyncio.wait({loading}, timeout=POLL_S)
            if not loading.done() and (fetched := await _fetched(client, name)):
                done_bytes, total_bytes = fetched[0], fetched[1] or total_bytes
        loading.result()
    finally:
        loading.cancel()


async def _add(admin: AdminClient, source: str, *, is_pending: bool) -> ConfigEntry | None:
    """Add an entry and return it. If an earlier pull has the same file under another spelling, give that entry the names instead."""
    name, *aliases = names_of(source)
    try:
        entry = (await admin.put(MODEL, name, {"source": source, "aliases": aliases}, is_pending=is_pending)).entry
    except EditConflict:  # another pull was faster
        return None
    if entry.refusals and not entry.workers:
        await admin.delete(MODEL, name, revision=entry.revision)
        raise InvalidField("model", f"{name} was not added: {'; '.join(sorted(set(entry.refusals.values())))}")
    for other in await admin.entries(MODEL) if "file_id" in entry.details else ():
        is_earlier_pull = other.revision < entry.revision and other.settings.keys() == {"source", "aliases"}
        if is_earlier_pull and other.details.get("file_id") == entry.details["file_id"]:
            await admin.delete(MODEL, name, revision=entry.revision)
            settings = {**other.settings, "aliases": [*other.settings["aliases"], name, *aliases]}
            await admin.put(MODEL, other.name, settings, revision=other.revision)
            return None
    return entry


async def _add_aliases(admin: AdminClient, name: str, aliases: list[str]) -> None:
    """Give a model that was added in another way the names under which a pull's client will ask for it."""
    with suppress(UnknownEntry, EditConflict):  # it is in a worker's file, or another pull was faster
        entry = await admin.get(MODEL, name)
        if entry.origin == API and not overrides_model(entry):
            settings = {**entry.settings, "aliases": [*entry.settings.get("aliases", ()), *aliases]}
            await admin.put(MODEL, name, settings, revision=entry.revision)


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
