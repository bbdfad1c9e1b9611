"""What is wrong with a worker now, as far as its report shows. The metrics and the console share this. No IO."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from roost.cluster.gpu_status import GPU_LOST
from roost.cluster.models.replicas import replicas_of
from roost.cluster.reach import PROBING, UNREACHABLE, status_of
from roost.cluster.worker_state import Liveness, WorkerState

DEAD: Final = Liveness.DEAD.value
SUSPECT: Final = Liveness.SUSPECT.value
LOST_GPU: Final = "gpu_lost"
LOAD_OVERDUE: Final = "load_overdue"
REQUESTS_OVERDUE: Final = "requests_overdue"  # they hold every slot of a model
RESTARTED: Final = "restarted"  # no single report shows that
KINDS: Final = (DEAD, SUSPECT, UNREACHABLE, LOST_GPU, LOAD_OVERDUE, REQUESTS_OVERDUE, RESTARTED)


class Problem(NamedTuple):
    """`kind` is one of KINDS. `model` is empty for a problem of the whole worker."""

    kind: str
    model: str = ""


def problems_of(state: WorkerState, liveness: Liveness) -> Iterator[Problem]:
    """Yield a worker's problems. One that is not live has only that problem, because its report may be outdated."""
    if liveness is Liveness.SUSPECT and state.reach == PROBING:  # it has just joined
        return
    if liveness is not Liveness.LIVE:
        yield Problem(status_of(liveness.value, state.reach))
        return
    if state.gpu_state == GPU_LOST:
        yield Problem(LOST_GPU)
    for name, status in state.models.items():
        if status.overdue_s or status.replicas:
            kinds = {REQUESTS_OVERDUE if each.is_ready else LOAD_OVERDUE for each in replicas_of(status) if each.overdue_s}
            yield from (Problem(kind, name) for kind in sorted(kinds))
