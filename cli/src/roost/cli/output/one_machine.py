"""The tables of `roost serve`, which has one worker and therefore names none."""

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.text import Text

from roost.cli.output.table import TextTable
from roost.cli.output.tables import (
    gpu_total_text,
    model_list,
    pools_table,
    queued_total,
    requests_text,
    residents_text,
    size_text,
    tiers_table,
    waiting_lines,
)
from roost.client.results import ClusterState, ModelSnapshot
from roost.cluster.names import printable
from roost.cluster.worker_state import Liveness


def without_workers(rows: TextTable) -> TextTable:
    """Return a table without its WORKER column."""
    return rows.without("WORKER")


def why_not_serving(state: ClusterState) -> str:
    """Return why no request can start, or ""."""
    live = [worker for worker in state.workers if worker.liveness is Liveness.LIVE]
    if not live:
        return "Not serving: starting, restarting or stuck; see the log"
    if all(worker.state.is_draining for worker in live):
        return f"Not serving: draining; `roost drain {live[0].state.node_id} --resume` ends that"
    return ""


def machine_view(state: ClusterState) -> Group:
    """Render the totals, the loaded models and their memory and, where applicable, tables of GPU memory and of stored models."""
    parts: list[RenderableType] = [Text(f"{requests_text(state)} · queue {queued_total(state)}{gpu_total_text(state)}")]
    if problem := why_not_serving(state):
        parts.append(Text(problem, style="red"))
    for worker in state.workers:
        used = size_text(worker.state.memory_used_bytes) if worker.state.memory_used_bytes else "0"
        parts.append(Text(f"Loaded: {residents_text(worker)}"))
        if not worker.state.pools:  # their table also counts each process's own memory on a GPU, so a total would differ
            parts.append(Text(f"Memory: {used} of {size_text(worker.state.memory_capacity_bytes)}"))
        tables = [pools_table([worker])] if worker.state.pools else []
        if worker.state.stored:
            tables.append(tiers_table([worker]))
        parts += map(without_workers, tables)
    return Group(*parts, *waiting_lines(state, "Requests that wait"))


def machine_models_table(models: Sequence[ModelSnapshot]) -> TextTable:
    """Build a table with one row per model, which says whether it is loaded, and why it fails."""
    return model_list(models, ("STATE",), lambda snapshot: [_state_text(snapshot)])


def _state_text(snapshot: ModelSnapshot) -> str:
    if snapshot.passed_over:
        return f"fails: {printable(snapshot.passed_over[0].why)}"
    if snapshot.ready_on:
        return f"loaded, {snapshot.replicas} replicas" if snapshot.replicas > 1 else "loaded"
    if snapshot.loading_on:
        return "loading"
    return "asleep" if snapshot.asleep_on else "-"
