"""`roost serve`: serve models from this machine, in one process."""

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.local.login_units import launchd_agent, systemd_user_unit
from roost.cli.local.preconditions import check_installed, checked_models
from roost.cli.options import examples
from roost.cli.subcommands.start_options import (
    Adopt,
    host_option,
    memory_option,
    port_option,
    require_keys_option,
    state_dir_option,
    threads_option,
)
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import MAX_IDLE_S
from roost.cluster.models.sources import hub_source
from roost.cluster.quantities import means_no_limit, parse_duration
from roost.infra.model_folder import is_model_path
from roost.infra.process.addresses import is_loopback_host
from roost.infra.process.startup import python_module
lazy from roost.cli.local.one_process import run_services  # needs the services' extras
lazy from roost.cli.local.serve_settings import ServeOptions
lazy from roost.cli.local.served_models import ServedModels, discover

DEFAULT_IDLE = "30m"
_SOURCE_VARIABLES = ("ROOST_WORKER_MODELS", "ROOST_WORKER_ADOPT")


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples(
            "roost serve",
            "roost serve hf:Qwen/Qwen3-8B-GGUF:Q4_K_M",
            "roost serve Qwen3-8B-Q4_K_M.gguf",
            "roost serve ~/.ollama/models ~/.lmstudio/models --memory 12GB",
            "roost serve models.toml --host 0.0.0.0",
            "roost serve --adopt http://127.0.0.1:11434",
            "roost serve --print-unit > ~/.config/systemd/user/roost.service",
        ),
    )(serve)


def serve(
    models: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODELS...]",
            help="GGUF files, folders of them and hub names such as hf:ORG/REPO:Q4_K_M, or one models.toml. Files and folders "
            "are reloaded when they change, and a hub model is kept until `roost models remove`. Without a path: also the models of "
            "Ollama, LM Studio, llama.cpp and the Hugging Face cache, and the built-in ones. With hf:NAME and a --host other than "
            "loopback, those programs' folders are not served.",
            show_default=False,
        ),
    ] = None,
    *,
    adopt: Adopt = None,
    memory: Annotated[
        str | None, memory_option("Memory for models, GPUs included, such as 12GB. Default: the GPUs and 60% of the RAM.")
    ] = None,
    threads: Annotated[int | None, threads_option("the usable physical cores")] = None,
    idle_unload: Annotated[
        str,
        typer.Option(
            "--idle-unload", metavar="TIME", help="Unload a model that has been idle this long, unless its settings differ; or never."
        ),
    ] = DEFAULT_IDLE,
    print_unit: Annotated[
        bool,
        typer.Option("--print-unit", help="Print a systemd user unit, or on macOS a launchd agent, that runs this command at login."),
    ] = False,
    require_keys: Annotated[bool | None, require_keys_option()] = None,
    allow_pull: Annotated[
        bool, typer.Option("--allow-pull", help="Let callers without a key add and remove hub models, as with `ollama pull`.")
    ] = False,
    state_dir: Annotated[Path | None, state_dir_option("the log and the database", "serve")] = None,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Log at debug level, and also to the terminal.")] = False,
    host: Annotated[
        str | None,
        host_option("Bind address of the HTTP API; 0.0.0.0 admits other machines. Default: 127.0.0.1, where all other ports stay."),
    ] = None,
    port: Annotated[int | None, port_option("--port", "Port of the HTTP API (8080), or 0 for any. gRPC gets it + 1000.")] = None,
    console_port: Annotated[
        int | None, port_option("--console-port", "Port of the web console and /metrics. Default: 9180, or a free port if that is in use.")
    ] = None,
    coordinator_port: Annotated[
        int | None,
        port_option("--coordinator-port", "Port that other `roost` commands call. Default: 9000, or a free port if that is in use."),
    ] = None,
) -> None:
    """Serve models from this machine, with all its memory, cores and GPUs, until Ctrl-C.

    One process runs the HTTP API, the web console, the scheduler, the database and one worker. A model loads at its first request. It is
    unloaded after 30 idle minutes, or when another needs its memory. The services' variables (`ROOST_WORKER_*`, `ROOST_GATEWAY_*`,
    `ROOST_COORDINATOR_*`) set what has no flag here.
    """
    sources = [hub_source(each) for each in models or () if not os.path.lexists(each)]
    paths = [Path(each) for each in models or () if os.path.lexists(each) or not hub_source(each)]
    for path in paths:
        _check_path(path, is_alone=len(models or ()) == 1)
    idle_unload_s = _idle_seconds(idle_unload)
    if print_unit:
        values = {
            "--memory": memory,
            "--threads": threads,
            "--state-dir": state_dir and state_dir.absolute(),
            "--host": host,
            "--port": port,
        }
        values |= {"--console-port": console_port, "--coordinator-port": coordinator_port}
        values |= {"--idle-unload": None if idle_unload == DEFAULT_IDLE else idle_unload}
        switches = {"--require-keys": require_keys, "--no-require-keys": require_keys is False}
        switches |= {"--allow-pull": allow_pull, "--verbose": verbose}
        flags = [f"{flag}={value}" for flag, value in (*values.items(), *(("--adopt", url) for url in adopt or ())) if value is not None]
        _print_unit([*(str(path.absolute()) for path in paths), *filter(None, sources), *flags, *filter(switches.get, switches)])
        return
    services = ["roost.coordinator", "roost.gateway", "roost.worker"]
    if any(sources):
        services.append("roost.worker.engines.llama_server")
    check_installed(services, paths[0] if paths else None, has_builtin_gguf=not (models or adopt))
    paths = [checked_models(path, "MODELS") for path in paths]
    discovers = not (paths or adopt or any(map(os.environ.get, _SOURCE_VARIABLES)))
    if sources and not is_loopback_host(host or os.environ.get("ROOST_GATEWAY_HOST") or "127.0.0.1"):
        discovers = False  # other machines get only the models that were named
    served = None
    if discovers or sources or len(paths) > 1:
        served = ServedModels(discover(os.environ) if discovers else paths, list(dict.fromkeys(sources)))
    options = ServeOptions(
        models=paths[0] if paths and served is None else None,
        served=served,
        adopt=",".join(adopt or ()) or None,
        memory=memory,
        threads=threads,
        requires_keys=require_keys,
        allows_pull=allow_pull,
        idle_unload_s=idle_unload_s,
        state_dir=state_dir,
        is_verbose=verbose,
        host=host,
        port=port,
        console_port=console_port,
        coordinator_port=coordinator_port,
    )
    raise typer.Exit(run_services(options))


