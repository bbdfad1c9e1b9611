"""`roost up`: run a complete cluster on this machine."""

from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from roost.cli.exits import ExitCode
from roost.cli.extras import missing_extra
from roost.cli.local import etcd
from roost.cli.local.gateway_ports import with_free_gateway_ports
from roost.cli.local.lifecycle import ClusterLifecycle, UpOptions
from roost.cli.local.preconditions import check_installed, checked_models
from roost.cli.local.process_specs import BASE_GOSSIP_PORT, BASE_SIDECAR_PORT, ClusterOptions, Mode, cluster_processes
from roost.cli.options import examples, not_negative, positive
from roost.cli.runner import print_stderr, run
from roost.cli.subcommands.start_options import (
    PORTS_PANEL,
    Adopt,
    host_option,
    memory_option,
    port_option,
    require_keys_option,
    state_dir_option,
    threads_option,
)
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.sizes import missing_unit
from roost.infra.files import PRIVATE_FOLDER, locked, make_folder, state_home
from roost.infra.process.addresses import is_loopback_host, reachable_host
from roost.infra.process.memory_limit import SHARED_MEMORY
lazy from roost.cli.local.gpus import divide_gpus  # needs the worker extra

WORKERS = 3
COORDINATOR_PORT = 9000
GATEWAY_PORT = 8080
BASE_WORKER_PORT = 8000
BASE_METRICS_PORT = 9100
SIMULATED_MEMORY = "80GB"  # matches the GPUs on which the published speeds were measured
PROMPT = "Once upon a time"
MAX_TOKENS = 32  # keeps the first request short
FIRST_REQUEST_PANEL = "First request"


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples(
            "roost up",
            'roost up --model smollm2-135m-instruct --prompt "The capital of France is the city of"',
            "roost up --workers 2 --memory 300MB --duration 30",
            "roost up --models ~/.lmstudio/models --threads 4",
            "roost up --simulated --workers 8",
            "roost up --coordinators 3 --mode hybrid",
        )
        + "\n\nCtrl-C stops everything within 5 s and exits with 0; a second one kills immediately and exits with 130.",
    )(up)


