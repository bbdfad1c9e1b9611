"""Track model loads that are running or just assigned, so that later requests can share them instead of starting another."""

from collections.abc import Iterator
from itertools import islice

from roost.cluster.decision import PlacementRequest
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

MAX_LOADS_CHECKED = 16  # concurrent loads of one model to consider; among more, any will do


class PendingLoads:
    """Remembers which workers are about to load each model. Stale entries are dropped on lookup."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._sent: dict[str, list[str]] = {}
        for candidate in fleet.candidates():  # after a restore, rebuild from the reservations
            for replica in candidate.unreported_loads():
                self.record(candidate.record_of(replica), replica.model)

    def may_have_load(self, model: str) -> bool:
        """Return whether some worker may be loading the model or about to. This quick check can give false positives."""
        return model in self._sent or bool(self._fleet.loading_on(model))

    def workers_for(self, request: PlacementRequest) -> Iterator[Candidate]:
        """Yield the workers that are loading the request's model, then those about to, up to MAX_LOADS_CHECKED of each."""
        if loading := self._fleet.loading_on(request.model):
            yield from islice((each for each in loading.values() if each.node_id not in request.excluded), MAX_LOADS_CHECKED)
        sent = self._sent.get(request.model)
        if sent is not None:
            groups = self._fleet.groups_for(request.model)
            found = (self._fleet.at(place, request.model) for place in sent)
            still = [each for each in found if each is not None and each.group in groups and _is_unreported(each, request.model)]
            if still:
                self._sent[request.model] = [each.place for each in still]
            else:
                del self._sent[request.model]
            yield from islice((each for each in still if each.node_id not in request.excluded), MAX_LOADS_CHECKED)

    def record(self, candidate: Candidate, model: str) -> None:
        """Note that the worker was sent a request or command for the model. If it lacks the model, it now counts as about to load it."""
        if model not in candidate.state.models:
            sent = self._sent.setdefault(model, [])
            if candidate.place not in sent:
                sent.append(candidate.place)


def _is_unreported(candidate: Candidate, model: str) -> bool:
    """Return whether the worker was sent a request or load command for the model, but has not reported the model yet."""
    return model in candidate.reserved.by_model and model not in candidate.state.models
