"""`roost models`: list the cluster's models, and add and remove them in its database or in a catalogue file (models.toml)."""

import errno
import os
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.catalogue_text import (
    apply_settings,
    build_entry,
    catalogue_of,
    entries_text,
    listed_name,
    with_models,
    without_aliases,
    without_model,
)
from roost.cli.connection import Connection, calls_cluster
from roost.cli.entry_warnings import gguf_warnings, path_warnings, server_warnings
from roost.cli.exits import ExitCode
from roost.cli.extras import missing_extra
from roost.cli.llama_swap.convert import ImportedConfig, ImportHost, convert
from roost.cli.options import AsJson, Timeout, examples
from roost.cli.output.json_views import model_json
from roost.cli.output.one_machine import machine_models_table
from roost.cli.output.tables import console_for_stdout, models_table
from roost.cli.reasoning_parser import add_reasoning_parser
from roost.cli.runner import print_json, print_stderr, run
from roost.cli.storage.model_files import HOW_TO_FREE, USUAL_CATALOGUE, delete_files_of, files, prune
from roost.cli.subcommands.cluster_entries import show_warnings
from roost.cli.subcommands.cluster_models import add_to_cluster, remove_from_cluster, set_, show
from roost.cli.subcommands.records import history
from roost.cli.typed_options import ServerArgumentsCommand
from roost.cluster.config_entries import GROUP, MODEL
from roost.cluster.encodings import decoded
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import check_secrets
from roost.cluster.models.listing import listed
from roost.cluster.models.preset_args import argument_warnings
from roost.cluster.models.sources import is_fetched
from roost.cluster.models.toml_entries import size_warnings
from roost.cluster.names import aliases_meant, printable
from roost.infra.catalogue_file import MAX_CATALOGUE_BYTES
from roost.infra.files import SHARED, make_folder, replace_file
from roost.worker.engines.command.presets import PRESETS
from roost.worker.engines.server_flags import PRESETS_WITH_FAMILIES

Source = Annotated[
    str,
    typer.Option(
        "--source",
        metavar="SOURCE",
        help="Such as hf:ORG/REPO:QUANT, hf:ORG/REPO or path:FILE.gguf. With --cluster, a plain path is uploaded.",
        show_default=False,
    ),
]
FILE_HELP = "Catalogue file to edit. Running services reload it within 2 s."
File = Annotated[Path, typer.Option("--models", metavar="FILE", help=FILE_HELP)]
InCluster = Annotated[bool, typer.Option("--cluster", help="Change the running cluster's database, for all workers, instead of a file.")]
DEFAULT_FILE = USUAL_CATALOGUE
Name = Annotated[str, typer.Argument(metavar="NAME", help="Model name used in requests.", show_default=False)]


def register(app: typer.Typer) -> None:
    group = typer.Typer(invoke_without_command=True, epilog=examples("roost models", "roost models --json | jq -r '.models[].name'"))
    group.callback()(models)
    adding = "roost models add chat --source hf:Qwen/Qwen3-4B-GGUF/Qwen3-4B-Q4_K_M.gguf --alias gpt-4o-mini --set size=2.5GB"
    add_examples = examples(
        "roost models add chat --cluster --source hf:Qwen/Qwen3-4B-GGUF:Q4_K_M",
        "roost models add mine --cluster --source ./mine.gguf",
        "roost models add any --cluster --member chat --member mine",
        adding,
        "roost models add mine --source path:/models/mine.gguf --set idle_unload_s=300",
        "roost models add qwen --preset vllm --source hf:Qwen/Qwen3-8B -- --enforce-eager",
        "roost models add own --set size=2GB -- my-server --port {port}",
    )
    group.command(name="add", cls=ServerArgumentsCommand, epilog=add_examples)(add)
    group.command(name="import", epilog=examples("roost models import config.yaml --dry-run", "roost models import config.yaml"))(import_)
    group.command(name="remove", epilog=examples("roost models remove chat", "roost models remove chat --models my.toml"))(remove)
    group.command(name="set", epilog=examples("roost models set chat limits.parallel=8 min_copies=1", "roost models set chat min_copies="))(
        set_
    )
    group.command(name="show", epilog=examples("roost models show", "roost models show chat"))(show)
    group.command(name="history", epilog=examples("roost models history", "roost models history chat --since 2h"))(history)
    group.command(name="files", epilog=examples("roost models files", "roost models files --json"))(files)
    group.command(name="prune", epilog=examples("roost models prune --dry-run", "roost models prune --keep 50GB"))(prune)
    app.add_typer(group, name="models")


