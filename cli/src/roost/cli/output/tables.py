"""Rich tables for cluster state."""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final, TextIO

from rich.console import Console, ConsoleOptions, Group, RenderableType
from rich.segment import Segment
from rich.text import Text

from roost.cli.output.table import UNLIMITED_WIDTH, TextTable
from roost.client.results import ClusterState, ModelSnapshot, PassedOverWorker, PlannedStep, WorkerSnapshot
from roost.cluster.gpu_status import SKIPPED_FOR_LOST_GPU
from roost.cluster.memory.pool_use import gpu_names
from roost.cluster.models.replicas import labelled
from roost.cluster.models.tier_use import PLACE_LABELS, TierUse, fetched_share, sleepers_by_place, wake_text
from roost.cluster.models.tiers import StorageTier, StoredModel
from roost.cluster.names import printable
from roost.cluster.plurals import count_text
from roost.cluster.problems import is_overdue
from roost.cluster.reach import REMEDY, UNREACHABLE, describe_address, status_of
from roost.cluster.replica import ModelOrReplica
from roost.cluster.worker_state import CacheCounters, Liveness, ModelPhase, ModelStatus, WorkerState
from roost.infra.catalogue_file import truncate_names

_MAX_STORED_NAMES: Final = 8  # per list; a disk can hold thousands of models
_STYLE_OF = {Liveness.LIVE: "green", Liveness.SUSPECT: "yellow", Liveness.DEAD: "red"}


class PipeSafeConsole(Console):
    """A Rich console that prints no control characters, and raises BrokenPipeError instead of exiting, so that cleanup code still runs."""

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        segments = super().render(renderable, options)
        if not isinstance(renderable, str | Text):  # every other renderable gets its text from these
            return segments
        return (Segment(printable(text), style, control) for text, style, control in segments)

    def on_broken_pipe(self) -> None:
        self.quiet = True
        raise BrokenPipeError


def console_for(stream: TextIO) -> Console:
    """Create a console on `stream`. In a pipe, a table is as wide as it needs. Strings are never read as markup."""
    return PipeSafeConsole(file=stream, width=None if stream.isatty() else UNLIMITED_WIDTH, highlight=False, markup=False, emoji=False)


def console_for_stdout() -> Console:
    """Create a console on the current `sys.stdout`."""
    return console_for(sys.stdout)


def size_text(size_bytes: int) -> str:
    """Format bytes as "253.1 MB" or "13.5 GB". 0 (none or unknown) becomes "-"."""
    if size_bytes == 0:
        return "-"
    for unit, factor in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size_bytes >= factor:
            return f"{size_bytes / factor:.1f} {unit}"
    return f"{size_bytes} B"


def percent_text(share: float | None) -> str:
    """Format a fraction as "42%". None (not measured) becomes "-"."""
    return "-" if share is None else f"{share:.0%}"


def gpu_total_text(state: ClusterState) -> str:
    """Return the cluster's GPU utilisation as a suffix for the summary line, such as " · GPU 42%", or "" if it is not measured."""
    measured = state.measured_gpu_utilization
    return "" if measured is None else f" · GPU {measured:.0%}"


def table(*columns: str, right: Sequence[str] = (), optional: Sequence[str] = ()) -> TextTable:
    """Begin a table. A narrow terminal hides the `optional` columns, in this order."""
    return TextTable(columns, right, optional)


def queued_total(state: ClusterState) -> int:
    """Count the requests that wait, on workers and in the scheduler."""
    return state.total_queue_depth + sum(each.queued for each in state.models)


def requests_text(state: ClusterState) -> str:
    """Format the requests so far, and how many of them found their model loaded."""
    requests = count_text(state.total_requests, "request")
    cold_starts = count_text(state.cold_starts, "cold start")
    return f"{requests} · model cache hit rate {state.cache_hit_rate:.1%} · {cold_starts}"


