"""What people see of the cluster: Rich tables that keep their width where nobody looks at a terminal."""

from __future__ import annotations

import copy
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, TextIO

from rich.box import SIMPLE_HEAD
from rich.console import Console, ConsoleOptions, Group, RenderResult
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from roost.client.results import ClusterState, ModelSnapshot, PassedOverWorker, PlannedStep, WorkerSnapshot
from roost.cluster.names import printable
from roost.cluster.worker_state import CacheCounters, Liveness, ModelPhase

PIPED_WIDTH = 200  # columns of a table that is read by a program: nothing is folded

_ANY_WIDTH: Final = 10_000
_BETWEEN: Final = 3  # two columns of such a box
_STYLE_OF = {Liveness.LIVE: "green", Liveness.SUSPECT: "yellow", Liveness.DEAD: "red"}


class Output(Console):
    """A console whose reader may go away: that is an error like others, and not the end of the process, where something is still to be
    stopped.
    """

    def on_broken_pipe(self) -> None:
        self.quiet = True
        raise BrokenPipeError


def console_for(stream: TextIO) -> Console:
    """A console on `stream`; a pipe is given room enough not to fold names."""
    return Output(file=stream, width=None if stream.isatty() else PIPED_WIDTH, highlight=False)


def console_for_stdout() -> Console:
    """A console on the stdout of now."""
    return console_for(sys.stdout)


def size_text(size_bytes: int) -> str:
    """Bytes as people write them: 253.1 MB, 13.5 GB; a dash for 0, which means none or not known."""
    if size_bytes == 0:
        return "-"
    for unit, factor in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size_bytes >= factor:
            return f"{size_bytes / factor:.1f} {unit}"
    return f"{size_bytes} B"


def table(*columns: str, right: Sequence[str] = ()) -> Table:
    made = Table(box=SIMPLE_HEAD, pad_edge=False)
    for column in columns:
        has_words = "MODELS" in column or column.endswith(" ON") or column == "ENGINE"
        made.add_column(column, justify="right" if column in right else "left", overflow="fold", no_wrap=not has_words)
    return made


@dataclass(frozen=True, slots=True)
class Fitting:
    """A table that leaves out what a narrow terminal has no room for, the first of `dispensable` first, and says so.

    Left to itself, a table cuts every column.
    """

    table: Table
    dispensable: Sequence[str]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        fitting, gone = self.table, 0
        while gone < len(self.dispensable) and _least_width(fitting, console, options) > options.max_width:
            gone += 1
            fitting = _without(self.table, self.dispensable[:gone])
        yield fitting
        if gone:
            yield Text(f"not in {options.max_width} columns: {', '.join(self.dispensable[:gone])}", style="dim")


def _least_width(made: Table, console: Console, options: ConsoleOptions) -> int:
    """Where only lists are folded, between their entries."""
    roomy = options.update(max_width=_ANY_WIDTH)
    columns = 0
    for column in made.columns:
        sizes = [Measurement.get(console, roomy, cell) for cell in (column.header, *column.cells)]
        columns += max(size.maximum if column.no_wrap else size.minimum for size in sizes) + _BETWEEN
    return columns


def _without(made: Table, headers: Sequence[str]) -> Table:
    smaller = copy.copy(made)
    smaller.columns = [
        replace(column, _index=at) for at, column in enumerate(column for column in made.columns if column.header not in headers)
    ]
    return smaller


def totals_line(state: ClusterState) -> str:
    """The cluster in one line."""
    return (
        f"{state.active_workers} active of {len(state.workers)} workers · {state.total_requests} requests · "
        f"hit rate {state.cache_hit_rate:.1%} · {state.cold_starts} cold starts · {state.joins} joins · "
        f"queue {state.total_queue_depth} · GPU {state.average_gpu_utilization:.0%} · policy {state.policy or '-'}"
    )


def _residents(worker: WorkerSnapshot) -> str:
    names = [
        model.name + ("" if model.phase is ModelPhase.READY else " (loading)") + (" (pinned)" if model.is_pinned else "")
        for model in sorted(worker.state.models.values(), key=lambda model: model.name)
    ]
    return ", ".join(names) or "-"


