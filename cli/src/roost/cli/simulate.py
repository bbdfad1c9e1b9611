"""`roost simulate`: run one simulation and print a summary table."""

import json
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from itertools import cycle
from pathlib import Path
from time import monotonic, process_time
from typing import Annotated, NamedTuple, NoReturn

import typer

from roost.cli.output.table import TextTable
from roost.cli.output.tables import console_for_stdout
from roost.cli.typed_options import TypedCommand
from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import MAX_GPUS, Holding
from roost.cluster.names import printable
from roost.cluster.plurals import count_text
from roost.scheduler.registry import DEFAULT_POLICY, policy_names
from roost.sim.batching.server import BATCHING_SLOTS, BatchingServer
from roost.sim.checks import PLANES
from roost.sim.faults import Fault, kill_coordinator, kill_worker, restart_coordinator, restart_worker
from roost.sim.load.arrivals import Arrivals, ClosedLoop, closed_loop, gamma, poisson
from roost.sim.load.clients import Delays
from roost.sim.load.distributions import exponential, zipf
from roost.sim.planes.report_links import Reports
from roost.sim.prefix_trace import DEFAULT_AGENTS, PrefixTrace, TracedRequest, requests_in
from roost.sim.run import Run
from roost.sim.simulation import Simulation
from roost.sim.summary import Summary, evenness, mean_by_worker, summarize
from roost.sim.trace_files.formats import TraceRow
from roost.sim.trace_files.table import UnreadableTrace
from roost.sim.traces import Skew, models_of, read_any_trace, round_robin, scaled, skew_of, stripe
from roost.sim.workers.gpus import GPU_BYTES
from roost.sim.workers.models import equal_models, named_models
from roost.sim.workload import Ask, trace_asks

USAGE = 2  # exit code for invalid arguments
PROGRESS_EVERY_S = 0.25
LAN = Delays(ask_s=0.001, send_s=0.0005, reply_s=0.0005)
GB = 1_000_000_000
CACHE_MODELS = 4  # default for workers without GPUs
MODEL_GB = 16.06  # the model for which the simulated speeds are given
SLOTS = 4
DURATION_S = 60.0
AGENTS_DURATION_S = 1800.0  # long enough for conversations to fill the caches
AGENT_PROMPT_TOKENS = 400_000  # the longest that leaves space for a response in the default server's cache


EXAMPLES = """Examples:

  roost simulate --mode gossip --workers 20 --duration 60                 a cluster without a coordinator

  roost simulate --policy least-loaded --cache-models 4 --models 27       the cost of ignoring model placement

  roost simulate --mode hybrid --kill-coordinator 20 --restart-coordinator 40

  roost simulate --gpus 4 --gpu-gb 24 --model-gpus 1,1,2                  every third model is split over 2 GPUs

  roost simulate --trace arena27_trace.csv --workers 10 --json            replay a trace; formats: docs/internals/simulator.md

The same arguments and seed give bit-identical results."""


def build_app() -> typer.Typer:
    """Build the Typer app, which has only the `simulate` command."""
    app = typer.Typer(add_completion=False, pretty_exceptions_show_locals=False, context_settings={"help_option_names": ["-h", "--help"]})
    app.command(name="simulate", cls=TypedCommand, epilog=EXAMPLES)(simulate)
    return app


def main() -> None:
    """Run the command. `roost simulate` execs `python -m roost.cli.simulate`, which calls this."""
    arguments = sys.argv[1:]
    build_app()(arguments[1:] if arguments[:1] == ["simulate"] else arguments, prog_name="roost simulate")


