"""`roost pull`: add hub models to the running cluster, or download them to this machine."""

import asyncio
import shlex
import signal
import threading
from contextlib import aclosing, suppress
from typing import Annotated, Final

import typer

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import examples
from roost.cli.runner import print_stderr, run
from roost.cli.storage.fetch_progress import download_bar
from roost.cli.subcommands.services import exec_module
from roost.client.errors import ClusterUnreachable
from roost.client.pull import pull_model, update_command
from roost.cluster.errors import RoostError
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.listing import owners_of
from roost.cluster.models.sources import hub_source
from roost.cluster.names import printable, spelled
from roost.infra.process.addresses import is_loopback_host
from roost.infra.process.deployment import is_in_image

ASK_TIMEOUT_S: Final = 0.5  # Roost need not be running
LOAD_TIMEOUT_S: Final = 86_400.0  # a worker gives up a stalled download by itself


def register(app: typer.Typer) -> None:
    shown = examples("roost pull hf:Qwen/Qwen3-4B-GGUF:Q4_K_M", "roost pull my-model --models models.toml")
    app.command(epilog=shown)(pull)


@calls_cluster
def pull(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[MODEL...]", help="Such as hf:ORG/REPO:QUANT, or a catalogue's name.", show_default=False)
    ] = None,
    *,
    models: Annotated[str, typer.Option("--models", metavar="PATH", help="Catalogue with these names.", show_default=False)] = "",
    models_dir: Annotated[str, typer.Option("--models-dir", metavar="DIR", help="Folder to download to.", show_default=False)] = "",
    connection: Connection,
) -> None:
    """Add models from the hub to the running Roost, and wait until a worker has downloaded and loaded them.

    If Roost is not running, for the names in a models.toml, or with --models or --models-dir, only download them to this machine.
    Without names, download the whole catalogue.
    """
    sources = [hub_source(name) for name in names or ()]
    flags = [f"{flag}={value}" for flag, value in (("--models", models), ("--models-dir", models_dir)) if value]
    prepare = ["prepare", *flags, "--", *(names or ())]
    if names and not (flags or any(sources)) and asyncio.run(_are_found(connection, names)):
        print("Roost already serves this from a folder or another program's store, so there is nothing to download.")
        return
    if flags or not sources or not all(sources):
        exec_module("roost.worker", prepare)

    async def main() -> None:
        _interrupt_on_hangup()
        async with connection.client(long_timeout_s=LOAD_TIMEOUT_S) as client:
            try:
                await client.models()
            except ClusterUnreachable:
                if not all(is_loopback_host(str(each).rpartition(":")[0].strip("[]")) for each in connection.targets):
                    raise
                print_stderr("roost: Roost is not running, so this only downloads.")
                exec_module("roost.worker", prepare)
            for source in sources:
                name = names_of(source)[0]
                if update := await update_command(client, source):
                    print(printable(f"The hub has a newer revision of {name}. To roll it out, one replica at a time: {update}"))
                with download_bar(name, source) as show:
                    try:
                        async with aclosing(pull_model(client, source)) as steps:
                            async for step in steps:
                                show(*step)
                    except asyncio.CancelledError:
                        print_stderr(f"roost: {name} is incomplete; the same command resumes its download")
                        raise
                example = shlex.join(["roost", "generate", name, "Once upon a time"])
                hint = f"Under Compose, try: docker compose exec gateway {example}" if is_in_image() else f"Try: {example}"
                print(printable(f"{name} is ready. {hint}"))

    run(main)


async def _are_found(connection: Connection, names: list[str]) -> bool:
    """Return whether a running Roost has found models with all these names."""
    with suppress(RoostError):
        async with connection.client(timeout_s=ASK_TIMEOUT_S) as client:
            owners = owners_of(each for each in await client.models() if each.model.is_found)
        return all(spelled(name, owners) in owners for name in names)
    return False


def _interrupt_on_hangup() -> None:
    """Treat a closed terminal and SIGTERM as Ctrl-C, so that an incomplete model is withdrawn."""
    for number in (signal.SIGHUP, signal.SIGTERM):
        if signal.getsignal(number) is signal.SIG_DFL and threading.current_thread() is threading.main_thread():
            asyncio.get_running_loop().add_signal_handler(number, signal.raise_signal, signal.SIGINT)
