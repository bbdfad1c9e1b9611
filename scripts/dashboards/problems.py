"""The table of what is wrong now. Unlike an alert, a row needs no minimum of time or evidence."""

from typing import Final

from dashboards.expressions import FILTERS, MODEL_FILTERS, NOW, TARGET, increase, labelled, maximum, named, selector, total
from dashboards.panels import Column, Panel, PanelKind, Query

from roost.cluster import problems
from roost.cluster.reach import UNREACHABLE

LOW_DISK_BYTES: Final = 1e9  # as in the alert RoostDiskFull


def not_scraped(where: str = "") -> str:
    """Return the query for Roost's processes that do not respond to Prometheus."""
    return f"({selector('up')} == 0 and on ({', '.join(TARGET)}) present_over_time({selector('roost_build_info', where)}[1h]))"


def _on_workers(counter: str, where: str) -> str:
    return named(f"{increase(counter, *TARGET, 'model', where=where, filters=MODEL_FILTERS, over=NOW)} > 0", "model")


_OF_SCHEDULERS: Final = {
    problems.DEAD: "worker is dead",
    problems.SUSPECT: "worker is silent",
    UNREACHABLE: "no gateway can call it",
    problems.LOST_GPU: "GPU is lost",
    problems.LOAD_OVERDUE: "load is overdue",
    problems.REQUESTS_OVERDUE: "overdue requests hold all slots",
    problems.RESTARTED: "worker has restarted",
}
_FAILED: Final = increase("roost_gateway_model_requests_total", "model", where='outcome="failed"', filters=MODEL_FILTERS, over=NOW)
_OTHERS: Final = {
    "requests fail": f"{_FAILED} > 0",
    "no token for 30 s": f"{total('roost_gateway_stalled_requests', 'model', filters=MODEL_FILTERS)} > 0",
    "load or download fails": _on_workers("roost_model_loads_total", 'result="failed"'),
    "model server has crashed": _on_workers("roost_model_unloads_total", 'reason="crashed"'),
    "disk is almost full": named(f"{maximum('roost_disk_free_bytes', *TARGET)} < {LOW_DISK_BYTES:g}"),
    "rollout has stopped": named(f"{maximum('roost_rollout_stopped', *TARGET, 'model')} > 0", "model"),
    "database fails": f"{maximum('roost_database_failing', 'instance')} > 0",
    "process does not respond": f"max by (instance) ({not_scraped()})",
    "no worker is live": f"""{maximum("roost_workers", where='liveness="live"')} == 0""",
}
_REPORTED: Final = selector("roost_worker_problem", filters=f'{FILTERS}, model=~"$model|"')
# A sidecar that is cut off takes all others for dead, so sidecars count only while no coordinator is scraped.
_OVERRULED: Final = f"roost_gossip_members and on () {selector('roost_worker_alive')}"
DEAD_WORKERS: Final = labelled(f"1 - {maximum('roost_worker_alive', 'worker')} > 0", "problem", problems.DEAD)
_QUERIES: Final = (
    DEAD_WORKERS,
    f"max by (problem, worker, model) ({_REPORTED} unless on ({', '.join(TARGET)}) ({_OVERRULED}))",
    *(labelled(query, "problem", text) for text, query in _OTHERS.items()),
)
PROBLEMS: Final = Panel(
    "Problems",
    "What is wrong now, or has failed in the last 2 minutes. Restarts stay for 10. docs/operate/alerts.md says what to do.",
    "short",
    (Query(" or ".join(_QUERIES), "{{problem}}"),),
    PanelKind.TABLE,
    columns=(Column("problem", _OF_SCHEDULERS, "orange"), *map(Column, ("model", "worker", "instance"))),
    details="control",
    no_data_text="none seen",
    width=11,
    height=7,
    number=19,
)
