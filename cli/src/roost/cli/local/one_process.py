"""Run the coordinator, the worker and the gateway of `roost serve` on one event loop. They call each other over loopback, as in a cluster.

They start in that order, so the API's port opens only when requests can be served. They stop in reverse, so the last records are stored.
"""

import asyncio
import logging
import os
import shlex
import signal
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Final

import uvloop
from prometheus_client import CollectorRegistry

from roost.cli.local.cluster import state_or_none
from roost.cli.local.lifecycle import example_model
from roost.cli.local.process_specs import LOOPBACK, WILDCARDS
from roost.cli.local.serve_settings import ServeOptions, ServeSettings, serve_settings
from roost.cli.local.served_models import ServedModels
from roost.cli.local.state_database import remember_once_used
from roost.cli.output.devices import ready_lines
from roost.cli.runner import print_stderr
from roost.cli.storage.fetch_progress import DownloadProgress
from roost.client.client import RoostClient
from roost.client.pull import add_model
from roost.client.results import ClusterState
from roost.cluster.config_entries import SERVED_FILE
from roost.cluster.errors import InvalidField, ModelLoadFailed, RoostError
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.listing import listed, owners_of
from roost.cluster.names import printable
from roost.cluster.worker_state import Liveness
from roost.coordinator.app import coordinator
from roost.flow.schedulers import DEFAULT_TARGET
from roost.gateway.app import RunningGateway, gateway
from roost.gateway.settings import GatewaySettings
from roost.infra.auth.sign_in import needs_sign_in, sign_in_link
from roost.infra.catalogue_file import truncate_names
from roost.infra.files import PRIVATE_FOLDER, locked, make_folder
from roost.infra.process.addresses import is_loopback_host, join, reachable_host
from roost.infra.process.lifecycle import Signals, freeze_after_start, reloading, run
from roost.infra.process.startup import EXIT_CANNOT_START, CannotStart
from roost.infra.settings import warn_of_misspelt
from roost.infra.telemetry.logs import LogSink, configure, get_logger
from roost.worker.app import RunningWorker, worker
from roost.worker.settings import WorkerSettings
from roost.worker.tasks import until

LOG_FILE: Final = "serve.log"
MAX_LOG_BYTES: Final = 20_000_000  # about 80,000 requests
LOG_CHECK_S: Final = 60.0
DOWNLOAD_POLL_S: Final = 1.0
READY_POLL_S: Final = 0.02
RELOAD_WAIT_S: Final = 10.0
RESTART_RETRY_S: Final = 2.0
MODELS_SHOWN: Final = 5


def run_services(options: ServeOptions) -> int:
    """Serve until SIGINT, SIGTERM or SIGHUP, and return the exit code. A problem that prevents the start prints one line."""
    log_file = options.folder / LOG_FILE
    stops_on_hangup = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN  # as it is under `nohup`
    try:
        with _owning(options.folder):
            if options.served is not None:
                options.served.write(options.folder / SERVED_FILE, options.served.listed_in(options.folder / SERVED_FILE))
            settings = serve_settings(options)
            if options.served is not None:
                options.served.download(settings.worker)
            echo_level = logging.DEBUG if options.is_verbose else logging.WARNING
            configure("serve", verbose=options.is_verbose, log_format=settings.gateway.log_format, log_file=log_file, echo_level=echo_level)
            for each in settings:
                warn_of_misspelt(type(each), os.environ)
            return run(partial(_serve, settings, options, stops_on_hangup=stops_on_hangup), loop_factory=uvloop.new_event_loop)
    except (CannotStart, InvalidField) as error:
        print_stderr(f"roost: {error}")
        return EXIT_CANNOT_START


@contextmanager
def _owning(folder: Path) -> Iterator[None]:
    """Create the state folder, and keep a second `roost serve` out of it. Raises CannotStart."""
    with ExitStack() as stack:
        try:
            make_folder(folder, PRIVATE_FOLDER)
            stack.enter_context(locked(folder / "running.lock"))
        except BlockingIOError:
            fix = "stop it, or give this one its own --state-dir and --port"
            raise CannotStart(f"another `roost serve` or `roost up` is running from {folder}; {fix}") from None
        except OSError as error:
            raise CannotStart(f"the folder {folder} cannot be used: {error.strerror}; choose another with --state-dir") from error
        yield


