"""Lifecycle of `roost up`: start a local cluster, send one demo request, show the status, stop, and print a summary."""

import asyncio
import json
import os
import shlex
import signal
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from roost.cli.exits import ExitCode
from roost.cli.extras import with_package_installed
from roost.cli.local.cluster import StartFailed, preparing, start, state_or_none, wait_listening, wait_on_disk, wait_registered
from roost.cli.local.process_specs import METRICS_TOKEN_FILE, SIDECAR_METRICS_OFFSET, WILDCARDS, ClusterOptions, ProcessSpec
from roost.cli.local.processes import Child, Processes, local_processes
from roost.cli.local.state_database import choose_database, remember_once_used
from roost.cli.output.devices import ready_lines
from roost.cli.output.json_views import generation_json, state_json
from roost.cli.output.screens import Screen, screen_for
from roost.cli.output.tables import console_for, summary_table, totals_line
from roost.cli.output.unfit_models import unfit_model_lines
from roost.cli.runner import Json, handle_signals, print_json, print_stderr
from roost.cli.subcommands.generate import stream_text
from roost.client.client import RoostClient
from roost.client.results import ClusterState
from roost.cluster.plurals import count_text
from roost.flow.schedulers import DEFAULT_TARGET
from roost.infra.auth.sign_in import needs_sign_in, sign_in_link
from roost.infra.files import FOLDER, PRIVATE_FOLDER, make_folder
from roost.infra.process.addresses import join
lazy from roost.gateway.text_client import Generation, TextClient

POLL_INTERVAL_S = 1.0  # poll interval while the cluster runs
DEFAULT_EXAMPLE_MODEL = "smollm2-135m-instruct"  # in the built-in catalogue
STATE_TIMEOUT_S = 1.0  # a slower local scheduler is shown as unreachable
FINAL_STATE_TIMEOUT_S = 0.5  # final state query on shutdown; on timeout, the summary uses the last polled state


@dataclass(frozen=True, slots=True)
class UpOptions:
    """The options of `roost up`.

    `duration_s` is how long to run the cluster; 0.0 means until Ctrl-C. `model` gets a demo request after startup; "" skips the demo.
    `gpu_steps` say how to use the GPUs that are hidden from the workers.
    """

    duration_s: float
    start_timeout_s: float
    log_dir: Path | None
    model: str
    prompt: str
    max_tokens: int
    as_json: bool
    gpu_steps: tuple[str, ...] = ()


@dataclass(slots=True)
class UpSummary:
    """Data collected during a run of `roost up` for its final summary."""

    started_at: float = 0.0
    ended_at: float = 0.0
    state: ClusterState | None = None
    first_generation: Generation | None = None
    ended_early: list[str] = field(default_factory=list)


class StopSignalHandler:
    """Handle SIGINT, SIGTERM and SIGHUP. The first signal starts a graceful stop; any further one kills all processes."""

    def __init__(self, watching: asyncio.Task[None], processes: Processes) -> None:
        self._watching = watching
        self._processes = processes
        self.count = 0

    def __call__(self) -> None:
        self.count += 1
        if self.count == 1:
            self._watching.cancel()
        else:
            self._processes.kill()


def example_model(state: ClusterState) -> str:
    """Pick a model for the example command: the built-in default, else a real model, else a simulated one."""
    ranked = sorted(state.models, key=lambda snapshot: (snapshot.model.name != DEFAULT_EXAMPLE_MODEL, snapshot.model.is_simulated))
    names = [snapshot.model.name for snapshot in ranked]
    return names[0] if names else "MODEL"


def make_log_dir(requested: Path | None) -> Path:
    """Create and return the log folder, a temporary one by default. Raises StartFailed."""
    if requested is not None:
        return ensure_folder(requested, "log-dir")
    try:
        place = Path(tempfile.gettempdir())
    except OSError as error:  # none of TMPDIR, /tmp and the working directory is writable
        raise StartFailed(f"log-dir: no writable temporary folder ({error.strerror or error}); choose one with --log-dir") from error
    return ensure_folder(place / f"roost-up-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}", "log-dir", PRIVATE_FOLDER)