def up(
    *,
    workers: Annotated[
        int | None,
        typer.Option(
            "--workers",
            "-n",
            metavar="N",
            help=f"Worker processes, 1-64. Default: {WORKERS}, or 1 with --adopt or with models that run on a GPU.",
            show_default=False,
        ),
    ] = None,
    mode: Annotated[
        Mode,
        typer.Option(
            "--mode",
            help="Scheduling mode: a coordinator (central), a sidecar per worker (gossip), or a coordinator with gossip fallback (hybrid).",
        ),
    ] = Mode.CENTRAL,
    coordinators: Annotated[
        int, typer.Option("--coordinators", metavar="N", help="Number of coordinators; several elect a leader through etcd.")
    ] = 1,
    duration: Annotated[
        float,
        typer.Option(
            "--duration", metavar="S", callback=not_negative, help="Seconds to run once ready; 0: until Ctrl-C.", show_default=False
        ),
    ] = 0.0,
    policy: Annotated[str, typer.Option("--policy", metavar="NAME", help="Placement policy.", show_default=False)] = "",
    models: Annotated[
        Path | None,
        typer.Option(
            "--models",
            metavar="PATH",
            exists=True,
            readable=True,
            help="A catalogue (models.toml), a folder of GGUF files or one such file, to serve instead of the built-in models.",
        ),
    ] = None,
    adopt: Adopt = None,
    simulated: Annotated[
        bool,
        typer.Option(
            "--simulated",
            help=f"Use simulated models (no weights, fake output, published speeds) on workers with {SIMULATED_MEMORY} each.",
        ),
    ] = False,
    memory: Annotated[
        str,
        memory_option(
            "Model memory per worker, GPUs included, such as 300MB; or RAM for all together, such as shared:12GB. "
            "By default the workers share the GPUs and 60% of the RAM."
        ),
    ] = "",
    threads: Annotated[int | None, threads_option("all usable physical cores")] = None,
    slots: Annotated[
        int | None,
        typer.Option(
            "--slots", metavar="N", help="Most concurrent requests per worker; default: as many as its models batch.", show_default=False
        ),
    ] = None,
    aging: Annotated[
        float | None,
        typer.Option(
            "--aging",
            metavar="S",
            callback=positive,
            help="Seconds of waiting that raise a request's priority by 1, in every scheduler and on every worker.",
            show_default=False,
        ),
    ] = None,
    log_dir: Annotated[
        Path | None,
        typer.Option(
            "--log-dir",
            metavar="DIR",
            file_okay=False,
            help="Folder for the per-process log files. Default: a new temporary folder.",
            show_default=False,
        ),
    ] = None,
    state_dir: Annotated[Path | None, state_dir_option("the database", "up-PORT")] = None,
    require_keys: Annotated[bool | None, require_keys_option("ROOST_GATEWAY_REQUIRE_KEYS")] = None,
    record: Annotated[
        Path | None,
        typer.Option(
            "--record",
            metavar="DIR",
            file_okay=False,
            resolve_path=True,
            help="Folder for each scheduler's decision recording (coordinator.jsonl, sidecar-1.jsonl, ...); see `roost replay`.",
            show_default=False,
        ),
    ] = None,
    model: Annotated[
        str,
        typer.Option(
            "--model",
            metavar="MODEL",
            help="Send a first request to this model once the cluster is ready.",
            show_default=False,
            rich_help_panel=FIRST_REQUEST_PANEL,
        ),
    ] = "",
    prompt: Annotated[
        str, typer.Option("--prompt", metavar="TEXT", help="Prompt of the first request.", rich_help_panel=FIRST_REQUEST_PANEL)
    ] = PROMPT,
    max_tokens: Annotated[
        int,
        typer.Option(
            "--max-tokens", metavar="N", help="Maximum tokens to generate; 0: the model's default.", rich_help_panel=FIRST_REQUEST_PANEL
        ),
    ] = MAX_TOKENS,
    host: Annotated[str, host_option("Bind address of all processes. 0.0.0.0 admits other machines, which then need a key.")] = "127.0.0.1",
    advertise: Annotated[
        str,
        typer.Option(
            "--advertise",
            metavar="HOST",
            help="Name or address by which clients reach the workers. Default: --host, "
            "or this machine's network address if that is 0.0.0.0.",
            show_default=False,
            rich_help_panel=PORTS_PANEL,
        ),
    ] = "",
    coordinator_port: Annotated[
        int, port_option("--coordinator-port", "gRPC port of the coordinator; further coordinators use the following ports.")
    ] = COORDINATOR_PORT,
    gateway_port: Annotated[
        int | None,
        port_option(
            "--gateway-port",
            f"Port of the HTTP API; gRPC uses PORT + 1000. 0: no gateway. Default: {GATEWAY_PORT}, or a free port if that is in use.",
        ),
    ] = None,
    base_worker_port: Annotated[int, port_option("--base-worker-port", "Worker i (from 1) listens on PORT + i.")] = BASE_WORKER_PORT,
    base_metrics_port: Annotated[
        int, port_option("--base-metrics-port", "Metrics port of the coordinator; worker i uses PORT + i, its sidecar PORT + 100 + i.")
    ] = BASE_METRICS_PORT,
    base_gossip_port: Annotated[int, port_option("--base-gossip-port", "Sidecar i (from 1) gossips on PORT + i.")] = BASE_GOSSIP_PORT,
    base_sidecar_port: Annotated[int, port_option("--base-sidecar-port", "Sidecar i serves gRPC on PORT + i.")] = BASE_SIDECAR_PORT,
    metrics: Annotated[
        bool,
        typer.Option(
            "--metrics/--no-metrics",
            help="Serve metrics on the ports above; --no-metrics uses arbitrary free ports instead.",
            show_default=False,
            rich_help_panel=PORTS_PANEL,
        ),
    ] = True,
    start_timeout: Annotated[
        float, typer.Option("--start-timeout", metavar="S", callback=positive, help="Seconds to wait for all workers to be ready.")
    ] = 180.0,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Enable verbose logging in all processes.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object at the end on stdout; the rest goes to stderr.")] = False,
) -> None:
    """Run a local cluster of real processes and show its status until Ctrl-C.

    Its workers share the machine: a model may use all of their memory, and all cores.
    """
    runs_builtin_gguf = models is None and not (simulated or adopt or _is_builtin_simulated(model))
    if coordinators > 1 and not etcd.is_installed():
        print_stderr(f"roost: {etcd.INSTALL_HINT}")
        raise typer.Exit(ExitCode.FAILED)
    wanted = {"roost.worker": True, "roost.coordinator": mode.has_coordinator, "roost.gossip": mode.has_sidecars}
    packages = list(filter(wanted.get, wanted))
    check_installed(packages, models, has_builtin_gguf=runs_builtin_gguf)
    if simulated and models is not None:
        raise typer.BadParameter("give --simulated or --models, not both")
    catalogue = "" if models is None else checked_models(models, "--models")
    if problem := missing_unit(memory):
        print_stderr(f"warning: --memory: {problem}")

    async def main(etcd_dir: str) -> ExitCode:
        default_workers = 1 if adopt else WORKERS
        count, gpus, notes, gpu_steps = await divide_gpus(models, workers, default_workers, is_simulated=simulated, adopts=bool(adopt))
        http_port = GATEWAY_PORT if gateway_port is None else gateway_port
        # Simulated weights take no real memory, so workers started for such a model need not share the machine's.
        is_shared = count > 1 and not (models is None and _is_builtin_simulated(model))
        default_memory = SHARED_MEMORY if is_shared else "0"
        cluster = ClusterOptions(
            workers=count,
            host=host,
            coordinator_port=coordinator_port,
            base_worker_port=base_worker_port,
            metrics_port=base_metrics_port if metrics else None,
            models=str(files("roost.cluster").joinpath("simulated.toml") if simulated else catalogue),
            policy=policy,
            memory=memory or (SIMULATED_MEMORY if simulated else default_memory),
            host_memory="" if memory or simulated else "0",
            gpus=gpus,
            slots=slots,
            threads=threads,
            advertised_host=advertise or reachable_host(host),
            is_verbose=verbose,
            mode=mode,
            base_gossip_port=base_gossip_port,
            base_sidecar_port=base_sidecar_port,
            coordinators=coordinators,
            etcd_dir=etcd_dir,
            record_dir=str(record or ""),
            aging_s=aging,
            state_dir=str(state_dir or state_home() / f"up-{coordinator_port}") if mode.has_coordinator else "",
            requires_keys=not is_loopback_host(host) if require_keys is None else require_keys,
            adopt=",".join(adopt or ()),
            gateway_port=http_port if missing_extra("roost.gateway") is None else 0,
        )
        if cluster.gateway_port and gateway_port is None:
            cluster, messages = with_free_gateway_ports(cluster)
            notes += messages
        for note in notes:
            print_stderr(note)
        options = UpOptions(duration, start_timeout, log_dir, model, prompt, max_tokens, as_json, gpu_steps)
        with ExitStack() as held:
            with suppress(OSError):  # it only keeps `roost serve` out; the coordinator reports an unusable folder
                if cluster.state_dir:
                    make_folder(Path(cluster.state_dir), PRIVATE_FOLDER)
                    held.enter_context(locked(Path(cluster.state_dir, "running.lock")))
            return await ClusterLifecycle(cluster, cluster_processes(cluster), options).run()

    with TemporaryDirectory(prefix="roost-etcd-") if coordinators > 1 else nullcontext("") as etcd_dir:
        run(partial(main, etcd_dir), as_json=as_json)


def _is_builtin_simulated(model: str) -> bool:
    return model in builtin_catalogue() and builtin_catalogue().get(model).is_simulated
