"""What is wrong with a worker now, as far as its report shows. The metrics and the console share this. No IO."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from roost.cluster.gpu_status import GPU_LOST
from roost.cluster.models.replicas import replicas_of
from roost.cluster.reach import PROBING, UNREACHABLE, status_of
from roost.cluster.worker_state import Liveness, ModelStatus, WorkerState

DEAD: Final = Liveness.DEAD.value
SUSPECT: Final = Liveness.SUSPECT.value
LOST_GPU: Final = "gpu_lost"
LOAD_OVERDUE: Final = "load_overdue"
REQUESTS_OVERDUE: Final = "requests_overdue"  # they hold every slot of a model
RESTARTED: Final = "restarted"  # no single report shows that
KINDS: Final = (DEAD, SUSPECT, UNREACHABLE, LOST_GPU, LOAD_OVERDUE, REQUESTS_OVERDUE, RESTARTED)
FIRST_LOAD_LATE_S: Final = 300.0  # beyond its estimate; a first start may compile for minutes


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
            kinds = {REQUESTS_OVERDUE if each.is_ready else LOAD_OVERDUE for each in replicas_of(status) if is_overdue(state, each)}
            yield from (Problem(kind, name) for kind in sorted(kinds))


def is_overdue(state: WorkerState, replica: ModelStatus) -> bool:
    """Return whether a replica is late enough to tell a person. Schedulers act sooner, since a wrong guess costs them little."""
    if replica.is_ready or not replica.overdue_s:
        return replica.overdue_s > 0
    if replica.size_bytes:
        timing = state.timings.get(replica.name)
        return replica.overdue_s > (0 if timing is not None and timing.load_time_s else FIRST_LOAD_LATE_S)
    # It waits for memory, behind the loads that have theirs.
    replicas = [each for status in state.models.values() for each in replicas_of(status)]
    ahead = [each for each in replicas if each.overdue_s and each.size_bytes and not each.is_ready]
    return not ahead or any(is_overdue(state, each) for each in ahead)
