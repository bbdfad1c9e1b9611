"""Index the replicas that are reported as ready, but serve nobody: they are silent, lose their calls, or are full of overdue requests."""

from collections.abc import Set as AbstractSet
from typing import Final

from roost.cluster.limits import HALF_OPEN_AFTER
from roost.cluster.replica import Replica, place_of
from roost.cluster.worker_state import ModelStatus
from roost.scheduler.state.candidate import Candidate

_NO_PLACES: Final[AbstractSet[str]] = frozenset()


class StuckReplicas:
    """The stuck replicas of the available workers. There are usually none."""

    def __init__(self) -> None:
        self._by_worker: dict[str, list[Replica]] = {}
        self._places: dict[str, set[str]] = {}  # by model

    def of(self, model: str) -> AbstractSet[str]:
        """Return the places of the model's stuck replicas."""
        return self._places.get(model, _NO_PLACES)

    def update(self, node_id: str, worker: Candidate | None) -> None:
        """Follow a worker's latest report. `worker` is None if it is not available."""
        for model, number in self._by_worker.pop(node_id, ()):
            self._places[model].remove(place_of(node_id, number))
            if not self._places[model]:
                del self._places[model]
        if worker is None or not (worker.has_overdue or worker.state.failing):
            return
        stuck = self._by_worker[node_id] = [each.replica for each in worker.statuses if _is_stuck(worker, each)]
        for model, number in stuck:
            self._places.setdefault(model, set()).add(place_of(node_id, number))


def _is_stuck(worker: Candidate, status: ModelStatus) -> bool:
    failure = worker.state.failing.get(status.name)
    loses_calls = failure is not None and failure.lost_calls >= HALF_OPEN_AFTER
    return status.is_ready and (status.overdue_s > 0 or loses_calls)