def simulate(
    mode: Annotated[str, typer.Option(help=f"Scheduling mode: {', '.join(PLANES)}.")] = "central",
    workers: Annotated[int, typer.Option(min=1, max=20_000, help="Number of workers.")] = 10,
    slots: Annotated[
        int | None,
        typer.Option(
            min=1, max=1024, help=f"Concurrent requests per worker (default: {SLOTS}; {BATCHING_SLOTS} for a trace with prefixes)."
        ),
    ] = None,
    duration: Annotated[
        float | None,
        typer.Option(
            min=0.001,
            metavar="S",
            help=f"Virtual seconds during which requests arrive (default: {DURATION_S:g}; {AGENTS_DURATION_S:g} for a trace of agents).",
        ),
    ] = None,
    trace: Annotated[Path | None, typer.Option(help="Replay this trace file instead of random requests.")] = None,
    policy: Annotated[str, typer.Option(help=f"Placement policy: {', '.join(policy_names())}, power-of-3, ...")] = DEFAULT_POLICY,
    seed: Annotated[int, typer.Option(help="Random seed.")] = 1,
    models: Annotated[int, typer.Option(min=1, max=10_000, help="Number of models.")] = 20,
    model_gb: Annotated[float, typer.Option(min=0.001, help="Size of each model in GB; determines load time and speed.")] = MODEL_GB,
    zipf_alpha: Annotated[float, typer.Option("--zipf", min=0.0, help="Zipf exponent: the k-th model has weight 1/k^ALPHA.")] = 1.0,
    cache_models: Annotated[
        int | None, typer.Option(min=1, help=f"Models that fit in a worker's memory (default: {CACHE_MODELS}, or as many as --gpus hold).")
    ] = None,
    gpus: Annotated[int, typer.Option(min=0, max=MAX_GPUS, help="GPUs per worker, each with its own memory pool.")] = 0,
    gpu_gb: Annotated[
        float | None, typer.Option(min=0.001, max=1e6, help=f"Memory for models on each GPU, in GB (default: {GPU_BYTES / GB:g}).")
    ] = None,
    model_gpus: Annotated[
        str, typer.Option(metavar="N,N,...", help="GPUs per model, repeated over the models; 0 is the CPU (default: the fewest that fit).")
    ] = "",
    rate: Annotated[float | None, typer.Option(help="Requests per second (default: 60% of slot capacity).")] = None,
    cv: Annotated[float, typer.Option(min=0.01, help="Burstiness: CV of inter-arrival times; 1 is Poisson.")] = 1.0,
    clients: Annotated[
        int,
        typer.Option(min=0, help=f"Number of closed-loop clients, in place of --rate. A trace of agents has {DEFAULT_AGENTS} by default."),
    ] = 0,
    think: Annotated[float, typer.Option(min=0.0, metavar="S", help="Mean think time of a closed-loop client, in seconds.")] = 0.0,
    service: Annotated[
        float | None, typer.Option(min=0.0, help="Mean of exponential service times, in seconds (default: from token counts).")
    ] = None,
    load: Annotated[float | None, typer.Option(min=0.0, metavar="S", help="Model load time in seconds (default: from its size).")] = None,
    time_scale: Annotated[float, typer.Option(min=0.0, help="Multiplies the engine's times; 0.1 is 10 times as fast.")] = 1.0,
    report_interval: Annotated[
        float, typer.Option(min=0.05, max=60.0, help="Seconds between a worker's reports when nothing changes.")
    ] = 1.0,
    speed: Annotated[float, typer.Option(min=0.0001, help="Speed-up factor for trace replay.")] = 1.0,
    mapping: Annotated[str, typer.Option(help="Spread a trace over --models: stripe or round-robin.")] = "",
    kill_coordinator_at: Annotated[list[float] | None, typer.Option("--kill-coordinator", help="Kill time in seconds; repeatable.")] = None,
    restart_coordinator_at: Annotated[list[float] | None, typer.Option("--restart-coordinator", help="Restart time in seconds.")] = None,
    kill_worker_at: Annotated[list[str] | None, typer.Option("--kill-worker", metavar="S:N", help="Kill worker N at S seconds.")] = None,
    restart_worker_at: Annotated[
        list[str] | None, typer.Option("--restart-worker", metavar="S:N", help="Restart worker N at S seconds.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object instead of the table.")] = False,
) -> None:
    """Simulate a cluster in virtual time and summarize the requests' outcomes.

    Scheduling, caches, slots and gossip run the production code. Only time, the network and token generation are simulated.
    """
    faults = _build_faults(kill_coordinator_at, restart_coordinator_at, kill_worker_at, restart_worker_at, workers)
    recorded = None if trace is None else _read_trace(trace, seed, with_blocks=service is None)
    replay = _plan_replay(recorded, mapping, models, speed, duration, clients)
    is_batching = isinstance(replay.trace, PrefixTrace) and service is None
    slots = slots or (BATCHING_SLOTS if is_batching else SLOTS)
    size_bytes = round(model_gb * GB)
    specs = named_models(replay.models, slots, size_bytes) if replay.models else equal_models(models, slots, size_bytes)
    if not gpus and (model_gpus or gpu_gb is not None):
        _usage_error(f"{'--model-gpus' if model_gpus else '--gpu-gb'}: requires --gpus N")
    specs = _with_gpus(specs, model_gpus, gpus) if model_gpus else specs
    arrivals = None if trace else _build_arrivals(rate, cv, clients, think, workers * slots, service, time_scale, model_gb)
    try:
        simulation = Simulation(
            workers=workers,
            slots=slots,
            arrivals=arrivals,
            trace=replay.trace,
            server=BatchingServer(slowness=model_gb / MODEL_GB) if is_batching else None,
            service=exponential(service) if service else service,
            policy=policy,
            plane=mode,
            seed=seed,
            models=specs,
            popularity=None if trace else zipf(len(specs), zipf_alpha),
            cache_models=None if gpus and cache_models is None else min(cache_models or CACHE_MODELS, len(specs)),
            gpus=gpus,
            gpu_bytes=GPU_BYTES if gpu_gb is None else round(gpu_gb * GB),
            load=load,
            time_scale=time_scale,
            warm=False,
            reports=Reports(interval_s=report_interval),
            delays=LAN,
            may_queue=True,
            faults=faults,
            sample_s=1.0,
        )
    except (InvalidField, ValueError) as error:
        _usage_error(str(error))
    _check_models_fit(simulation)
    started_at, cpu_start = monotonic(), process_time()
    progress = _Progress(replay.duration_s, started_at)
    run = simulation.run(duration_s=replay.duration_s, progress=progress if sys.stderr.isatty() or not as_json else None)
    progress.end()
    _print(run, process_time() - cpu_start, is_json=as_json, skew=replay.skew)