def totals_line(state: ClusterState) -> str:
    """Summarize the cluster in one line."""
    return (
        f"{state.active_workers} active of {count_text(len(state.workers), 'worker')} · "
        f"{requests_text(state)} · {state.joins} joined a load · "
        f"queue {queued_total(state)}{gpu_total_text(state)} · policy {state.policy or '-'}"
    )


def stored_text(stored: Mapping[ModelOrReplica, StoredModel]) -> str:
    """Format the first few model names in `stored`, then "and N more". A download shows its progress, and a parked sleeper says so."""
    names = [_stored_name(name, model) for name, model in islice(stored.items(), _MAX_STORED_NAMES)]
    return ", ".join(names) + (f" and {len(stored) - len(names)} more" if len(stored) > len(names) else "")


def _stored_name(name: ModelOrReplica, model: StoredModel) -> str:
    if model.tier is StorageTier.FETCHING:
        return f"{name} ({_progress_text(model)})"
    return f"{name} (parked)" if model.sleeper.is_parked else str(name)


def tier_parts(use: TierUse) -> list[tuple[TierUse, str]]:
    """Split the sleepers by where their weights are, each part with a note on that and on its wake time. Another tier stays whole."""
    if use.tier is not StorageTier.ASLEEP:
        return [(use, "")]
    parts = []
    for place, models in sleepers_by_place(use.models).items():
        file_bytes = sum(each.sleeper.file_bytes for each in models.values())
        note = f"{size_text(file_bytes) if file_bytes else 'weights'} {PLACE_LABELS[place]}"
        if wake := wake_text(models.values()):
            note += f", wake {wake}"
        parts.append((use._replace(models=models), note))
    return parts


def _progress_text(model: StoredModel) -> str:
    share = fetched_share(model)
    if share is None:
        return size_text(model.done_bytes) if model.done_bytes else "starting"
    return percent_text(share)


def _resident(label: str, model: ModelStatus, state: WorkerState) -> str:
    text = label
    if label != model.name and (gpus := gpu_names(state, model)):
        text += f" on {'+'.join(gpus)}"
    if label != model.name and (model.in_flight or model.queued):
        text += f" ({model.in_flight} running, {model.queued} queued)"
    if model.phase is not ModelPhase.READY:
        text += " (loading, overdue)" if is_overdue(state, model) else " (loading)"
    elif is_overdue(state, model):
        text += " (requests overdue)"
    if model.is_pinned:
        text += " (pinned)"
    elif model.is_protected:
        text += " (protected)"
    if model.background:
        text += f" ({model.background} background)"
    return text


def residents_text(worker: WorkerSnapshot) -> str:
    names = [_resident(label, model, worker.state) for label, model in labelled(worker.state.models)]
    return ", ".join(names) or "-"


def _liveness(worker: WorkerSnapshot) -> Text:
    text = status_of(worker.liveness.value, worker.state.reach) + (", draining" if worker.state.is_draining else "")
    if worker.liveness is Liveness.LIVE and worker.state.readiness and not worker.state.is_draining:
        text += f", {worker.state.readiness}"
    return Text(text, style=_STYLE_OF[worker.liveness])


def workers_table(workers: Sequence[WorkerSnapshot]) -> TextTable:
    """Build a table with each worker's loaded models and queue. It has a GPU column only if a worker measures its GPUs."""
    gpu = ("GPU",) if any(worker.measured_gpu_utilization is not None for worker in workers) else ()
    numbers = ("AGE", "SLOTS", "QUEUE", "GPU")
    new_table = table("WORKER", "LIVENESS", "AGE", "MODELS", "SLOTS", "QUEUE", *gpu, "MEMORY", "ADDRESS", right=numbers)
    for worker in workers:
        state = worker.state
        new_table.add_row(
            Text(state.node_id),
            _liveness(worker),
            f"{worker.age_s:.1f} s",
            Text(residents_text(worker)),
            f"{state.busy_slots}/{state.slots}",
            str(state.queue_depth),
            *(percent_text(worker.measured_gpu_utilization) for _ in gpu),
            f"{size_text(state.memory_used_bytes)} / {size_text(state.memory_capacity_bytes)}{' shared' if state.shared_ram_id else ''}",
            Text(describe_address(state.address, state.reach) or "-"),
        )
    new_table.optional = ("AGE", "MEMORY", *gpu, "QUEUE")
    return new_table