@calls_cluster
def models(
    context: typer.Context,
    *,
    shows_all: Annotated[
        bool, typer.Option("--all", help="Also list the built-in models beside your own, and those that no worker can run.")
    ] = False,
    connection: Connection,
    timeout: Timeout = 10.0,
    as_json: AsJson = False,
) -> None:
    """List the cluster's models and the workers that have them loaded. Simulated models are marked.

    SIZE is a GGUF model's file, or a server's memory. `roost models show NAME` gives all the memory that a model takes.
    """
    if context.invoked_subcommand is not None:
        return

    async def main() -> None:
        async with connection.client(timeout_s=timeout) as client:
            known = await client.models()
            is_one_machine = not as_json and await client.admin.is_one_machine()
        count, known = len(known), known if shows_all else tuple(listed(known))
        if as_json:
            print_json({"models": [model_json(snapshot) for snapshot in known]})
        else:
            console_for_stdout().print(machine_models_table(known) if is_one_machine else models_table(known))
            if hidden := count - len(known):
                print_stderr(f"{hidden} built-in or unusable models are not shown; --all lists them.")
            elif any(each.model.cannot_run and not each.ready_on for each in known):
                print_stderr("A request to a model that cannot run gives the reason.")

    run(main, as_json=as_json)


@calls_cluster
def add(
    name: Name,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- COMMAND...]",
            help="Command that starts the model's server on {port}; with --preset, further arguments for it.",
            show_default=False,
        ),
    ] = None,
    *,
    source: Source = "",
    preset: Annotated[
        str, typer.Option("--preset", metavar="NAME", help=f"Server to start for the model: {', '.join(PRESETS)}.", show_default=False)
    ] = "",
    alias: Annotated[
        list[str] | None, typer.Option("--alias", metavar="NAME", help="Alias for the model; repeatable.", show_default=False)
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Any other catalogue field, such as limits.parallel=8.", show_default=False),
    ] = None,
    base: Annotated[str, typer.Option("--base", metavar="MODEL", help="Add a LoRA adapter of this model.", show_default=False)] = "",
    member: Annotated[
        list[str] | None,
        typer.Option("--member", metavar="MODEL", help="Add a group of these models, best first; repeatable.", show_default=False),
    ] = None,
    file: File = DEFAULT_FILE,
    cluster: InCluster = False,
    connection: Connection,
    as_json: Annotated[bool, typer.Option("--json", help="With --cluster, print the entry as JSON.")] = False,
) -> None:
    """Add a model, an adapter or a group: to the whole cluster with --cluster, or else to a catalogue file, which is created if needed."""

    async def main() -> None:
        if member and (source or preset or words or alias or base):
            raise InvalidField("member", "makes a group, which has no source, server, alias or base")
        entry: dict[str, object] = {"models": member} if member else build_entry(source, alias or (), (), preset=preset, words=words or ())
        apply_settings(entry := entry | ({"base": base} if base else {}), settings or ())
        check_secrets(entry)
        if entry.get("preset") in PRESETS_WITH_FAMILIES and not entry.keys() & {"source", "command", "base"}:
            raise InvalidField("source", "is missing; name the weights with --source hf:ORG/REPO or --source path:FOLDER")
        is_for_cluster = _is_for_cluster(cluster, file)
        if not is_for_cluster and (path := _local_weights(source)) is not None:  # a worker would look in its models folder
            entry["source"] = f"path:{path}"
        note = await add_reasoning_parser(entry, is_for_cluster=is_for_cluster)
        if is_for_cluster:
            await add_to_cluster(connection, GROUP if member else MODEL, name, entry, as_json=as_json)
            _show_note(note)
            return
        text = _read(file) if _resolve(file).exists() else ""
        changed = with_models(text, str(file), {name: entry}, "groups" if member else "models")
        catalogue = catalogue_of(changed, str(file))
        spec = catalogue.get(name) if name in catalogue else None
        if spec is not None:
            spec.check_args()
        _write(file, changed)
        show_warnings(size_warnings(name, entry) + argument_warnings(name, entry))
        if spec is not None:
            show_warnings([*path_warnings(spec), *server_warnings(spec), *gguf_warnings(spec)])
        print(f"{file} lists {name}." if text else f"{file} is new and lists {name}. Serve it with: roost serve {file}")
        _show_note(note)
        print("Only processes that read this file serve it. To add a model to all workers of a running cluster, use --cluster.")

    run(main, as_json=as_json)


