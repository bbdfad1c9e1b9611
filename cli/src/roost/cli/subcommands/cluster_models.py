"""`roost models add --cluster`, `set`, `show` and `remove --cluster`: manage the models in the cluster's database."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Annotated, Any, Final

import typer

from roost.cli.catalogue_text import entries_text
from roost.cli.connection import Connection, calls_cluster
from roost.cli.exits import ExitCode
from roost.cli.options import AsJson, Timeout
from roost.cli.output.model_fit import fit_json, fit_lines, totals_note
from roost.cli.output.model_settings import command_lines, description_json, settings_text
from roost.cli.output.tables import console_for_stdout, size_text, table
from roost.cli.runner import print_json, print_stderr, run
from roost.cli.storage.model_files import HOW_TO_FREE
from roost.cli.storage.served_file import moved_to_database
from roost.cli.storage.upload_files import files_to_upload
from roost.cli.subcommands.cluster_entries import Assignments, assigned, show_warnings, show_written, time_text
from roost.cli.subcommands.model_changes import describe, follow, former_lines, has_failed
from roost.client.admin import AdminClient
from roost.client.client import RoostClient
from roost.client.removal import find_entry, remove_model
from roost.cluster.config_entries import API, BUILT_IN, FOUND, GROUP, MODEL, PENDING, WORKER, ConfigEntry
from roost.cluster.errors import EditConflict, RoostError, UnknownEntry
from roost.cluster.models.preset_args import argument_warnings
from roost.cluster.models.sources import hub_source
from roost.cluster.names import printable
from roost.cluster.redaction import without_secrets
from roost.cluster.sizes import format_size
from roost.infra.catalogue_file import truncate_names
from roost.infra.config.codec import entry_json
from roost.v1.admin_pb2 import DescribeModelResponse, ListUploadsRequest, ModelFit

PROGRESS_S: Final = 5.0
_SCHEMES: Final = ("hf:", "http:", "https:", "path:", "upload:", "package:", "quantize:")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of a model or group.", show_default=False)]


async def add_to_cluster(connection: Connection, kind: str, name: str, settings: dict[str, Any], *, as_json: bool) -> None:
    """Add a model or group for all workers, after uploading its file if that is on this machine."""
    async with connection.client() as client:
        with suppress(UnknownEntry):
            existing = await client.admin.get(kind, name)  # before a long upload
            if existing.origin == API and not existing.details.get("overrides"):
                raise EditConflict(f"the {kind} {name!r} exists already; change it with `roost models set`", existing.revision)
        await _upload_source(client.admin, settings)
        result = await client.admin.put(kind, name, settings)
        fits = await client.admin.fits(name) if kind == MODEL and result.entry.workers and not result.entry.details else ()
        is_one_machine = await client.admin.is_one_machine()
    show_written(result, _report("Added", result.entry, fits, is_one_machine=is_one_machine), as_json=as_json)


async def remove_from_cluster(connection: Connection, name: str, *, keeps_files: bool) -> None:
    """Remove a model or group from all workers, with the files that they have downloaded for it. Of an alias, remove only that."""
    async with connection.client() as client:
        try:
            async with moved_to_database(client, name):
                removed = await remove_model(client, name, keeps_files=keeps_files)
        except UnknownEntry:
            if hub_source(name):
                print_stderr(f"An interrupted pull or a removed model may have left files. {HOW_TO_FREE}")
            raise
    if removed.alias_of:
        print(printable(f"Removed the name {removed.name}. {removed.alias_of} stays."))
    else:
        print(printable(f"Removed {removed.name}{f', and freed {format_size(removed.freed_bytes)}' if removed.freed_bytes else ''}."))
    if removed.has_kept_files:
        print(f"Its downloaded files stay on the workers' machines. There, {HOW_TO_FREE}")
    show_warnings(removed.warnings)


@calls_cluster
def set_(
    name: Name,
    assignments: Assignments = None,
    *,
    connection: Connection,
    force: Annotated[bool, typer.Option("--force", help="Change it even if no connected worker could then serve it.")] = False,
    as_json: AsJson = False,
) -> None:
    """Change the settings of a model or group. Running requests finish as they began.

    For a model from a folder or another program's store, your settings override the model's own, and KEY= resets one. A model in a
    models.toml is changed by editing that file.

    If the model must restart, its replicas do so one at a time. If one fails to load, the change is undone, and the command
    exits with 1. A model that is not loaded takes the change untried, and `roost models show` says how to undo it.
    """

    async def main() -> ExitCode:
        async with connection.client() as client:
            async with moved_to_database(client, name):
                entry = await find_entry(client, name)
                await _upload_source(client.admin, settings := assigned(entry, assignments), entry.settings)
                result = await client.admin.put(entry.kind, entry.name, settings, revision=entry.revision, force=force)
            is_one_machine = await client.admin.is_one_machine()
            result = replace(result, entry=await follow(client.admin, result.entry, is_one_machine=is_one_machine))
            is_untried = entry.kind == MODEL and not as_json and await _is_unloaded(client, entry.name)
        if has_failed(result.entry):
            show_written(result, describe(result.entry, is_one_machine=is_one_machine), as_json=as_json)
            return ExitCode.FAILED
        show_written(result, _report("Changed", result.entry, is_one_machine=is_one_machine), as_json=as_json)
        if is_untried:
            print(printable(f"It is not loaded, so the change is untried. `roost models show {entry.name}` says how to undo it."))
        return ExitCode.OK

    run(main, as_json=as_json)


@calls_cluster
def show(
    name: Annotated[
        str, typer.Argument(metavar="[NAME]", help="Show this entry's settings, and a model's memory.", show_default=False)
    ] = "",
    *,
    connection: Connection,
    timeout: Timeout = 10.0,
    as_json: AsJson = False,
) -> None:
    """Show where each model and group is defined, and which workers can serve it.

    With NAME, also show its file, the origin of each setting, and the weights, KV cache and buffers on each worker's GPUs and in its
    RAM. The model need not be loaded.
    """

    async def main() -> None:
        async with connection.client(timeout_s=timeout) as client:
            admin = client.admin
            entries = [await find_entry(client, name)] if name else [*await admin.entries(MODEL), *await admin.entries(GROUP)]
            model = entries[0].name if name and entries[0].kind == MODEL else ""
            if fits := await admin.fits(model) if model else ():
                entries = [await admin.get(MODEL, model)]  # finding the fit may have changed a worker's verdict
            description = await admin.describe(model) if model else DescribeModelResponse()
            missing = await _missing_uploads(admin, entries)
            is_one_machine = await admin.is_one_machine()
        entries = [replace(entry, settings_json=without_secrets(entry.settings_json)) for entry in entries]
        if as_json and name:
            print_json(entry_json(entries[0]) | ({"fits": list(map(fit_json, fits)), **description_json(description)} if model else {}))
        elif as_json:
            print_json({"entries": [entry_json(entry) for entry in entries]})
        elif name:
            unfit = {fit.worker: fit.refusal for fit in fits if fit.refusal and not (fit.is_loaded and fit.worker in entries[0].workers)}
            able = tuple(each for each in entries[0].workers if each not in unfit)
            entry = replace(entries[0], workers=able, refusals={**unfit, **entries[0].refusals})  # only a distributed entry has verdicts
            author = f" by {entry.updated_by}" if entry.updated_by else ""
            changed = f", changed {time_text(entry.updated_at)} UTC{author}" if entry.updated_at else ""
            is_own = entry.settings and entry.origin not in (FOUND, BUILT_IN) and not entry.details.get("overrides")
            text = entries_text({entry.name: entry.settings}, f"{entry.kind}s") if is_own else settings_text(entry.name, description)
            file = [f"# file: {description.file}"] if description.file else []
            origin = _origin_text(entry, is_one_machine=is_one_machine)
            verdicts = _verdicts(entry, is_one_machine=is_one_machine)
            settings = "\n".join([f"# origin: {origin}{changed}", *file, text, *verdicts]).strip()
            memory = [*fit_lines(fits, is_one_machine=is_one_machine), *totals_note(fits)]
            print(printable("\n".join([settings, *command_lines(description), *memory, *former_lines(entry)])))
            show_warnings(argument_warnings(entry.name, entry.settings))
        else:
            rows = table("NAME", "ORIGIN", "SOURCE", "SIZE", *(("PROBLEM",) if is_one_machine else ("CAN SERVE", "CANNOT")))
            for entry in entries:
                source = ", ".join(entry.settings.get("models", ())) if entry.kind == GROUP else str(entry.settings.get("source", ""))
                if is_one_machine:
                    cells = ["; ".join(entry.refusals.values()) or "-"]
                else:
                    cells = [str(len(each)) if entry.workers or entry.refusals else "-" for each in (entry.workers, entry.refusals)]
                size_bytes = entry.details.get("file_bytes") or entry.details.get("size_bytes", 0)
                rows.add_row(entry.name, _origin_text(entry, is_one_machine=is_one_machine), source, size_text(size_bytes), *cells)
            console_for_stdout().print(rows)
            show_warnings(
                f"The last change of {each.name} failed; see `roost models show {each.name}`." for each in entries if has_failed(each)
            )
        show_warnings(f"The coordinator lacks the uploaded files of {each}. See `roost database status`." for each in missing)

    run(main, as_json=as_json)


def _origin_text(entry: ConfigEntry, *, is_one_machine: bool) -> str:
    if entry.details.get("overrides"):
        return f"{FOUND}, with settings"
    if entry.details.get(PENDING):
        return "incomplete pull"
    if is_one_machine:
        return {API: "added", WORKER: "adopted"}.get(entry.origin, entry.origin)
    return entry.origin


async def _is_unloaded(client: RoostClient, name: str) -> bool:
    return any(name in each.names and not (each.ready_on or each.loading_on) for each in await client.models())


async def _missing_uploads(admin: AdminClient, entries: list[ConfigEntry]) -> list[str]:
    if uploaded := {entry.name for entry in entries if "upload:" in entry.settings_json}:
        with suppress(RoostError):  # the listing also works for a monitor, and without the database
            return sorted(uploaded.intersection((await admin.call("ListUploads", ListUploadsRequest())).missing))
    return []


async def _upload_source(admin: AdminClient, settings: dict[str, Any], previous: dict[str, Any] | None = None) -> None:
    """If `source` is a plain path, upload that file with its shards and projector, and name the upload instead."""
    source = settings.get("source")
    if not isinstance(source, str) or source.startswith(_SCHEMES) or source == "published":
        return
    if not os.path.lexists(source) and (on_hub := hub_source(source)):  # noqa: ASYNC240
        settings["source"] = on_hub
        return
    paths = files_to_upload(source, settings, previous or {})
    total_bytes, printed_at = sum(path.stat().st_size for path in paths), time.monotonic()

    def on_progress(sent_bytes: int) -> None:
        nonlocal printed_at
        if time.monotonic() - printed_at >= PROGRESS_S:
            printed_at = time.monotonic()
            print_stderr(f"roost: {size_text(sent_bytes)} of {size_text(total_bytes)} uploaded")

    print_stderr(f"roost: uploading {paths[0].name} ({size_text(total_bytes)})")
    settings["source"] = await admin.upload(paths, on_progress)


def _report(verb: str, entry: ConfigEntry, fits: Sequence[ModelFit] = (), *, is_one_machine: bool) -> Iterator[str]:
    facts = ", ".join(_facts(entry, fits))
    yield f"{verb} {entry.name}{f': {facts}' if facts else ''}."
    yield from _verdicts(entry, is_one_machine=is_one_machine)
    if entry.origin != API or entry.kind != MODEL or entry.workers:
        return
    if entry.standby:
        yield "No worker serves it until a standby takes over. If the server's owner has other models there, move them too."
    elif entry.refusals:
        problem = "" if is_one_machine else "No connected worker can serve it. "
        yield f"{problem}Correct it with `roost models set`, or remove it with `roost models remove`."
    elif not is_one_machine:
        yield "No connected worker can serve it. Workers that join later get it too."


def _facts(entry: ConfigEntry, fits: Sequence[ModelFit]) -> Iterator[str]:
    """Yield a model's size and context length. For a file that only the workers have, those come from their `fits`."""
    sized = [fit for fit in fits if fit.layers and not fit.refusal]
    weights_bytes = max((sum(device.weights_bytes for device in fit.devices) for fit in sized), default=0)
    if entry.details.get("overrides"):
        return
    if size_bytes := entry.details.get("size_bytes", weights_bytes):
        yield size_text(size_bytes)
    if trained_tokens := entry.details.get("context_tokens", 0):
        yield f"trained for {trained_tokens:,} tokens of context"
    elif sized:
        yield f"up to {max(max(fit.context_tokens, fit.max_context_tokens) for fit in sized):,} tokens of context"


def _verdicts(entry: ConfigEntry, *, is_one_machine: bool) -> Iterator[str]:
    if is_one_machine:
        yield from describe(entry, is_one_machine=True)
        yield from (f"It cannot run: {why}" for why in entry.refusals.values())
        return
    is_obvious = entry.details.get("overrides") and len(entry.workers) == 1 and not entry.refusals
    if entry.workers and not is_obvious:
        yield f"Can serve it: {', '.join(truncate_names(entry.workers))}"
    yield from describe(entry, is_one_machine=False)
    by_reason: dict[str, list[str]] = {}
    for worker, why in sorted(entry.refusals.items()):
        by_reason.setdefault(why, []).append(worker)
    for why, workers in by_reason.items():
        yield f"Cannot serve it: {', '.join(truncate_names(workers))} ({why})"