# --- argument parsing ---


def _usage_error(why: str) -> NoReturn:
    print(printable(f"roost simulate: {why}"), file=sys.stderr)

    raise typer.Exit(USAGE)


def _with_gpus(specs: tuple[ModelSpec, ...], text: str, gpus: int) -> tuple[ModelSpec, ...]:
    try:
        counts = [int(count) for count in text.split(",")]
    except ValueError:
        _usage_error(f"--model-gpus: must be numbers separated by commas, such as 1,1,2 (got {text!r})")
    if not 0 <= min(counts) <= max(counts) <= gpus:
        _usage_error(f"--model-gpus: each number must be 0-{gpus}, the value of --gpus (got {text!r})")
    return tuple(replace(spec, gpus=count) for spec, count in zip(specs, cycle(counts)))


def _check_models_fit(simulation: Simulation) -> None:
    """Exit if a model is too large for the GPUs, because every request for it would be rejected."""
    core = simulation.machines[0].core
    for model in core.catalogue_models():
        if model.footprint is not None and core.cache.budget.too_large(model.name, Holding(model.size_bytes, model.footprint)):
            needs = f"{model.footprint.gpu_bytes / GB:g} GB per GPU on {model.footprint.gpus} GPU(s)"
            _usage_error(f"--gpu-gb: {model.name} needs {needs}; raise --gpu-gb, --gpus or --model-gpus, or lower --model-gb")


class _Replay(NamedTuple):
    duration_s: float
    trace: Iterable[Ask] | PrefixTrace | None = None
    models: tuple[str, ...] = ()  # none for those of --models
    skew: Skew | None = None


def _read_trace(path: Path, seed: int, *, with_blocks: bool) -> list[TraceRow] | PrefixTrace:
    try:
        return read_any_trace(path, seed=seed, with_blocks=with_blocks)
    except UnreadableTrace as error:
        if with_blocks and error.column == "hash_ids":  # a Mooncake trace can do without them
            rows = _read_trace(path, seed, with_blocks=False)
            print(printable(f"roost simulate: replaying without prefixes: {error}"), file=sys.stderr)
            return rows
        _usage_error(f"--trace: {error}")
    except (OSError, UnicodeDecodeError) as error:
        _usage_error(f"--trace: {path} cannot be read: {getattr(error, 'strerror', None) or error}")


