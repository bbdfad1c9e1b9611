"""`roost experiment`: run experiments, write their reports and print their conclusions."""

import asyncio
import enum
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Annotated, Final, NoReturn

import typer
from rich.text import Text

from roost.cli.output.tables import console_for
from roost.cluster.errors import RoostError
from roost.lab.experiments import agents, evenness, faults, foresight, migration, performance, reality
from roost.lab.experiments.reporting.result import ExperimentResult, Progress
from roost.lab.experiments.rules import workloads
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP, HYBRID, RunSpec, Setup
from roost.lab.experiments.runners import simulated
from roost.lab.experiments.runners.live import run_measured
from roost.lab.experiments.runners.simulated import parallel_map, simulate_all
from roost.scheduler.registry import policy_factory
from roost.sim.load.clients import Delays
from roost.sim.records import RunRecord
from roost.sim.trace_files.table import UnreadableTrace
lazy from roost.lab.experiments.reporting.report import write  # --help works without the extra `sim`

SIMULATOR: Final = "the simulator"
PROCESSES: Final = "real processes on one machine"
STANDALONE: Final = "an offline replay"
SEEDS, LIVE_SEEDS, QUICK_SEEDS = 5, 2, 2
REALITY_SEEDS = 8  # gossip runs vary by 2 to 3 points of hit rate, so fewer seeds cannot resolve 2 points
QUICK_S = 30.0


class ExperimentChoice(enum.StrEnum):
    """The experiments that `roost experiment` accepts as its argument."""

    PERFORMANCE = "1"
    FAULTS = "2"
    EVENNESS = "3"
    MIGRATION = "5"
    FORESIGHT = "6"
    REALITY = "reality"
    ALL = "all"


