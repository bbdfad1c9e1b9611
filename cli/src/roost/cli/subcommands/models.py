"""`roost models`: list the cluster's models, and edit a catalogue file."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.catalogue_text import build_entry, with_model, without_model
from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import USE, AsJson, Timeout, examples
from roost.cli.output.json_views import model_json
from roost.cli.output.tables import console_for_stdout, models_table
from roost.cli.runner import print_json, run
from roost.cluster.encodings import decoded
from roost.cluster.errors import InvalidField
from roost.service.files import SHARED, make_folder

Source = Annotated[
    str,
    typer.Option("--source", metavar="SOURCE", help="Such as hf:ORG/REPO, hf:ORG/REPO/FILE.gguf or path:FILE.gguf.", show_default=False),
]
File = Annotated[
    Path,
    typer.Option("--models", metavar="FILE", help="Catalogue file to edit. Running services reload it within 2 s."),
]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Model name used in requests.", show_default=False)]


def register(app: typer.Typer) -> None:
    group = typer.Typer(invoke_without_command=True, epilog=examples("roost models", "roost models --json | jq -r '.models[].name'"))
    group.callback()(models)
    adding = "roost models add chat --source hf:Qwen/Qwen3-4B-GGUF/Qwen3-4B-Q4_K_M.gguf --alias gpt-4o-mini --set size=2.5GB"
    group.command(name="add", epilog=examples(adding, "roost models add mine --source path:/models/mine.gguf --set idle_unload_s=300"))(add)
    group.command(name="remove", epilog=examples("roost models remove chat"))(remove)
    app.add_typer(group, name="models", rich_help_panel=USE)


@calls_cluster
def models(context: typer.Context, *, connection: Connection, timeout: Timeout = 10.0, as_json: AsJson = False) -> None:
    """List the cluster's models and the workers that have them loaded. Simulated models are marked."""
    if context.invoked_subcommand is not None:
        return

    async def main() -> None:
        async with connection.client(timeout_s=timeout) as client:
            known = await client.models()
        if as_json:
            print_json({"models": [model_json(snapshot) for snapshot in known]})
        else:
            console_for_stdout().print(models_table(known))

    run(main, as_json=as_json)


def add(
    name: Name,
    *,
    source: Source,
    alias: Annotated[
        list[str] | None, typer.Option("--alias", metavar="NAME", help="Alias for the model; repeatable.", show_default=False)
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Any other catalogue field, such as limits.parallel=8.", show_default=False),
    ] = None,
    file: File = Path("models.toml"),
) -> None:
    """Add a model to a catalogue file, creating the file if needed."""

    async def main() -> None:
        text = _read(file) if _resolve(file).exists() else ""
        _write(file, with_model(text, str(file), name, build_entry(source, alias or (), settings or ())))
        print(f"{file} lists {name}." if text else f"{file} is new and lists {name}. Run a cluster with it: roost up --models {file}")

    run(main)


def remove(name: Name, *, file: File = Path("models.toml")) -> None:
    """Remove a model from a catalogue file. Workers unload it once it is idle; its weights stay on disk."""

    async def main() -> None:
        _write(file, without_model(_read(file), str(file), name))
        print(f"{file} no longer lists {name}.")

    run(main)


def _resolve(file: Path) -> Path:
    """Resolve symlinks. Raises InvalidField unless the path is a regular file or absent: a pipe would block, a device be replaced."""
    try:
        target = file.resolve()
        is_loop, is_special = target.is_symlink(), target.exists() and not target.is_file()
    except RuntimeError:  # symlink loop; Python 3.13+ does not raise
        is_loop = is_special = True
    except OSError as error:
        raise InvalidField("models", f"{file} cannot be read: {error.strerror}") from error
    if is_loop:
        raise InvalidField("models", f"{file} cannot be read: symlink loop")
    if is_special:
        raise InvalidField("models", f"{file} is not a regular file")
    return target


def _read(file: Path) -> str:
    try:
        return decoded(_resolve(file).read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidField("models", f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def _write(file: Path, text: str) -> None:
    """Replace the file atomically. A symlink is kept and its target replaced."""
    target = _resolve(file)
    try:
        make_folder(target.parent)
        descriptor, name = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name}.")
        try:
            with os.fdopen(descriptor, "w", encoding="utf-8") as new:
                new.write(text)
            Path(name).chmod(target.stat().st_mode if target.exists() else SHARED)
            Path(name).replace(target)
        except BaseException:
            Path(name).unlink()
            raise
    except OSError as error:
        raise InvalidField("models", f"{file} cannot be written: {error.strerror}") from error