def _unreachable_lines(workers: Sequence[WorkerSnapshot]) -> list[Text]:
    unreachable = [each.state for each in workers if status_of(each.liveness.value, each.state.reach) == UNREACHABLE]
    lines = [f"No gateway can call {each.node_id}: {each.reach_problem}" for each in unreachable]
    return [Text(line) for line in (*lines, f"To fix that, {REMEDY}.")] if lines else []


def pools_table(workers: Sequence[WorkerSnapshot]) -> TextTable:
    """Build a table of memory use on GPU workers. Each worker gets one row for its host RAM and one row per GPU."""
    numbers = ("USED", "BUDGET", "OTHERS", "UTIL")
    new_table = table("WORKER", "POOL", "DEVICE", *numbers, "MODELS", right=numbers)
    for worker in workers:
        for pool, _, residents in worker.pools:
            new_table.add_row(
                Text(worker.state.node_id),
                Text(pool.name),
                Text(pool.device or "-"),
                *map(size_text, (pool.used_bytes, pool.capacity_bytes, pool.other_bytes)),
                percent_text(pool.utilization),
                Text(", ".join(status.name + ("" if status.is_ready else " (loading)") for status, _ in residents) or "-"),
            )
    new_table.optional = ("DEVICE", "OTHERS", "UTIL")
    return new_table


def tiers_table(workers: Sequence[WorkerSnapshot]) -> TextTable:
    """Build a table of the workers' models, with one row per storage tier (such as on disk or downloading) that has any."""
    new_table = table("WORKER", "TIER", "SIZE", "MODELS", right=("SIZE",))
    for worker in workers:
        for use in worker.tiers:
            for part, note in tier_parts(use):
                names = f"{note}: {stored_text(part.models)}" if note else stored_text(part.models)
                new_table.add_row(Text(worker.state.node_id), part.label, size_text(part.size_bytes), Text(names))
    new_table.optional = ("SIZE",)
    return new_table


def state_view(state: ClusterState) -> Group:
    """Render the cluster summary line, the worker table and, where applicable, tables of GPU memory and of stored models."""
    running = [worker for worker in state.workers if worker.liveness is not Liveness.DEAD]
    with_gpus = [worker for worker in running if worker.state.pools]
    tiers = (tiers_table(running),) if any(worker.state.stored for worker in running) else ()
    pools = (pools_table(with_gpus),) if with_gpus else ()
    waiting = waiting_lines(state, "Requests that wait for a worker")
    return Group(Text(totals_line(state)), workers_table(state.workers), *_unreachable_lines(state.workers), *pools, *tiers, *waiting)


def waiting_lines(state: ClusterState, label: str) -> list[Text]:
    """Return a line for the queued requests and one for the queued background requests, if there are any."""
    waiting = _waiting_line(label, {each.model.name: each.queued for each in state.models})
    background = _waiting_line("Background requests that wait", {each.model.name: each.background_queued for each in state.models})
    return [*waiting, *background]


def _waiting_line(label: str, counts: dict[str, int]) -> list[Text]:
    waiting = [f"{count:,} for {model}" for model, count in counts.items() if count]
    return [Text(f"{label}: {', '.join(truncate_names(waiting))}")] if waiting else []


def models_table(models: Sequence[ModelSnapshot]) -> TextTable:
    """Build a table with one row per model. It lists the workers that have a model, and those on which it fails."""
    asleep = ("ASLEEP ON",) if any(snapshot.asleep_on for snapshot in models) else ()
    fails = ("FAILS ON",) if any(snapshot.passed_over for snapshot in models) else ()

    def workers_of(snapshot: ModelSnapshot) -> list[str]:
        count = f" ({snapshot.replicas} replicas)" if snapshot.further_replicas else ""
        cells = [", ".join(snapshot.ready_on) + count, ", ".join(snapshot.loading_on)]
        if asleep:
            cells.append(", ".join(snapshot.asleep_on))
        if fails:
            cells.append("; ".join(map(backoff_text, snapshot.passed_over)))
        return cells

    return model_list(models, ("READY ON", "LOADING ON", *asleep, *fails), workers_of)