def _plan_replay(
    trace: list[TraceRow] | PrefixTrace | None, mapping: str, models: int, speed: float, duration_s: float | None, clients: int
) -> _Replay:
    if trace is None:
        if mapping:
            _usage_error("--mapping: requires --trace FILE")
        return _Replay(duration_s or DURATION_S)
    if not isinstance(trace, PrefixTrace):
        rows = _reshaped(trace, mapping, models, speed, duration_s or DURATION_S)
        names = models_of(rows)
        return _Replay(duration_s or DURATION_S, trace_asks(rows, names), names, skew_of(rows))
    if trace.requests:
        requests = _reshaped(trace.requests, mapping, models, speed, duration_s or DURATION_S)
        trace = replace(trace, requests=requests)
        return _Replay(duration_s or DURATION_S, trace, trace.models, skew_of(requests))
    if mapping not in ("", "round-robin"):
        _usage_error(f"--mapping: must be round-robin for a trace of agents (got {mapping!r})")
    duration_s = duration_s or AGENTS_DURATION_S
    ramp_s = min(trace.ramp_s, duration_s / 10)  # a short run has all its agents too
    trace = replace(trace, agents=clients or DEFAULT_AGENTS, speed=speed, ramp_s=ramp_s, max_prompt_tokens=AGENT_PROMPT_TOKENS)
    if mapping:
        return _Replay(duration_s, trace)
    return _Replay(duration_s, trace, trace.models, skew_of(requests_in(trace.conversations)))


def _reshaped[Timed: (TraceRow, TracedRequest)](
    recorded: Sequence[Timed], mapping: str, models: int, speed: float, duration_s: float
) -> list[Timed]:
    rows = [row for row in scaled(recorded, speed) if row.arrival_s <= duration_s]
    if not rows:
        _usage_error(f"--trace: has no request within the first {duration_s:g} s; increase --duration or --speed")
    if mapping == "stripe":
        rows = stripe(rows, models)
    elif mapping == "round-robin":
        rows = round_robin(rows, models)
    elif mapping:
        _usage_error(f"--mapping: must be stripe or round-robin (got {mapping!r})")
    return rows


def _build_arrivals(
    rate: float | None, cv: float, clients: int, think: float, slots: int, service: float | None, time_scale: float, model_gb: float
) -> Arrivals | ClosedLoop:
    if clients:
        return closed_loop(clients, exponential(think) if think else 0.0, ramp_s=min(1.0, think))
    if rate is None:
        # By default, a request is 100 tokens at 12 ms each, and twice as slow on a full worker.
        service_s = service if service is not None else 1.3 * time_scale * model_gb / MODEL_GB * 2.0
        rate = 0.6 * slots / service_s if service_s else 100.0
    if not 0 < rate < 1e7:
        _usage_error(f"--rate: must be more than 0 (got {rate:g})")
    return poisson(rate) if cv == 1.0 else gamma(rate, cv)


def _build_faults(
    kills: list[float] | None, restarts: list[float] | None, worker_kills: list[str] | None, worker_restarts: list[str] | None, workers: int
) -> list[Fault]:
    faults: list[Fault] = []
    for at in kills or ():
        faults += kill_coordinator(at)
    for at in restarts or ():
        faults += restart_coordinator(at)
    for option, make_fault, texts in (("--kill-worker", kill_worker, worker_kills), ("--restart-worker", restart_worker, worker_restarts)):
        for text in texts or ():
            at_s, number = _parse_worker_fault(option, text, workers)
            faults += make_fault(at_s, number)
    return faults


def _parse_worker_fault(option: str, text: str, workers: int) -> tuple[float, int]:
    when, _, worker = text.partition(":")
    try:
        at_s, number = float(when), int(worker)
    except ValueError:
        _usage_error(f"{option}: must be SECONDS:WORKER, such as 20:3 (got {text!r})")
    if at_s < 0 or not 0 <= number < workers:
        _usage_error(f"{option}: worker must be 0-{workers - 1} and the time 0 or more (got {text!r})")
    return at_s, number


# --- output ---