def experiment(
    which: Annotated[
        ExperimentChoice,
        typer.Argument(
            help="1: performance; 2: fault tolerance; 3: evenness; 5: migration; 6: foresight; reality: the simulator against real "
            "processes; all: 1, 2 and 3, and with --live reality too.",
            show_choices=True,
        ),
    ],
    *,
    live: Annotated[bool, typer.Option("--live", help="Run on real local processes instead of the simulator.")] = False,
    seeds: Annotated[
        int | None,
        typer.Option(
            "--seeds",
            min=1,
            max=1000,
            metavar="N",
            help=f"Use seeds 1-N (default: {SEEDS}; {REALITY_SEEDS} for reality; otherwise {LIVE_SEEDS} with --live).",
            show_default=False,
        ),
    ] = None,
    out: Annotated[Path, typer.Option("--out", file_okay=False, metavar="DIR", help="Folder for the reports.")] = Path("experiments"),
    policy: Annotated[str, typer.Option("--policy", metavar="NAME", help="Placement policy for all modes.")] = Setup().policy,
    quick: Annotated[bool, typer.Option("--quick", help="Smoke test: 30 s runs, 2 seeds, no sweeps. Not for conclusions.")] = False,
    jobs: Annotated[
        int, typer.Option("--jobs", min=1, max=64, metavar="N", help="Number of parallel simulation processes.")
    ] = os.cpu_count() or 1,
    traces: Annotated[
        list[Path] | None,
        typer.Option(
            "--trace",
            metavar="FILE",
            help="Extra trace for experiment 6, repeatable; or one of agents' conversations for 1 and 3. See docs/internals/simulator.md",
            show_default=False,
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the conclusions as one JSON object on stdout.")] = False,
) -> None:
    """Compare the scheduling modes (central, gossip, hybrid) and write a report with plots.

    Simulated results are deterministic. Results from real processes depend on this machine.
    """
    try:
        policy_factory(policy)
    except RoostError as error:
        _usage_error(str(error))
    chosen = range(1, (seeds or _usual_seeds(which, quick=quick, live=live)) + 1)
    setup = replace(Setup(policy=policy), duration_s=QUICK_S if quick else Setup().duration_s)
    console, began = console_for(sys.stderr), time.monotonic()

    def progress(what: str) -> None:
        console.print(Text.assemble((f"{time.monotonic() - began:6.0f} s", "dim"), f"  {what}"))

    recorded = _load_traces(traces or (), which, is_live=live)
    command = " ".join(
        [_command(which, is_live=live, seeds=len(chosen), quick=quick, policy=policy), *(f"--trace {path.name}" for path in traces or ())]
    )
    results: list[ExperimentResult] = []
    try:
        with _orderly_sigterm():
            if which is ExperimentChoice.FORESIGHT:
                found = iter([foresight.conclude([*recorded, *workloads.synthetic_workloads(chosen)], progress)])
            elif which is ExperimentChoice.MIGRATION:
                found = iter([migration.conclude(chosen, jobs, progress)])
            else:
                found = _run_experiments(which, setup, chosen, is_live=live, is_quick=quick, jobs=jobs, progress=progress)
                found = _with_agents(found, [spec for path in traces or () for spec in agents.specs(path, chosen, policy)], jobs, progress)
            for result in found:
                is_real = live or result.number == reality.NUMBER
                usual_runner = PROCESSES if is_real else SIMULATOR
                runner_name = STANDALONE if which is ExperimentChoice.FORESIGHT else usual_runner
                folder = out / "live" if live and result.number != reality.NUMBER else out
                report = write(result, setup, chosen, command, runner_name, folder)
                results.append(result)
                progress(f"wrote {report}")
    except RoostError as error:
        sys.stderr.write(f"roost: {error}\n")
        raise typer.Exit(1) from None
    except KeyboardInterrupt:
        raise typer.Exit(130) from None
    if as_json:
        sys.stdout.write(
            json.dumps({"seconds": round(time.monotonic() - began, 1), "experiments": [_conclusions_json(result) for result in results]})
            + "\n"
        )
        return
    for result in results:
        _print_conclusions(result)


@contextmanager
def _orderly_sigterm() -> Iterator[None]:
    """Convert SIGTERM to SystemExit while the block runs, so that child processes and temporary folders are cleaned up."""
    before = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _load_traces(traces: Sequence[Path], which: ExperimentChoice, *, is_live: bool) -> list[workloads.RuleWorkload]:
    """Load the --trace files. Exit with 2 if one is unreadable, or if --trace or --live does not apply to the experiment."""
    if which is ExperimentChoice.FORESIGHT and is_live:
        _usage_error("--live: experiment 6 does not run a cluster")
    if which is ExperimentChoice.MIGRATION and is_live:
        _usage_error("--live: experiment 5 needs workers with different load speeds, which only the simulator has")
    has_agents = which in (ExperimentChoice.PERFORMANCE, ExperimentChoice.EVENNESS, ExperimentChoice.ALL) and not is_live
    if traces and not (which is ExperimentChoice.FORESIGHT or (has_agents and len(traces) == 1)):
        _usage_error("--trace: experiment 6 accepts traces, and the simulated experiments 1 and 3 accept one")
    try:
        if not has_agents:
            return [workloads.load_trace(path, seed=1) for path in traces]
        if traces and not agents.read_agents(traces[0]).conversations:
            _usage_error(f"--trace: {traces[0]} has no conversations; experiments 1 and 3 need a trace such as Claude Code's")
    except UnreadableTrace as error:
        _usage_error(f"--trace: {error}")
    except OSError as error:
        _usage_error(f"--trace: {error.filename} cannot be read: {error.strerror}")
    return []


def _usage_error(why: str) -> NoReturn:
    sys.stderr.write(f"roost: {why}\n")
    raise typer.Exit(2)


def _run_experiments(
    which: ExperimentChoice, setup: Setup, seeds: Sequence[int], *, is_live: bool, is_quick: bool, jobs: int, progress: Progress
) -> Iterator[ExperimentResult]:
    """Run the selected experiments and yield each result as soon as it is ready."""
    is_simulated = not is_live
    planes = (CENTRAL, GOSSIP, HYBRID) if is_simulated else (CENTRAL, GOSSIP)
    has_sweeps = is_simulated and not is_quick
    numbers = [number for number in (1, 2, 3) if which in (ExperimentChoice.ALL, str(number))]
    wanted = {
        1: performance.specs(setup, seeds, has_sweeps=has_sweeps),
        2: faults.specs(setup, seeds, planes),
        3: evenness.specs(setup, seeds),
    }
    all_specs = [spec for number in numbers for spec in wanted[number]]
    live_runner = _live_runner(progress)
    records = {} if is_live else simulate_all(all_specs, jobs, _progress_counter(len(dict.fromkeys(all_specs)), progress))

    def runner(spec: RunSpec) -> RunRecord:
        return live_runner(spec)[0] if is_live else records[spec]

    for number in numbers:
        if number == performance.NUMBER:
            yield performance.conclude(runner, setup, seeds, has_sweeps=has_sweeps)
        elif number == faults.NUMBER:
            yield faults.conclude(runner, setup, seeds, planes)
        else:
            yield evenness.conclude(runner, setup, seeds)
    if which is ExperimentChoice.REALITY or (which is ExperimentChoice.ALL and is_live):
        yield reality.run(live_runner, simulated.simulate_spec, setup, seeds, progress)


def _with_agents(
    results: Iterator[ExperimentResult], specs: Sequence[agents.AgentSpec], jobs: int, progress: Progress
) -> Iterator[ExperimentResult]:
    """Add the traced agents to experiments 1 and 3, which share their runs."""

    def on_done(count: int, spec: agents.AgentSpec) -> None:
        progress(f"agents: {count} of {len(specs)} runs; latest: {spec.plane}, {spec.cluster}, seed {spec.seed}")

    if not specs:
        yield from results
        return
    measured = parallel_map(agents.measure, sorted(specs, key=lambda spec: -spec.cluster.workers), jobs, on_done)
    extend = {performance.NUMBER: agents.with_speed, evenness.NUMBER: agents.with_balance}
    for result in results:
        yield extend[result.number](result, measured) if result.number in extend else result


def _live_runner(progress: Progress) -> reality.Live:
    """Return a function that executes an experiment run on real processes. It caches results, because experiments may share a run."""

    @cache
    def runner(spec: RunSpec) -> tuple[RunRecord, Delays]:
        fault = f", {spec.faults[0].victim} dies" if spec.faults else ""
        progress(f"{spec.plane}, seed {spec.seed}{fault}: {spec.setup.duration_s:g} s on real processes")
        return asyncio.run(run_measured(spec))

    return runner


def _progress_counter(total: int, progress: Progress) -> Callable[[int, RunSpec], None]:
    def done(count: int, spec: RunSpec) -> None:
        if count % max(1, total // 20) == 0 or count == total:
            progress(f"{count} of {total} runs; latest: {spec.plane}, {spec.setup.workers} workers, seed {spec.seed}")

    return done


def _conclusions_json(result: ExperimentResult) -> dict[str, object]:
    findings = [
        {"hypothesis": finding.hypothesis, "verdict": finding.verdict.value, "because": finding.evidence} for finding in result.findings
    ]
    return {"number": result.number, "title": result.title, "question": result.question, "claims": findings}


def _print_conclusions(result: ExperimentResult) -> None:
    console = console_for(sys.stdout)
    console.print(Text.assemble((f"\n{result.number}. {result.title}", "bold"), f"  {result.question}"))
    for finding in result.findings:
        console.print(Text.assemble((f"  {finding.verdict.value}", "bold"), f"  {finding.hypothesis}"))
        console.print(f"      {finding.evidence}")


def _command(which: ExperimentChoice, *, is_live: bool, seeds: int, quick: bool, policy: str) -> str:
    parts = ["roost experiment", which.value, *(["--live"] if is_live else []), f"--seeds {seeds}", *(["--quick"] if quick else [])]
    return " ".join([*parts, *([f"--policy {policy}"] if policy != Setup().policy else [])])


def _usual_seeds(which: ExperimentChoice, *, quick: bool, live: bool) -> int:
    if quick:
        return QUICK_SEEDS
    if which is ExperimentChoice.REALITY:
        return REALITY_SEEDS
    return LIVE_SEEDS if live else SEEDS