def listed_bytes(snapshot: ModelSnapshot) -> int:
    """Return the size that listings give a model: that of its GGUF files, or else its server's memory."""
    return snapshot.model.file_bytes or snapshot.model.size_bytes


def model_list(models: Sequence[ModelSnapshot], columns: Sequence[str], cells_of: Callable[[ModelSnapshot], list[str]]) -> TextTable:
    """Build a table of each model's names, engine and size, followed by `columns`. It marks simulated and unusable models."""
    new_table = table("MODEL", "ENGINE", "SIZE", *columns, right=("SIZE",), optional=("SIZE", "LOADING ON"))
    for snapshot in models:
        engine = Text(snapshot.model.engine)
        if snapshot.model.group is not None:
            engine.append(f" of {', '.join(snapshot.model.group.models)}")
        if snapshot.model.base:
            engine.append(f" ({'variant' if snapshot.model.is_variant else 'adapter'} of {snapshot.model.base})")
        if snapshot.model.is_simulated:
            engine.append(" (SIMULATED: no real weights)" if snapshot.model.engine == "simulated" else " (SIMULATED)", style="yellow")
        if snapshot.model.cannot_run and not snapshot.ready_on:
            engine.append(" (cannot run)", style="yellow")
        new_table.add_row(
            Text(", ".join(snapshot.names)),
            engine,
            size_text(listed_bytes(snapshot)),
            *(Text(cell or "-") for cell in cells_of(snapshot)),
        )
    return new_table


def backoff_text(worker: PassedOverWorker) -> str:
    """Describe a worker that is in backoff after failing to run a model: its name, the time until the next retry, and the cause."""
    if worker.why.startswith(SKIPPED_FOR_LOST_GPU):
        return f"{worker.worker_id}: {printable(worker.why)}"
    when = f"will be retried in {worker.retry_in_s:.1f} s" if worker.retry_in_s else "is being probed with one request at a time"
    return f"{worker.worker_id} {when}: {printable(worker.why)}"


def summary_table(workers: Sequence[WorkerSnapshot]) -> TextTable:
    """Build a table of each worker's request and cache counters since it started."""
    counts = ("REQUESTS", "HITS", "COLD", "JOINS", "LOADS", "EVICTED")
    new_table = table("WORKER", "LIVENESS", *counts, "READY MODELS", right=counts)
    for worker in workers:
        cache = worker.state.cache or CacheCounters()
        new_table.add_row(
            Text(worker.state.node_id),
            _liveness(worker),
            str(cache.hits + cache.cold_starts + cache.joins),
            *(str(count) for count in (cache.hits, cache.cold_starts, cache.joins, cache.loads, cache.evictions)),
            Text(", ".join(worker.state.ready_models) or "-"),
        )
    new_table.optional = ("JOINS", "EVICTED", "LOADS", "COLD")
    return new_table


def planned_table(steps: Sequence[PlannedStep]) -> TextTable:
    """Build a table of the model loads and migrations that the scheduler proposes, with their reasons and any results."""
    new_table = table("PLAN", "WORKER", "STEP", "WHY", "RESULT", optional=("PLAN",))
    for step in steps:
        if step.failure:
            result = printable(step.failure)
        elif step.elapsed_s is not None:
            result = f"done in {step.elapsed_s:.2f} s"
        else:
            result = "runs automatically" if step.is_automatic else "needs --do"
        new_table.add_row(
            step.plan,
            Text(printable(step.worker_id)),
            Text(printable(f"{step.action.value} {step.model}")),
            Text(printable(step.reason)),
            Text(result),
        )
    return new_table