class _Progress:
    """Show progress on stderr: a self-updating line on a terminal, otherwise a new line every 10 s."""

    def __init__(self, duration_s: float, started_at: float) -> None:
        self._duration_s = duration_s
        self._began = started_at
        self._printed_at = started_at
        self._is_terminal = sys.stderr.isatty()

    def __call__(self, now_s: float, requests: int) -> None:
        clock = monotonic()
        if clock - self._printed_at < (PROGRESS_EVERY_S if self._is_terminal else 10.0):
            return
        self._printed_at = clock
        elapsed_s = clock - self._began
        line = f"{max(0.0, now_s):7.1f} of {self._duration_s:g} s simulated, {requests} requests, {requests / elapsed_s:,.0f}/s"
        sys.stderr.write(f"\r{line}\x1b[K" if self._is_terminal else f"{line}\n")
        sys.stderr.flush()

    def end(self) -> None:
        if self._is_terminal:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()


def _print(run: Run, cpu_s: float, *, is_json: bool, skew: Skew | None) -> None:
    record = run.record()
    summary = summarize(record)
    if is_json:
        depth = evenness(mean_by_worker(record.samples, "queue_depth"))
        report = {**asdict(summary), "queue_depth": asdict(depth), "totals": dict(run.totals), "events": list(run.events)}
        print(json.dumps(_without_nan(report)))
        return
    console = console_for_stdout()
    console.print(f"{summary.plane}, {summary.policy}, {count_text(len(run.ledger.workers), 'worker')}, seed {summary.seed}")
    console.print(_table(run, summary))
    if skew is not None:
        console.print(
            f"Trace: {count_text(skew.models, 'model')}, the most popular has {skew.top_share:.0%}, CV of their shares {skew.cv:.2f}."
        )
    for at_s, what in run.events[:20]:
        console.print(f"{at_s:8.2f} s  {what}")
    if len(run.events) > 20:
        console.print(f"          and {len(run.events) - 20} more; --json has all")
    console.print(
        f"{len(run.ledger) / cpu_s:,.0f} requests and {run.totals['events'] / cpu_s:,.0f} events simulated per second.", style="dim"
    )


def _table(run: Run, summary: Summary) -> TextTable:
    table = TextTable(("MEASURE", "VALUE"), right=("VALUE",))
    table.add_row("requests", f"{summary.requests:,}")
    table.add_row("served", f"{summary.success_rate:.2%}")
    if run.totals["open"]:
        table.add_row("unfinished, and not counted", f"{run.totals['open']:,.0f}")
    table.add_row("model cache hit rate", f"{summary.hit_rate:.2%}")
    table.add_row("loads, evictions", f"{run.totals['loads']:,.0f}, {run.totals['evictions']:,.0f}")
    if run.totals.get("prompt_tokens"):
        cached_share = run.totals["cached_tokens"] / run.totals["prompt_tokens"]
        table.add_row("prompt tokens", f"{run.totals['prompt_tokens']:,.0f}")
        table.add_row("cached tokens", f"{run.totals['cached_tokens']:,.0f} ({cached_share:.2%})")
        table.add_row("computed tokens over a perfect cache's", f"{run.totals['computed_over_perfect']:.2f} x")
    table.add_row("time to first token p50, p95, p99", ", ".join(map(_ms, (summary.ttft_p50_s, summary.ttft_p95_s, summary.ttft_p99_s))))
    table.add_row("end-to-end latency p50, p95", f"{_ms(summary.sojourn_p50_s)}, {_ms(summary.sojourn_p95_s)}")
    table.add_row("throughput", f"{summary.throughput_per_s:,.1f} req/s")
    table.add_row("request balance (Jain index)", f"{summary.evenness_of_requests:.3f}")
    table.add_row("utilisation balance (Jain index)", f"{summary.evenness_of_utilization:.3f}")
    return table


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:,.0f} ms" if seconds < 10 else f"{seconds:,.1f} s"


def _without_nan(value: object) -> object:
    """Replace NaN (not measured) with None, because JSON has no NaN."""
    if isinstance(value, dict):
        return {key: _without_nan(each) for key, each in value.items()}
    return None if isinstance(value, float) and value != value else value  # noqa: PLR0124  # NaN test


if __name__ == "__main__":
    main()
