"""Check the installation and the models' path before `roost serve` or `roost up` starts anything."""

from collections.abc import Iterable
from pathlib import Path

import typer

from roost.cli.exits import ExitCode
from roost.cli.extras import missing_extra, missing_extras_message
from roost.cli.runner import print_stderr
from roost.cluster.errors import ModelLoadFailed
from roost.infra.catalogue_file import read_catalogue
from roost.infra.model_folder import is_model_path
from roost.infra.process.startup import CannotStart
lazy from roost.worker.model_files.store.validation import read_validated_header


def check_installed(packages: Iterable[str], models: Path | None, *, has_builtin_gguf: bool) -> None:
    """Exit if one of the `packages` lacks its extra, or if `models` are GGUF files and llama.cpp is missing.

    If only the built-in models lack llama.cpp, print a warning instead.
    """
    missing = {extra for package in packages if (extra := missing_extra(package))}
    has_files = models is not None and is_model_path(models)
    engine = missing_extra("roost.worker.engines.llama_server") if has_builtin_gguf or has_files else None
    if missing or (engine and has_files):
        print_stderr(missing_extras_message(missing | {engine} if engine else missing))
        raise typer.Exit(ExitCode.FAILED)
    if engine:
        print_stderr(f"warning: only the simulated models can run.\n{missing_extras_message({engine})}")


def checked_models(path: Path, parameter: str) -> Path:
    """Return the absolute path of the models, after checking that a folder has some and that a GGUF file is whole.

    The error names `parameter`. Needs the worker extra.
    """
    if not is_model_path(path):
        if path.suffix != ".toml" and path.is_file() and _is_binary(path):
            problem = "is neither a catalogue nor a GGUF file"
            raise typer.BadParameter(f"{path} {problem}", param_hint=parameter)
        return path.resolve()
    try:
        catalogue = read_catalogue(path, parameter)
        if path.is_file():  # in a folder, a broken file fails only its own requests
            read_validated_header(next(iter(catalogue)), path)
    except ModelLoadFailed as error:
        raise typer.BadParameter(f"{error}; download it again", param_hint=parameter) from error
    except CannotStart as error:
        raise typer.BadParameter(str(error).partition("): ")[2] or str(error), param_hint=parameter) from error
    return path.absolute()  # a symlink keeps its name, which is the model's name


def _is_binary(path: Path) -> bool:
    with path.open("rb") as file:
        return b"\0" in file.read(1024)
