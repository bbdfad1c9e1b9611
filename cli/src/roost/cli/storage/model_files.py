"""`roost models files` and `roost models prune`: show and free the disk space of the files that Roost has fetched on this machine."""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.options import AsJson
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import print_json, print_stderr, require_extras, run
from roost.cluster.catalogue import Catalogue
from roost.cluster.config_entries import MODEL, ConfigEntry
from roost.cluster.errors import InvalidField
from roost.cluster.models.distribution import overlay
from roost.cluster.names import printable
from roost.cluster.sizes import format_size, missing_unit, parse_size
from roost.infra.catalogue_file import CatalogueFile
from roost.infra.files import state_home
from roost.infra.process.startup import CannotStart
lazy from roost.cli.runner import Json
lazy from roost.infra.config.codec import entry_from_wire
lazy from roost.infra.config.follower import ConfigFollower
lazy from roost.worker.model_files.download.hub_names import HubNames
lazy from roost.worker.model_files.store.inventory import (
    StoredFile,
    remove_file,
    stored_files,
)  # the worker's modules would slow every command's start
lazy from roost.worker.model_files.store.model_store import ModelStore
lazy from roost.worker.model_files.store.removal import delete_files, files_only_of

DEFAULT_FOLDER = Path("~/.cache/roost/models")
MODELS_VARIABLE = "ROOST_WORKER_MODELS"
USUAL_CATALOGUE = Path("models.toml")
HOW_TO_FREE = "`roost models files` lists them, and `roost models prune FILE` deletes one."
UNLOAD_WAIT_S = 10.0  # for a running worker to read the file again and unload the model

Folder = Annotated[Path, typer.Option("--models-dir", metavar="DIR", envvar="ROOST_MODELS_DIR", help="The workers' folder of model files.")]
CataloguePath = Annotated[
    Path | None,
    typer.Option("--models", metavar="FILE", envvar=MODELS_VARIABLE, help="Catalogue that names the files; default: the built-in one."),
]
StateDir = Annotated[
    Path | None,
    typer.Option(
        "--state-dir",
        metavar="DIR",
        envvar="ROOST_WORKER_STATE_DIR",
        help="State folder with a worker's copy of the cluster's models; default: all below ~/.local/state/roost.",
    ),
]


def files(*, folder: Folder = DEFAULT_FOLDER, catalogue: CataloguePath = None, state_dir: StateDir = None, as_json: AsJson = False) -> None:
    """List the model files that Roost has fetched on this machine, least recently used first."""
    require_extras("roost.worker")

    async def main() -> None:
        found, names, _ = _scan_files(folder.expanduser(), catalogue, state_dir)
        if as_json:
            print_json({"files": [_file_json(file, names) for file in found]})
            return
        rows = table("MODELS", "SIZE", "STATE", "LAST USED", "FILE", right=("SIZE",))
        for file in (each for each in found if each.size_bytes or each.is_in_use):
            marks = {"partial": not file.is_complete, "in use": file.is_in_use}
            state = ", ".join(filter(marks.get, marks)) or "idle"
            used = time.strftime("%Y-%m-%d %H:%M", time.localtime(file.used_at))
            rows.add_row(", ".join(names.get(file.path, "-")), format_size(file.size_bytes), state, used, printable(file.path.name))
        console_for_stdout().print(rows)
        print(f"{format_size(sum(file.size_bytes for file in found))} in {folder}")

    run(main, as_json=as_json)


def prune(
    models: Annotated[
        list[str] | None, typer.Argument(metavar="[MODEL...]", help="Remove only these models' files, or files by name.")
    ] = None,
    *,
    keep: Annotated[str, typer.Option("--keep", metavar="SIZE", help="Stop once the files take at most this, such as 50GB.")] = "0",
    unlisted: Annotated[bool, typer.Option("--unlisted", help="Keep the files of all current models.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list what would be removed.")] = False,
    folder: Folder = DEFAULT_FOLDER,
    catalogue: CataloguePath = None,
    state_dir: StateDir = None,
    as_json: AsJson = False,
) -> None:
    """Remove fetched model files that no worker has in use, least recently used first. Your own files are never removed."""
    require_extras("roost.worker")

    async def main() -> None:
        keep_bytes = parse_size(keep, "keep")
        found, names, named = _scan_files(folder.expanduser(), catalogue, state_dir)
        keeps_nothing = all(file.size_bytes > keep_bytes for file in found)
        if found and keeps_nothing and (problem := missing_unit(keep)):
            raise InvalidField("keep", problem)
        chosen = {path for word in models or () for path in _files_meant(word, found, names, folder)}
        left_bytes, removed = sum(file.size_bytes for file in found), []
        for file in found:
            is_chosen = not models or file.path in chosen
            is_removable = is_chosen and not (file.is_in_use or file.path.resolve() in named or (unlisted and file.path in names))
            if is_removable and (left_bytes > keep_bytes or not keep_bytes) and (dry_run or remove_file(folder.expanduser(), file.path)):
                left_bytes -= file.size_bytes
                removed.append(file)
        if as_json:
            print_json({"removed": [_file_json(file, names) for file in removed], "left_bytes": left_bytes})
            return
        for file in removed:
            print(printable(f"{'would remove' if dry_run else 'removed'} {file.path} ({format_size(file.size_bytes)})"))
        in_use = format_size(sum(file.size_bytes for file in found if file.is_in_use))
        print(f"{format_size(left_bytes)} left in {folder}, of which {in_use} in use")

    run(main, as_json=as_json)