def _show_note(note: str) -> None:
    if note:
        print_stderr(note)


def _local_weights(source: str) -> Path | None:
    """Return the absolute path of a source that names a folder of weights, or a file relative to the current folder."""
    path = Path(source.removeprefix("path:"))
    is_relative_file = not path.is_absolute() and os.path.isfile(path)  # noqa: PTH113  # never raises
    is_folder = bool(source) and os.path.isfile(path / "config.json")  # noqa: PTH113
    return path.absolute() if is_relative_file or is_folder else None


def _is_for_cluster(cluster: bool, file: Path) -> bool:
    if cluster and file != DEFAULT_FILE:
        raise InvalidField("models", "names a file to edit, so it cannot be combined with --cluster")
    return cluster


def import_(
    config: Annotated[Path, typer.Argument(metavar="FILE", help="llama-swap's YAML configuration.", show_default=False)],
    *,
    file: File = DEFAULT_FILE,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the new entries instead of writing them.")] = False,
) -> None:
    """Append the models of a llama-swap configuration to a catalogue file, and list what has no equivalent.

    Existing entries are kept. Exits with 1 if a model cannot be converted; the others are still imported.
    """

    async def main() -> ExitCode:
        text = _read(file) if _resolve(file).exists() else ""
        host = ImportHost(os.environ, partial(_find_file, config.parent))
        imported = convert(_read(config, "file"), str(config), catalogue_of(text, str(file)), host)
        entries = {model.name: model.entry for model in imported.models if model.entry}
        for entry in entries.values():
            check_secrets(entry)
        whole = with_models(text, str(file), entries)
        if dry_run:
            sys.stdout.buffer.write(entries_text(entries).encode())  # TOML is UTF-8 in every locale
            sys.stdout.flush()
        elif entries:
            _write(file, whole)
        for line in _import_report(imported, config, file, dry_run=dry_run):
            (print_stderr if dry_run else print)(printable(line))
        return ExitCode.FAILED if any(model.error for model in imported.models) else ExitCode.OK

    run(main)


def _find_file(config_folder: Path, written: str) -> str:
    """Return the absolute path of an existing file, or "". A relative path is tried in the working folder, then in `config_folder`."""
    return next((str(path.absolute()) for path in (Path(written), config_folder / written) if os.path.isfile(path)), "")  # noqa: PTH113  # never raises


