"""Keep each model's replicas sorted by the expected wait of a default-priority request, to find the best worker quickly.

A worker is re-sorted at once only if its wait may have dropped. Assigning it a request can only raise the wait, so that needs no update.
"""

import math
from collections.abc import Callable

from roost.cluster.request import PlacementRequest
from roost.placement.cost.estimates import WaitEstimator
from roost.placement.cost.neighbours import requests_if_alone
from roost.placement.state.candidate import DEPENDS_ON_MODEL, Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.indexes import IndexByModel

LOAD_WEIGHT_S = 1e-6
UNBOUNDED_KEY = math.inf  # marks an indexed key with no known upper bound


def replicas_by_wait(fleet: Fleet, estimates: WaitEstimator) -> IndexByModel:
    """Build one index per model that orders its workers by expected wait, and keep it updated as the workers change."""
    keys = ReadyWorkerKeys(estimates)
    return IndexByModel(fleet, keys.key_for, keys.lowered)


class ReadyWorkerKeys:
    """Computes the sort keys that order each model's workers by expected wait."""

    def __init__(self, estimates: WaitEstimator) -> None:
        self._estimates = estimates

    def key_for(self, model: str) -> Callable[[Candidate], float]:
        """Return the function that ranks this model's workers: by a default-priority request's expected wait, then by how busy they are."""
        estimates = self._estimates
        request = PlacementRequest("", model)

        def key(candidate: Candidate) -> float:
            base_s = candidate.base_s
            if base_s is not None:
                indexed_key = base_s
            else:
                wait_s = estimates.ready_wait_s(candidate, request)
                base_s = indexed_key = wait_s + LOAD_WEIGHT_S * _load(candidate, model)
                if candidate.base_estimate is DEPENDS_ON_MODEL:
                    indexed_key = UNBOUNDED_KEY
                else:
                    candidate.cache_base_key(base_s)
            if indexed_key:
                candidate.indexed_keys[model] = indexed_key
            elif model in candidate.indexed_keys:  # a key of 0 cannot drop, so it needs no tracking
                del candidate.indexed_keys[model]
            if indexed_key > candidate.max_indexed_key:
                candidate.cache_max_indexed_key(indexed_key)
            return base_s

        return key

    def lowered(self, candidate: Candidate) -> list[str]:
        """Return the models whose requests may now wait less on this worker. The caller re-sorts the worker in those models' indexes."""
        wait_s, remeasured, ready = self._estimates.base_wait_s(candidate), candidate.remeasured, candidate.ready
        if wait_s is None or remeasured is None:
            return list(ready)
        base_s = wait_s + LOAD_WEIGHT_S * candidate.outstanding / candidate.state.slots
        lowered = [model for model in remeasured if isinstance(model, str) and model in ready] if remeasured else []
        if candidate.max_indexed_key > base_s:
            lowered += [
                model
                for model, indexed_key in candidate.indexed_keys.items()
                if indexed_key > base_s and model in ready and model not in remeasured
            ]
            candidate.cache_max_indexed_key(base_s)  # `key` raises it again if needed
        candidate.cache_base_key(base_s)
        return lowered


def _load(candidate: Candidate, model: str) -> float:
    """Return the requests for each slot: of the model's replica if that has its GPUs to itself, and else of the worker."""
    if candidate.base_estimate is DEPENDS_ON_MODEL and (requests := requests_if_alone(candidate, candidate.replica_of(model))) >= 0:
        return requests / candidate.slots_for(model)
    return candidate.outstanding / candidate.state.slots