async def _serve(settings: ServeSettings, options: ServeOptions, signals: Signals, *, stops_on_hangup: bool) -> None:
    stop_worker, log_file = asyncio.Event(), options.folder / LOG_FILE
    async with (
        coordinator(settings.coordinator, warmup_s=0, is_one_machine=True) as scheduler,
        reloading(asyncio.Event(), scheduler.reload, scheduler.reload.is_due),
        asyncio.TaskGroup() as tasks,
    ):
        settings = settings.connected_to(scheduler.port)
        background = [tasks.create_task(_rotate(log_file)), tasks.create_task(_remember_database(settings, log_file.parent))]
        if stops_on_hangup:
            background.append(tasks.create_task(_stop_on_hangup(signals)))
        unusable: set[str] = set()
        registries = [scheduler.registry]
        working = tasks.create_task(_run_worker(settings.worker, stop_worker, unusable, registries, options.idle_unload_s))
        ready = await until(signals.stop, _get_ready(settings.worker, options.served or ServedModels(), options.folder))
        if ready is None:
            working.cancel()
        else:
            async with gateway(settings.gateway, grpc_host=LOOPBACK, other_metrics=registries, is_one_machine=True) as running:
                freeze_after_start()
                get_logger().info("serve_started", http_port=running.http_port, grpc_port=running.port, coordinator_port=scheduler.port)
                with suppress(OSError):  # serving does not depend on a reader of stdout
                    print(
                        printable("\n".join(_summary(settings.gateway, running, ready[0], _example(*ready, unusable), log_file))),
                        flush=True,
                    )
                await signals.stop.wait()
        stop_worker.set()
        for task in background:
            task.cancel()
    get_logger().info("serve_stopped")


async def _run_worker(
    settings: WorkerSettings, stop: asyncio.Event, unusable: set[str], registries: list[CollectorRegistry], idle_unload_s: float
) -> None:
    """Run the worker until `stop`. Add to `unusable` its models that cannot generate text, and make its metrics the second of `registries`.

    After `roost restart`, replace it with a new one, while the gateway holds the arriving requests. If that cannot start, keep trying.
    """
    has_run, problem = False, ""
    while not stop.is_set():
        try:
            async with worker(settings) as running, reloading(asyncio.Event(), running.reload, running.reload.is_due):
                runtime, has_run, problem = running.runtime, True, ""
                registries[1:] = [running.registry]
                get_logger().info("worker_started", node_id=running.node_id, memory_bytes=runtime.core.cache.budget_bytes)
                runtime.core.commands.default_idle_s = idle_unload_s
                unusable.update(_unusable_models(runtime.core.catalogue, runtime.core.cache.budget_bytes))
                checking = asyncio.create_task(_find_damaged_files(running, unusable))
                showing = asyncio.create_task(_show_downloads(running))
                try:
                    await until(stop, runtime.restart.wait_until_due(runtime.wait_idle))
                finally:
                    checking.cancel()
                    showing.cancel()
        except (CannotStart, InvalidField) as error:
            if not has_run:
                raise
            if str(error) != problem:
                get_logger().error("worker_not_restarted", why=f"{error}; it starts once that is corrected")
            problem = str(error)
            await until(stop, asyncio.sleep(RESTART_RETRY_S))


def _unusable_models(specs: Iterable[ModelSpec], budget_bytes: int) -> Iterator[str]:
    """Yield the models that cannot generate text, and warn of each GGUF model whose file is unusable."""
    for spec in specs:
        is_too_large = spec.has_file and spec.memory_bytes > budget_bytes  # the worker warns of that
        if spec.has_file and spec.source.startswith("path:") and not spec.context_bytes:
            why = f"{spec.source} is missing or not valid GGUF"
            if not spec.source.startswith(("path:/", "path:~")):
                why += "; a relative path starts at ROOST_MODELS_DIR"
            get_logger().warning("model_cannot_load", model=spec.name, why=why)
        elif not (is_too_large or spec.is_encoder or "pooling" in spec.options):
            continue
        yield spec.name


async def _find_damaged_files(running: RunningWorker, unusable: set[str]) -> None:
    """Check the whole header of each model's file, also of those that come later. That is too slow to delay the start for."""
    recipes = running.runtime.preparation.recipes
    unchecked: asyncio.Queue[str] = asyncio.Queue()
    recipes.watch_entries(unchecked.put_nowait)
    for spec in recipes.catalogue:
        if spec.name not in unusable:
            unchecked.put_nowait(spec.name)
    while True:
        name = await unchecked.get()
        try:
            if name in recipes and recipes[name].facts.file is not None and not recipes.is_damaged(name):
                await running.reload.check_model(name)
        except ModelLoadFailed as error:
            get_logger().warning("model_cannot_load", model=name, why=error.why)
            unusable.add(name)


async def _show_downloads(running: RunningWorker) -> None:
    """Print the progress of each download, since an HTTP client that waits for one sees nothing."""
    lines: dict[str, DownloadProgress] = {}
    while True:
        await asyncio.sleep(DOWNLOAD_POLL_S)
        lines = {name: lines.get(name) or DownloadProgress(name, _print_later) for name in running.runtime.core.tiers.fetches}
        for name, progress in lines.items():
            stored = running.reporter.state().stored.get(name)
            if stored is not None:
                progress.show(running.node_id, stored.done_bytes, stored.size_bytes)