def _idle_seconds(text: str) -> float:
    try:
        seconds = 0.0 if means_no_limit(text) else parse_duration(text, "idle-unload")
    except InvalidField as error:
        raise typer.BadParameter(error.problem, param_hint="--idle-unload") from error
    if not 0 <= seconds <= MAX_IDLE_S:
        raise typer.BadParameter(f"must be a time such as 5m, of at most a year, or never (got {text!r:.80})", param_hint="--idle-unload")
    return seconds


def _print_unit(arguments: list[str]) -> None:
    command = [*python_module("roost.cli"), "serve", *arguments]
    if sys.platform == "darwin":
        print(launchd_agent(command, os.environ, str(Path.cwd()), str(Path.home())), end="")
    else:
        print(systemd_user_unit(command, os.environ, str(Path.cwd())), end="")


def _check_path(path: Path, *, is_alone: bool) -> None:
    if not os.path.exists(path):  # noqa: PTH110 - Path's raises PermissionError
        is_repository = len(path.parts) == 2 and not path.is_absolute() and path.suffix.lower() not in (".gguf", ".toml")
        problem = f"does not exist; for a model on the hub, write hf:{path if is_repository else 'ORG/REPO:QUANT'}"
    elif not os.access(path, os.R_OK):
        problem = "is not readable"
    elif path.is_fifo():
        problem = "is a pipe, which can be read only once; give a regular file"
    elif not (is_alone or is_model_path(path)):
        problem = 'is a models.toml, which must be the only argument; list folders in it with folders = ["PATH"]'
    else:
        return
    raise typer.BadParameter(f"{path} {problem}", param_hint="MODELS")