def _files_meant(word: str, found: list[StoredFile], names: dict[Path, list[str]], folder: Path) -> list[Path]:
    """Return a model's files, or else the one file with this name or path. Raises InvalidField."""
    if of_model := [file.path for file in found if word in names.get(file.path, ())]:
        return of_model
    paths = [file.path for file in found if word in (file.path.name, str(file.path)) and (file.size_bytes or file.is_in_use)]
    if not paths:
        raise InvalidField("model", f"{word!r} has no fetched file in {folder}; see `roost models files`, and set --models or --state-dir")
    if len(paths) > 1:
        raise InvalidField("model", f"{word!r} is the name of several files; give one of these paths: {', '.join(map(str, paths))}")
    return paths


async def delete_files_of(name: str, before: Catalogue, after: Catalogue) -> None:
    """Delete what Roost has downloaded on this machine for a model that a file no longer lists, and say how much that has freed."""
    folder = Path(os.environ.get("ROOST_MODELS_DIR") or DEFAULT_FOLDER).expanduser()  # noqa: ASYNC240
    saved = HubNames(folder, {}).saved
    before = before.changed(saved)
    others = [after, *(overlay(after, entries, is_builtin=False).catalogue for entries in _cluster_models(None))]
    unneeded = set.intersection(*(set(files_only_of(name, before, each.changed(saved), folder)) for each in others))
    deleted = await delete_files(sorted(unneeded), folder, UNLOAD_WAIT_S)
    if deleted.freed_bytes:
        print(f"Freed {format_size(deleted.freed_bytes)}.")
    if deleted.in_use:
        print_stderr(f"warning: Its files are in use, so they stay. {HOW_TO_FREE}")


def _scan_files(
    folder: Path, catalogue_path: Path | None, state_dir: Path | None
) -> tuple[list[StoredFile], dict[Path, list[str]], frozenset[Path]]:
    """Return the downloaded model files in `folder`, the model names that use each file, and the local paths set in models.toml."""
    try:
        own = CatalogueFile(catalogue_path, MODELS_VARIABLE)
    except CannotStart as error:
        raise InvalidField("models", str(error)) from error
    names: dict[Path, list[str]] = {}
    named: frozenset[Path] = frozenset()
    clusters = [own.overlay(entries).catalogue for entries in _cluster_models(state_dir)]
    for each in (one.changed(HubNames(folder, {}).saved) for one in (own.catalogue, *clusters, *_usual_catalogue())):
        store = ModelStore(each, folder)
        named |= store.named_files(each)
        for spec in each:
            for path in store.files_of(spec):
                if spec.name not in names.setdefault(path, []):
                    names[path].append(spec.name)
    return stored_files(folder), names, named


def _usual_catalogue() -> Iterator[Catalogue]:
    """Yield the catalogue that `roost models add` writes to, if this folder has a valid one."""
    with suppress(CannotStart):
        if USUAL_CATALOGUE.is_file():
            yield CatalogueFile(USUAL_CATALOGUE, MODELS_VARIABLE).catalogue


def _cluster_models(state_dir: Path | None) -> Iterator[list[ConfigEntry]]:
    """Yield the cluster's models as each worker on this machine has last received them."""
    root = (state_dir or state_home()).expanduser()
    for folder in (root, *root.glob("*/"), *root.glob("*/*/")):
        if (folder / "snapshot").is_file():
            yield [entry_from_wire(entry) for entry in ConfigFollower((), None, folder).saved() or () if entry.kind == MODEL]


def _file_json(file: StoredFile, names: dict[Path, list[str]]) -> Json:
    return {
        "path": str(file.path),
        "models": [*names.get(file.path, ())],
        "size_bytes": file.size_bytes,
        "used_at": file.used_at,
        "complete": file.is_complete,
        "in_use": file.is_in_use,
    }
