"""Index each model's ready workers by the cost of one more request at priority 0.

Invariant: a reservation only raises a key. Each candidate remembers its indexed keys, so a report updates only those that may have dropped.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from roost.placement.cost.costs import FIRST_TOKEN_SHARE
from roost.placement.cost.estimates import WaitEstimator
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import DEPENDS_ON_MODEL, Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.indexes import IndexByModel

LOAD_WEIGHT_S = 1e-6
ANYWHERE = math.inf  # marks an indexed key with no known upper bound


def holders_by_wait(fleet: Fleet, estimates: WaitEstimator) -> IndexByModel:
    """Build the per-model indexes and subscribe them to the fleet."""
    keys = ReadyWorkerKeys(estimates)
    return IndexByModel(fleet, keys.key_for, keys.lowered)


class ReadyWorkerKeys:
    """Provides the key functions for `IndexByModel`. Stateless."""

    def __init__(self, estimates: WaitEstimator) -> None:
        self._estimates = estimates

    def key_for(self, model: str) -> Callable[[Candidate], float]:
        """Return the model's key function: the cost of one more request at priority 0, with load as a tie-breaker."""
        estimates = self._estimates
        services = estimates.services
        request = PlacementRequest("", model)

        def key(candidate: Candidate) -> float:
            base_s = candidate.base_s
            if base_s is not None:
                filed_at = base_s
            else:
                wait_s = estimates.ready_wait_s(candidate, request)
                base_s = filed_at = wait_s + LOAD_WEIGHT_S * candidate.outstanding / candidate.state.slots
                if candidate.plain is DEPENDS_ON_MODEL:
                    filed_at = ANYWHERE
                else:
                    candidate.keep_base(base_s)
            if filed_at:
                candidate.filed_at[model] = filed_at
            elif model in candidate.filed_at:  # a key of 0 cannot drop, so it needs no tracking
                del candidate.filed_at[model]
            if filed_at > candidate.filed_below:
                candidate.keep_filed_below(filed_at)
            if candidate.node_id in services.longer_by_worker:
                return base_s + FIRST_TOKEN_SHARE * services.longer_s(candidate.node_id, model)
            return base_s

        return key

    def lowered(self, candidate: Candidate) -> list[str]:
        """Return the models whose indexed key for this candidate may now be too high. Most reports yield none."""
        wait_s, remeasured, ready = self._estimates.plain_wait_s(candidate), candidate.remeasured, candidate.ready
        if wait_s is None or remeasured is None:
            return list(ready)
        base_s = wait_s + LOAD_WEIGHT_S * candidate.outstanding / candidate.state.slots
        lowered = [model for model in remeasured if model in ready] if remeasured else []
        if candidate.filed_below > base_s:
            lowered += [
                model for model, filed_at in candidate.filed_at.items() if filed_at > base_s and model in ready and model not in remeasured
            ]
            candidate.keep_filed_below(base_s)  # `key` raises it again if needed
        candidate.keep_base(base_s)
        return lowered