def _print_later(line: str) -> None:
    """Print on stderr from another thread, so that a stalled terminal does not stop the event loop."""
    _stderr().write(printable(line))


@cache
def _stderr() -> LogSink:
    return LogSink()


async def _get_ready(settings: WorkerSettings, served: ServedModels, folder: Path) -> tuple[ClusterState, list[str]]:
    """Wait for the worker, and add the hub's models. Return the state, and the names of those models."""
    async with RoostClient(settings.coordinator, tls=settings.coordinator_tls) as client:
        state, names = await _wait_for_worker(client), []
        unkept = served.listed_in(folder / SERVED_FILE)
        for source in [each for each in served.sources if each not in unkept]:
            try:
                names.append((await add_model(client, source))[0])
            except RoostError as error:
                get_logger().warning("model_not_kept", model=source, why=f"{error}; it is served only while `roost serve` names it")
                unkept.append(source)
        if unkept:
            served.write(folder / SERVED_FILE, unkept)
            names += [names_of(source)[0] for source in unkept]
            await _wait_until_listed(client, names)
        return await _wait_for_worker(client) if names else state, names


async def _wait_until_listed(client: RoostClient, names: Sequence[str]) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(RELOAD_WAIT_S):
            while not owners_of(await client.models()).keys() >= set(names):  # noqa: ASYNC110 - the file is polled too
                await asyncio.sleep(READY_POLL_S)


async def _wait_for_worker(client: RoostClient) -> ClusterState:
    """Wait until the worker has reported, and has the database's models."""
    while True:
        state = await state_or_none(client)
        if state is not None and any(each.liveness is Liveness.LIVE for each in state.workers):
            status = await client.admin.status()
            if status.problem or any(
                each.is_refusing or not each.is_behind for each in status.subscribers if each.subscriber.role == "worker"
            ):
                return state
        await asyncio.sleep(READY_POLL_S)


def _example(state: ClusterState, asked_for: Sequence[str], unusable: Collection[str]) -> str:
    """Return a model to try, at best one that the user has named, or ""."""
    models = [each for each in listed(state.models) if each.model.engine and each.model.group is None and not each.model.base]
    models = [each for each in models if each.model.name not in unusable and not each.model.cannot_generate]
    named = [name for name in asked_for if any(name in each.names for each in models)]
    if named or not models:
        return next(iter(named), "")
    return example_model(replace(state, models=tuple(models)))


async def _remember_database(settings: ServeSettings, folder: Path) -> None:
    async with RoostClient(settings.worker.coordinator, tls=settings.worker.coordinator_tls) as client:
        await remember_once_used(client, folder, settings.coordinator.database)


async def _stop_on_hangup(signals: Signals) -> None:
    await signals.hangup.wait()
    signals.stop.set()


async def _rotate(log_file: Path) -> None:
    """Move a full log to FILE.1. The log's writer then starts a new file."""
    while True:
        with suppress(OSError):
            if log_file.stat().st_size > MAX_LOG_BYTES:  # noqa: ASYNC240 - a local file, once a minute
                log_file.replace(f"{log_file}.1")  # noqa: ASYNC240
        await asyncio.sleep(LOG_CHECK_S)


def _summary(settings: GatewaySettings, running: RunningGateway, state: ClusterState, example: str, log_file: Path) -> Iterator[str]:
    def url(host: str, port: int, *, has_tls: bool) -> str:
        return f"{'https' if has_tls else 'http'}://{join(host, port)}"

    names = sorted(each.model.name for each in listed(state.models))
    yield f"Models:   {', '.join(truncate_names(names, MODELS_SHOWN)) or 'none yet'}"
    yield from (line.replace("Device: ", "Device:   ", 1) for line in ready_lines(state))
    yield f"API:      {url(reachable_host(settings.host), running.http_port, has_tls=settings.tls is not None)}/v1"
    console_host = WILDCARDS.get(settings.metrics_host, settings.metrics_host)
    console = f"{url(console_host, running.metrics_port, has_tls=settings.metrics_tls)}/console/"
    if settings.state_dir is not None and needs_sign_in(settings.metrics_host) and not settings.has_credentials:
        console = sign_in_link(console, settings.state_dir)
    yield f"Console:  {console}"
    yield f"Log:      {log_file}"
    if settings.cluster != DEFAULT_TARGET:
        yield f"For other `roost` commands: export ROOST_COORDINATOR={settings.cluster}"
    if settings.requires_keys:
        yield "Callers need a key: roost api-keys create NAME"
        yield f"So does the console: add --role operator. Prometheus needs the token in {settings.metrics_token_file}"
    elif not (is_loopback_host(settings.host) or settings.access.authenticates):
        yield "Anyone who can reach the API can use the models, because keys are turned off."
    yield f"Ready. Try: {shlex.join(['roost', 'generate', example, 'Once upon a time'])}" if example else "Ready."
