"""`roost install-gpu`: replace the installed llama.cpp with the build for this machine's GPU, and put it back if that does not work."""

from __future__ import annotations

import asyncio
import importlib.metadata
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import typer

from roost.cli.exits import ExitCode
from roost.cli.gpu_builds import BUILDS, INDEX, choose_build
from roost.cli.installation import this_installation
from roost.cli.options import SERVE, examples
from roost.cli.runner import print_stderr, require_extras
from roost.cluster.errors import InvalidField

PACKAGE: Final = "xllamacpp"


class _InstallFailed(Exception):
    pass


def register(app: typer.Typer) -> None:
    shown = examples("roost install-gpu", "roost install-gpu --build vulkan --yes")
    app.command(name="install-gpu", rich_help_panel=SERVE, epilog=shown)(install_gpu)


def install_gpu(
    *,
    build: Annotated[
        str, typer.Option("--build", metavar="NAME", help=f"{', '.join(BUILDS)}. Default: the one for the driver.", show_default=False)
    ] = "",
    index: Annotated[str, typer.Option("--index", metavar="URL", help="A mirror with a package index for each build below it.")] = INDEX,
    yes: Annotated[bool, typer.Option("--yes", "-y", metavar="", help="Install without asking.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", metavar="", help="Only show what would be installed.")] = False,
) -> None:
    """Install the build of llama.cpp for this machine's GPU, and check it. If the check fails, the previous build is put back.

    Run it again after you upgrade Roost.
    """
    require_extras("roost.worker", "roost.worker.engines.llama_server")
    if not build and not _why_unusable():
        print("The installed llama.cpp already uses the GPU. To change the build, name one with --build.")
        return
    try:
        if build and build not in BUILDS:
            raise InvalidField("build", f"must be one of {', '.join(BUILDS)} (got {build!r:.80})")  # noqa: TRY301
        build, seen = (build, "") if build else choose_build(os.environ)
    except InvalidField as error:
        print_stderr(f"roost: a GPU build {error.problem}")
        raise typer.Exit(ExitCode.FAILED) from error
    installed, install = importlib.metadata.distribution(PACKAGE), this_installation().install_command()
    from_index = "--index" if install[0] == "uv" else "--index-url"  # uv's --index-url would yield to a configured index
    wanted = f"{PACKAGE}=={installed.version.partition('+')[0]}"
    commands = [[*install, "--force-reinstall", "--no-deps", "--only-binary", ":all:", from_index, f"{index.rstrip('/')}/{build}", wanted]]
    commands += [[*install, *BUILDS[build]]] * bool(BUILDS[build])
    print(
        f"{f'Found {seen}. ' if seen else ''}The {build} build is installed with:",
        *(f"  {shlex.join(each)}" for each in commands),
        sep="\n",
    )
    if dry_run or not (yes or _is_confirmed()):
        raise typer.Exit(ExitCode.OK if dry_run else ExitCode.FAILED)
    try:
        with _restored_on_error(Path(str(installed.locate_file("")))):
            _install(commands)
    except (_InstallFailed, OSError) as error:
        print_stderr(f"roost: {error}\nThe previous build of llama.cpp is in place. See docs/gpus.md, or try another --build.")
        raise typer.Exit(ExitCode.FAILED) from error
    print("llama.cpp now sees the GPU. Restart Roost to use it; `roost doctor --gpu` runs a model on it.")


def _is_confirmed() -> bool:
    if not sys.stdin.isatty():
        print_stderr("roost: nothing was installed; add --yes")
        return False
    return typer.confirm("Install it?", default=True)


def _install(commands: list[list[str]]) -> None:
    for command in commands:
        # Another index has the CPU build under the same version.
        hidden = ("PIP_EXTRA_INDEX_URL", "PIP_FIND_LINKS") if command is commands[0] else ()
        environment = {name: value for name, value in os.environ.items() if name not in hidden}
        sys.stdout.flush()
        if code := subprocess.run(command, env=environment, check=False).returncode:
            raise _InstallFailed(f"{Path(command[0]).name} exited with {code}")
    if why := _why_unusable():
        raise _InstallFailed(f"the check failed: {why}")


def _why_unusable() -> str:
    """Ask the installed llama.cpp for its GPUs, in a new process, as a worker does. Return "" if a worker would use them."""
    from roost.worker.gpu.discovery import CPU_BUILD, find_gpus  # noqa: PLC0415 - needs the worker's extra

    async def check() -> str:
        found = await find_gpus(os.environ)
        if found.reader is not None:
            await found.reader.close()
        return "" if found.is_builtin_on_gpu else "llama.cpp sees no GPU" if found.problem in ("", CPU_BUILD) else found.problem

    return asyncio.run(check())


@contextmanager
def _restored_on_error(site: Path) -> Iterator[None]:
    """Keep a copy of the installed package, and put it back after any error or Ctrl-C. That needs no network."""
    with tempfile.TemporaryDirectory(dir=site, prefix=".roost-") as backup:
        for folder in site.glob(f"{PACKAGE}*/"):
            shutil.copytree(folder, Path(backup, folder.name), symlinks=True)
        try:
            yield
        except BaseException:
            for folder in list(site.glob(f"{PACKAGE}*/")):
                shutil.rmtree(folder)
            for folder in list(Path(backup).iterdir()):
                folder.rename(site / folder.name)
            raise