def ensure_folder(folder: Path, option: str, mode: int = FOLDER) -> Path:
    """Create a folder if needed and return its resolved path. Raises StartFailed, naming `option`."""
    try:
        make_folder(folder, mode)
    except OSError as error:
        raise StartFailed(f"{option}: the folder {folder} cannot be created: {error.strerror}") from error
    return folder.resolve()


class ClusterLifecycle:
    """Run a local cluster from startup to the final summary."""

    def __init__(self, cluster: ClusterOptions, specs: tuple[ProcessSpec, ...], options: UpOptions) -> None:
        self._cluster = cluster
        self._specs = specs
        self._options = options
        self._run_summary = UpSummary()
        self._console = console_for(sys.stderr if options.as_json else sys.stdout)

    async def run(self) -> ExitCode:
        """Run the cluster and return the exit code. If startup or the demo request fails, stop all processes and re-raise."""
        log_dir = make_log_dir(self._options.log_dir)
        if self._cluster.record_dir:
            ensure_folder(Path(self._cluster.record_dir), "record")
        try:
            async with local_processes(log_dir) as processes:
                watching = asyncio.ensure_future(self._start_and_watch(processes))
                handler = StopSignalHandler(watching, processes)
                with handle_signals(handler, signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                    await asyncio.wait([watching])
                    if not watching.cancelled():
                        watching.result()
                    if handler.count < 2:
                        self._print_line("Stopping …")
                        await processes.stop()
        except StartFailed as failure:
            if failure.log_tail:
                print_stderr(failure.log_tail)
            raise
        self._print_summary(log_dir)
        if handler.count > 1:
            return ExitCode.INTERRUPTED
        return ExitCode.FAILED if self._all_exited else ExitCode.OK

    @property
    def _schedulers_text(self) -> str:
        workers, mode = self._cluster.workers, self._cluster.mode
        sidecars = count_text(workers, "sidecar")
        coordinators = f"{self._cluster.coordinators} coordinators" if self._cluster.has_etcd else "a coordinator"
        if not mode.has_coordinator:
            return sidecars
        return f"{coordinators}, {sidecars}" if mode.has_sidecars else coordinators

    def _metrics_urls(self, first_port: int) -> str:
        host, workers = self._cluster.dialled_host, self._cluster.workers
        sidecars = f", http://{host}:{first_port + SIDECAR_METRICS_OFFSET + 1}/metrics (its sidecar) and up"
        if not self._cluster.mode.has_sidecars:
            sidecars = ""
        if self._cluster.mode.has_coordinator:
            return f"http://{host}:{first_port}/metrics (coordinator) to port {first_port + workers} (worker-{workers}){sidecars}"
        return f"http://{host}:{first_port + 1}/metrics (worker-1) and up{sidecars}"

    def _console_url(self, first_port: int) -> str:
        """Return the URL of the coordinator's console or, in gossip mode, the first sidecar's. A gateway's console has more."""
        port = first_port if self._cluster.mode.has_coordinator else first_port + SIDECAR_METRICS_OFFSET + 1
        return f"http://{join(self._cluster.dialled_host, port)}/console/"

    @property
    def _all_exited(self) -> bool:
        return len(self._run_summary.ended_early) == len(self._specs)

    async def _start_and_watch(self, processes: Processes) -> None:
        async with TextClient(self._cluster.targets, timeout_s=STATE_TIMEOUT_S) as client:
            remembering = asyncio.create_task(self._remember_database())
            try:
                if self._options.model:
                    async with preparing(self._options.model, self._cluster.scheduler_models) as progress:
                        await self._start(processes, client)
                        steps = 0
                        async for line in progress:
                            self._print_line(line)
                            steps += 1
                    if steps > 1:  # a model that was on disk already has only its result
                        await wait_on_disk(client, self._options.model)
                    await self._first_request(client)
                else:
                    await self._start(processes, client)
                with screen_for(self._console) as screen:
                    await self._watch(processes, client, screen)
            finally:
                remembering.cancel()
                await asyncio.wait([remembering])
                if self._run_summary.started_at:
                    await self._record_final_state(client)

    async def _remember_database(self) -> None:
        if self._cluster.state_dir and self._cluster.mode.has_coordinator:
            folder = Path(self._cluster.state_dir)
            async with RoostClient(self._cluster.coordinator_addresses, timeout_s=STATE_TIMEOUT_S) as client:
                await remember_once_used(client, folder, choose_database(folder), has_gateway=False)

    async def _record_final_state(self, client: RoostClient) -> None:
        self._run_summary.ended_at = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(FINAL_STATE_TIMEOUT_S):
                self._run_summary.state = await state_or_none(client) or self._run_summary.state

    async def _start(self, processes: Processes, client: TextClient) -> None:
        workers = self._cluster.workers
        self._print_line(f"Starting {self._schedulers_text} and {count_text(workers, 'worker')}; logs in {processes.log_dir}")
        await start(processes, self._specs, self._cluster.host)
        with self._console.status(f"0 of {workers} workers have registered") as status:
            state = self._run_summary.state = await wait_registered(
                processes,
                client,
                timeout_s=self._options.start_timeout_s,
                on_progress=lambda live: status.update(f"{live} of {workers} workers have registered"),
            )
        if self._cluster.gateway_port:
            address = (self._cluster.dialled_host, self._cluster.gateway_port)
            await wait_listening(processes, address, timeout_s=self._options.start_timeout_s)
        self._run_summary.started_at = time.monotonic()
        self._print_line(f"Ready: {workers} of {workers} workers have registered. Cluster address: {self._cluster.coordinator_address}")
        for line in (*ready_lines(state), *self._options.gpu_steps):
            self._print_line(line)
        if self._cluster.host in WILDCARDS and self._cluster.is_open:
            port = self._cluster.client_port
            self._print_line(f"Address for other machines: {join(self._cluster.advertised_host, port)}; authentication is off")
        if self._cluster.gateway_port:
            self._print_line(f"OpenAI API: http://{self._cluster.gateway_address}/v1")
        if self._cluster.metrics_port is not None:
            self._print_line(f"Web console: {self._gateway_console() or self._console_url(self._cluster.metrics_port)}")
            self._print_line(f"Metrics: {self._metrics_urls(self._cluster.metrics_port)}")
        for line in unfit_model_lines(state.models):
            self._print_line(line)
        if self._cluster.requires_keys:
            self._print_line("Callers need a key: roost api-keys create NAME. So does the console: add --role operator.")
            self._print_line(f"Prometheus needs the token in {Path(self._cluster.state_dir, METRICS_TOKEN_FILE)}")
        if not self._options.model:
            self._print_line(f"Try: {self.command_line('generate', example_model(state), 'Once upon a time')}")

    def _gateway_console(self) -> str:
        """Return the URL of the gateway's console, as a sign-in link where it may not recognise the owner's browser."""
        url = self._cluster.gateway_console
        if url and self._cluster.state_dir and needs_sign_in(self._cluster.host):
            return sign_in_link(url, Path(self._cluster.state_dir, "gateway"))
        return url

    async def _first_request(self, client: TextClient) -> None:
        self._print_line(f"First request, to {self._options.model}: {self._options.prompt!r}")
        self._run_summary.first_generation = await stream_text(
            client,
            self._options.model,
            self._options.prompt,
            {"max_tokens": self._options.max_tokens},
            is_shown=not self._options.as_json,
            is_explained=True,
        )
        self._print_client_examples(self._options.model, self._options.prompt, self._options.max_tokens)
        self._print_line(f"Repeat it: {self.command_line('generate', self._options.model, self._options.prompt)}")

    def _print_client_examples(self, model: str, prompt: str, max_tokens: int) -> None:
        gateway = self._cluster.gateway_address
        if gateway:
            python = relative_to_cwd(sys.executable)
            self._print_line(f"With curl: {curl_line(gateway, model, prompt, max_tokens)}")
            self._print_line(f"With the OpenAI client: {openai_line(python, gateway, model, prompt, max_tokens)}")

    async def _watch(self, processes: Processes, client: RoostClient, screen: Screen) -> None:
        """Display the cluster state until the duration ends or all processes have exited."""
        ends_at = self._run_summary.started_at + (self._options.duration_s or float("inf"))
        while (now := time.monotonic()) < ends_at:
            for child in processes.reap():
                self._report_exit(child, screen)
            if self._all_exited:
                screen.line("All processes have exited.")
                return
            state = await state_or_none(client)
            self._run_summary.state = state or self._run_summary.state
            screen.show(state, now)
            await asyncio.sleep(min(POLL_INTERVAL_S, max(0.0, ends_at - time.monotonic())))

    def _report_exit(self, child: Child, screen: Screen) -> None:
        text = f"{child.spec.name} {child.status_text()}; it will not be restarted; the log is {child.log}"
        self._run_summary.ended_early.append(text)
        screen.line(text)

    def command_line(self, *words: str) -> str:
        """Build a `roost` command line that reaches this cluster from the current directory."""
        called = relative_to_cwd(sys.argv[0])
        own = called if Path(called).name == "roost" and not Path(called).is_absolute() else "roost"
        address = self._cluster.coordinator_address
        is_found = address == DEFAULT_TARGET and not self._cluster.has_etcd
        targets = self._cluster.targets[: self._cluster.coordinators]
        place = [] if is_found else [word for target in targets for word in ("--coordinator", target)]
        return shlex.join([own, *words, *place])

    def _print_line(self, text: str) -> None:
        self._console.print(text, markup=False, soft_wrap=True)

    def _print_summary(self, log_dir: Path) -> None:
        summary = self._run_summary
        if self._options.as_json:
            print_json(self._summary_json(log_dir))
            return
        self._print_line("Stopped.")
        if summary.started_at:
            self._print_line(f"Ran for {summary.ended_at - summary.started_at:.1f} s")
        if summary.state is not None:
            self._print_line(totals_line(summary.state))
            self._console.print(summary_table(summary.state.workers))
        for text in summary.ended_early:
            self._print_line(text)
        self._print_line(f"Logs: {log_dir}")

    def _summary_json(self, log_dir: Path) -> dict[str, Json]:
        summary = self._run_summary
        return {
            "coordinator": self._cluster.coordinator_address,
            "gateway": self._cluster.gateway_address or None,
            "targets": list(self._cluster.targets),
            "log_dir": str(log_dir),
            "ran_s": summary.ended_at - summary.started_at,
            "ended_early": list(summary.ended_early),
            "first_request": generation_json(summary.first_generation) if summary.first_generation is not None else None,
            "state": state_json(summary.state) if summary.state is not None else None,
        }


def relative_to_cwd(program: str) -> str:
    """Return `program` relative to the working directory if it is inside it, otherwise unchanged."""
    with suppress(OSError, ValueError):
        return str(Path(program).relative_to(Path.cwd()))
    return program


def curl_line(gateway: str, model: str, prompt: str, max_tokens: int) -> str:
    """Build a curl command that streams a completion from `gateway` (HOST:PORT)."""
    body = {"model": model, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "stream": True}
    return shlex.join(["curl", "-N", f"http://{gateway}/v1/completions", "-d", json.dumps(body, ensure_ascii=False)])


def openai_line(python: str, gateway: str, model: str, prompt: str, max_tokens: int) -> str:
    """Build a command that requests a completion with the `openai` package, and first installs that package if it is missing."""
    arguments = f"model={json.dumps(model)}, prompt={json.dumps(prompt)}, max_tokens={max_tokens}, temperature=0"
    program = (
        f'import openai; client = openai.OpenAI(base_url="http://{gateway}/v1", api_key="none"); '
        f"print(client.completions.create({arguments}).choices[0].text)"
    )
    return with_package_installed("openai", shlex.join([python, "-W", "ignore", "-c", program]))