def _import_report(imported: ImportedConfig, config: Path, file: Path, *, dry_run: bool) -> Iterator[str]:
    for model in imported.models:
        if model.is_listed:
            yield f"{model.name}: skipped; {file} already has this name"
        else:
            yield f"{model.name}: NOT imported: {model.error}" if model.error else f"{model.name}: {'converted' if dry_run else 'imported'}"
        yield from (f"  {note}" for note in model.notes)
    if imported.notes:
        yield f"Other keys of {config}:"
        yield from (f"  {note}" for note in imported.notes)
    count = sum(bool(model.entry) for model in imported.models)
    summary = f"{count} of {len(imported.models)} models {'would be ' * dry_run}added to {file}."
    yield f"{summary} Serve it with: roost serve {file}" if count and not dry_run else summary


@calls_cluster
def remove(
    name: Name,
    *,
    file: Annotated[Path | None, typer.Option("--models", metavar="FILE", help=FILE_HELP, show_default=str(DEFAULT_FILE))] = None,
    cluster: InCluster = False,
    connection: Connection,
) -> None:
    """Remove a model, and delete the files that Roost has downloaded for it alone. With --cluster or --models, the files stay.

    A model that ./models.toml lists is removed from that file, and any other from the running Roost. An alias takes only that name along.
    Running requests finish, and those that wait for a worker fail.
    """

    async def main() -> None:
        if _is_for_cluster(cluster, file or DEFAULT_FILE) or (file is None and not _lists(DEFAULT_FILE, name)):
            await remove_from_cluster(connection, name, keeps_files=cluster)
        else:
            await _remove_from_file(file or DEFAULT_FILE, name, keeps_files=file is not None)

    run(main)


async def _remove_from_file(file: Path, name: str, *, keeps_files: bool) -> None:
    before = _read(file)
    catalogue = catalogue_of(before, str(file))
    model = listed_name(catalogue, name)
    if model and (aliases := aliases_meant(name, model, catalogue.get(model).aliases)):
        _write(file, without_aliases(before, str(file), model, aliases))
        print(f"{file} no longer has the alias {aliases[0]}. {model} stays.")
        return
    after = without_model(before, str(file), name)
    _write(file, after)
    if not model:
        print(f"{file} no longer has settings for {name}. The model stays, since it is in a folder.")
        return
    print(f"{file} no longer lists {model}.")
    if keeps_files:
        if is_fetched(catalogue.get(model).source):
            print(f"Its downloaded files stay. {HOW_TO_FREE}")
    elif not missing_extra("roost.worker"):  # else nothing was downloaded here
        await delete_files_of(model, catalogue, catalogue_of(after, str(file)))


def _lists(file: Path, name: str) -> bool:
    return _resolve(file).exists() and bool(listed_name(catalogue_of(_read(file), str(file)), name))


def _resolve(file: Path, field: str = "models") -> Path:
    """Resolve the symlinks in the path of a file to edit. Raises InvalidField if it exists but is not a regular file, such as a pipe."""
    try:
        target = file.resolve()
        is_loop, is_special = target.is_symlink(), target.exists() and not target.is_file()
    except OSError as error:
        raise InvalidField(field, f"{file} cannot be read: {error.strerror}") from error
    if is_loop:
        raise InvalidField(field, f"{file} cannot be read: symlink loop")
    if is_special:
        raise InvalidField(field, f"{file} is not a regular file")
    return target


def _read(file: Path, field: str = "models") -> str:
    target = _resolve(file, field)
    try:
        if target.stat().st_size > MAX_CATALOGUE_BYTES:
            raise InvalidField(field, f"{file} has more than {MAX_CATALOGUE_BYTES} bytes, too large for a list of models")
        return decoded(target.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidField(field, f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def _write(file: Path, text: str) -> None:
    """Replace the file atomically. A symlink is kept and its target replaced."""
    target = _resolve(file)
    try:
        make_folder(target.parent)
        replace_file(target, text, target.stat().st_mode if target.exists() else SHARED)
    except OSError as error:
        hint = "; to change the running cluster instead, use --cluster" if error.errno == errno.EROFS else ""
        raise InvalidField("models", f"{file} cannot be written: {error.strerror}{hint}") from error
