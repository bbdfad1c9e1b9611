"""Find a model or group by any of its names, and remove it, or only one of its aliases."""

from contextlib import suppress
from typing import NamedTuple

from roost.client.admin import AdminClient
from roost.client.client import RoostClient
from roost.cluster.config_entries import API, GROUP, MODEL, ConfigEntry
from roost.cluster.errors import InvalidField, NotAllowed, UnknownEntry
from roost.cluster.models.distribution import overrides_model
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.listing import owners_of
from roost.cluster.models.sources import hub_source, is_fetched
from roost.cluster.names import aliases_meant, spelled


class Removed(NamedTuple):
    """The name of what was removed, the disk space that this has freed, and warnings. For an alias, `alias_of` names its model."""

    name: str
    freed_bytes: int
    warnings: tuple[str, ...]
    alias_of: str = ""
    has_kept_files: bool = False


async def find_entry(client: RoostClient, name: str) -> ConfigEntry:
    """Return the entry of a model or group by its name or an alias, also in another case or as its hub page. Raises UnknownEntry."""
    with suppress(UnknownEntry):
        return await _entry_named(client, name)
    owners = owners_of(await client.models())
    matches = (spelled(each, owners) for each in (name, name.removesuffix(":latest"), hub_source(name)))
    return await _entry_named(client, next((owners[each] for each in matches if each in owners), name))


async def _entry_named(client: RoostClient, name: str) -> ConfigEntry:
    try:
        return await client.admin.get(GROUP, name)
    except UnknownEntry:
        return await client.admin.get(MODEL, name)


async def remove_model(
    client: RoostClient, name: str, *, on_behalf_of: str = "", only_pulled: bool = False, keeps_files: bool = False
) -> Removed:
    """Remove a model or group that was added or pulled, with the files that Roost has downloaded for it. Of an alias, remove only that.

    With `only_pulled`, the model must be from the hub. Raises UnknownEntry, NotAllowed, or InvalidField for a model that is not Roost's
    to remove.
    """
    entry = await find_entry(client, name)
    aliases = entry.settings.get("aliases", [])
    removed_aliases = aliases_meant(name, entry.name, aliases)
    if not removed_aliases:
        await _check_removable(client, entry)
    if only_pulled and not str(entry.settings.get("source")).startswith("hf:"):
        raise NotAllowed("a caller without a key", f"remove {entry.name}, which is not from the hub: use `roost models remove`")
    admin = client.admin.on_behalf_of(on_behalf_of)
    if removed_aliases:
        settings = {key: value for key, value in entry.settings.items() if key != "aliases"}
        if remaining := [alias for alias in aliases if alias not in removed_aliases]:
            settings["aliases"] = remaining
        result = await admin.put(MODEL, entry.name, settings, revision=entry.revision)
        return Removed(removed_aliases[0], 0, tuple(result.warnings), alias_of=entry.name)
    if other_pulls := [alias for alias in aliases if alias.startswith("hf:") and alias[3:] in aliases]:
        return await _hand_over(admin, entry, other_pulls[0])
    if entry.kind == GROUP or keeps_files:
        has_files = is_fetched(str(entry.settings.get("source", "")))
        return Removed(entry.name, 0, await admin.delete(entry.kind, entry.name, revision=entry.revision), has_kept_files=has_files)
    return Removed(entry.name, *await admin.delete_with_files(entry.name, revision=entry.revision))


async def _hand_over(admin: AdminClient, entry: ConfigEntry, source: str) -> Removed:
    """Remove a model's name, and keep the model under the name of another pull that has chosen the same file."""
    name = names_of(source)[0]
    aliases = [alias for alias in entry.settings["aliases"] if alias != name and alias not in names_of(f"hf:{entry.name}")]
    warnings = await admin.delete(MODEL, entry.name, revision=entry.revision)
    await admin.put(MODEL, name, {**entry.settings, "aliases": aliases})
    return Removed(entry.name, 0, warnings, alias_of=name)


async def _check_removable(client: RoostClient, entry: ConfigEntry) -> None:
    if entry.origin == API and not overrides_model(entry):
        return
    model = next((each.model for each in await client.models() if each.model.name == entry.name), None)
    if model is None:  # settings that have outlived their model
        return
    if model.is_builtin:
        raise InvalidField("name", f"{entry.name!r} is built in, so it stays; `roost models prune {entry.name}` deletes its files")
    if model.is_found:
        file = (await client.admin.describe(entry.name)).file
        if "/blobs/sha256-" in file:  # other names may share it
            raise InvalidField("name", f"{entry.name!r} is in Ollama's store, which Roost only reads; run `ollama rm` on Ollama itself")
        where = f"the file {file}" if file else "another program's model"
        raise InvalidField(
            "name", f"{entry.name!r} is {where}, which Roost did not download; remove it with the program that did, or by hand"
        )
    if model.is_variant:
        raise InvalidField("name", f"{entry.name!r} is a variant of {model.base}; change or remove that model")
