"""`roost install-gpu`: replace the installed llama.cpp with the build for this machine's GPU, and put it back if that does not work."""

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
from roost.cli.options import examples
from roost.cli.runner import print_stderr, require_extras
from roost.cluster.errors import InvalidField
from roost.cluster.gpu_status import GPU_LOST, remedy_for
lazy from roost.worker.gpu.compute_check import GpuMiscomputes, check_build  # needs the worker's extra
lazy from roost.worker.gpu.discovery import CPU_BUILD, find_gpus

PACKAGE: Final = "xllamacpp"


class _InstallFailed(Exception):
    pass


def register(app: typer.Typer) -> None:
    shown = examples("roost install-gpu", "roost install-gpu --build vulkan --yes")
    app.command(name="install-gpu", epilog=shown)(install_gpu)


def install_gpu(
    *,
    build: Annotated[
        str,
        typer.Option(
            "--build", metavar="NAME", help=f"{', '.join(BUILDS)}. Default: the one for the GPU and its driver.", show_default=False
        ),
    ] = "",
    index: Annotated[str, typer.Option("--index", metavar="URL", help="A mirror with a package index for each build below it.")] = INDEX,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Install without asking.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be installed.")] = False,
) -> None:
    """Install the build of llama.cpp for this machine's GPU, and check it. If the check fails, the previous build is put back.

    The check generates a few tokens on the GPU, and compares them with the CPU's. Run it again after you upgrade Roost.
    """
    require_extras("roost.worker", "roost.worker.engines.llama_server")
    try:
        if not build and not _why_unusable():
            print("The installed llama.cpp already computes on the GPU. To change the build, name one with --build.")
            return
    except _InstallFailed as error:
        print_stderr(f"roost: {error}")
        raise typer.Exit(ExitCode.FAILED) from error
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
    build_index = f"{index.rstrip('/')}/{build}"
    commands = [[*install, "--force-reinstall", "--no-deps", "--only-binary", ":all:", from_index, build_index, wanted]]
    if BUILDS[build]:
        commands.append([*install, *BUILDS[build]])
    print(
        f"{f'Found {seen}. ' if seen else ''}The {build} build is installed with:",
        *(f"  {shlex.join(each)}" for each in commands),
        sep="\n",
    )
    if dry_run or not (yes or _is_confirmed()):
        raise typer.Exit(ExitCode.OK if dry_run else ExitCode.FAILED)
    try:
        with _restored_on_error(Path(str(installed.locate_file("")))):
            _install(commands, build_index)
    except (_InstallFailed, OSError) as error:
        print_stderr(f"roost: {error}\nThe previous build of llama.cpp is in place. See docs/models/gpus.md, or try another --build.")
        raise typer.Exit(ExitCode.FAILED) from error
    print("llama.cpp now computes on the GPU. Restart Roost to use it; `roost doctor --gpu` runs a model on it.")


def _is_confirmed() -> bool:
    if not sys.stdin.isatty():
        print_stderr("roost: nothing was installed; add --yes")
        return False
    return typer.confirm("Install it?", default=True)


def _install(commands: list[list[str]], build_index: str) -> None:
    with tempfile.TemporaryDirectory() as nothing:
        # Other indexes have the CPU build under the same version. These variables also replace the values in pip.conf.
        only_the_build = {"PIP_EXTRA_INDEX_URL": build_index, "PIP_FIND_LINKS": nothing}
        for command in commands:
            sys.stdout.flush()
            environment = os.environ | (only_the_build if command is commands[0] else {})
            if code := subprocess.run(command, env=environment, check=False).returncode:
                raise _InstallFailed(f"{Path(command[0]).name} exited with {code}")
    if why := _why_unusable():
        raise _InstallFailed(f"the check failed: {why}")


def _why_unusable() -> str:
    """Have the installed llama.cpp find the GPUs and compute on them, in new processes, as a worker does. Return "" if it can.

    Raises _InstallFailed if a GPU is lost.
    """

    async def check() -> str:
        found = await find_gpus(os.environ)
        if found.reader is not None:
            await found.reader.close()
        if found.status.state == GPU_LOST:  # no build helps, and the trial would pass on the CPU
            raise _InstallFailed(f"{found.problem}; {remedy_for(found.status.problem)}")
        if not found.is_builtin_on_gpu:
            return "llama.cpp sees no GPU" if found.problem in ("", CPU_BUILD) else found.problem
        print_stderr("Checking that llama.cpp computes on the GPU. The first time, the driver may compile for a few minutes.")
        try:
            await check_build(found, os.environ)
        except GpuMiscomputes as error:
            return str(error)
        return ""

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