def _liveness(worker: WorkerSnapshot) -> Text:
    text = worker.liveness.value + (", draining" if worker.state.is_draining else "")
    return Text(text, style=_STYLE_OF[worker.liveness])


def workers_table(workers: Sequence[WorkerSnapshot]) -> Fitting:
    """One row a worker: what it holds and how busy it is."""
    numbers = ("AGE", "SLOTS", "QUEUE", "GPU")
    made = table("WORKER", "LIVENESS", "AGE", "MODELS", "SLOTS", "QUEUE", "GPU", "MEMORY", "ADDRESS", right=numbers)
    for worker in workers:
        state = worker.state
        made.add_row(
            Text(state.node_id),
            _liveness(worker),
            f"{worker.age_s:.1f} s",
            Text(_residents(worker)),
            f"{state.busy_slots}/{state.slots}",
            str(state.queue_depth),
            f"{state.gpu_utilization:.0%}",
            f"{size_text(state.memory_used_bytes)} / {size_text(state.memory_capacity_bytes)}",
            Text(state.address or "-"),
        )
    return Fitting(made, ("AGE", "MEMORY", "GPU", "QUEUE"))


def state_view(state: ClusterState) -> Group:
    """Totals, then the workers."""
    return Group(Text(totals_line(state)), workers_table(state.workers))


def models_table(models: Sequence[ModelSnapshot]) -> Fitting:
    """One row a model. What has no weights behind it says so, and where it fails, if it does anywhere."""
    fails = ("FAILS ON",) if any(snapshot.passed_over for snapshot in models) else ()
    made = table("MODEL", "ENGINE", "SIZE", "READY ON", "LOADING ON", *fails, right=("SIZE",))
    for snapshot in models:
        engine = Text(snapshot.model.engine)
        if snapshot.model.is_simulated:
            engine.append(" (SIMULATED: no real weights)" if snapshot.model.engine == "simulated" else " (SIMULATED)", style="yellow")
        made.add_row(
            Text(", ".join(snapshot.names)),
            engine,
            size_text(snapshot.model.size_bytes),
            Text(", ".join(snapshot.ready_on) or "-"),
            Text(", ".join(snapshot.loading_on) or "-"),
            *(Text("; ".join(map(passed_over_text, snapshot.passed_over)) or "-") for _ in fails),
        )
    return Fitting(made, ("SIZE", "LOADING ON"))


def passed_over_text(worker: PassedOverWorker) -> str:
    """Who, why, and for how long."""
    when = f"is asked again in {worker.retry_in_s:.1f} s" if worker.retry_in_s else "is being tried with one request at a time"
    return f"{worker.worker_id} {when}: {printable(worker.why)}"


def summary_table(workers: Sequence[WorkerSnapshot]) -> Fitting:
    """One row a worker: what it has done since it started."""
    counts = ("REQUESTS", "HITS", "COLD", "JOINS", "LOADS", "EVICTED")
    made = table("WORKER", "LIVENESS", *counts, "READY MODELS", right=counts)
    for worker in workers:
        cache = worker.state.cache or CacheCounters()
        made.add_row(
            Text(worker.state.node_id),
            _liveness(worker),
            str(cache.hits + cache.cold_starts + cache.joins),
            *(str(count) for count in (cache.hits, cache.cold_starts, cache.joins, cache.loads, cache.evictions)),
            Text(", ".join(worker.state.ready_models) or "-"),
        )
    return Fitting(made, ("JOINS", "EVICTED", "LOADS", "COLD"))


def planned_table(steps: Sequence[PlannedStep]) -> Table:
    """One row a step: what is done where, and why; what came of it, where it was to be done."""
    made = table("PLAN", "WORKER", "STEP", "WHY", "RESULT")
    for step in steps:
        if step.failure:
            result = printable(step.failure)
        elif step.elapsed_s is not None:
            result = f"done in {step.elapsed_s:.2f} s"
        else:
            result = "is done by itself" if step.is_automatic else "with --do"
        made.add_row(
            step.plan,
            Text(printable(step.worker_id)),
            Text(printable(f"{step.action.value} {step.model}")),
            Text(printable(step.reason)),
            Text(result),
        )
    return made
