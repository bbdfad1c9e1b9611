"""Keep each model's replicas sorted by their expected wait, and find the cheapest for a request by pricing a shortlist.

The shortlist has the workers with a part of the prompt or with the request's LoRA adapter, and the least busy worker. If the request would
compute or contend much on the best of those, more workers are priced: all of a few, and else the least busy and some at random.

Among many replicas, a turn whose cache saves more than it would wait, compute and contend is compared with only one worker at random, and
those that have most of its prompt too.
"""

import math
from collections.abc import Callable, Iterable
from typing import Final

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.cost.caches import CacheLocations
from roost.scheduler.cost.costs import CostModel
from roost.scheduler.cost.estimates import WaitEstimator
from roost.scheduler.cost.neighbours import requests_if_alone
from roost.scheduler.policies.choice import Best, Considered
from roost.scheduler.state.candidate import DEPENDS_ON_MODEL, Candidate
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.indexes import IndexByModel, least_loaded_among
from roost.scheduler.state.load_index import LoadIndex, pick_min

LOAD_WEIGHT_S = 1e-6
UNBOUNDED_KEY = math.inf  # marks an indexed key with no known upper bound
# Further workers to compare for a request with a priority or a LoRA adapter.
# At 4, priorities 7-9 wait 3-6% less, the overall wait is unchanged (20 workers at 80-90% utilization), and decisions are 20% slower.
EXTRA_CANDIDATES: Final = 2
FULL_SCAN_REPLICAS: Final = 8
MAX_SAMPLED: Final = 12  # of the least busy workers, and as many at random
STAKE_PER_WORKER_S: Final = 0.25  # one more of each is priced for every such part of the request's prefill and contention


def replicas_by_wait(fleet: Fleet, estimates: WaitEstimator) -> IndexByModel:
    """Build one index per model that orders its workers by expected wait, and keep it updated as the workers change."""
    keys = ReadyWorkerKeys(estimates)
    return IndexByModel(fleet, keys.key_for, keys.lowered)


class ReadyWorkerKeys:
    """Computes the sort keys that order each model's workers by expected wait.

    A worker is re-sorted at once only if its wait may have dropped. Assigning it a request can only raise the wait, so that needs no
    update.
    """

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


class ReadyReplicas:
    """Prices the workers that have a model ready. `by_wait` orders each model's by their wait for a slot, and then by their requests."""

    def __init__(self, fleet: Fleet, rng: Rng, costs: CostModel, by_wait: IndexByModel) -> None:
        self._fleet = fleet
        self._rng = rng
        self._costs = costs
        self._by_wait = by_wait

    def cheapest(self, request: PlacementRequest, caches: CacheLocations | None, considered: Considered) -> Best | None:
        """Return the cheapest replica, or None if there is none that the request may use. Add the prices to `considered`."""
        index = self._by_wait.get(request.model)
        if index is None:
            return None
        idlest = pick_min((index,), self._rng, request.excluded) if request.excluded else index.pick_min(self._rng)
        if idlest is None:
            return None
        cost, estimate = considered[idlest] = self._costs.of(idlest, request, math.inf, caches)
        best = Best(idlest, cost)
        if caches is not None:
            replicas = self._fleet.ready_on(request.model)
            if len(replicas) > FULL_SCAN_REPLICAS and caches.longest_on in replicas:
                best = self._or_cheaper(best, [replicas[caches.longest_on]], request, caches, considered)
                if self._is_at_home(best, request, caches):
                    rivals = [replicas[name] for name in caches.nearly_longest() if name in replicas]
                    return self._or_cheaper(best, rivals + self._drawn(request, 1), request, caches, considered)
            best = self._or_cheaper(best, [replicas[name] for name in caches.holders() if name in replicas], request, caches, considered)
        if request.adapter:
            with_adapter = least_loaded_among(self._fleet, self._fleet.storage.loaded_adapters.of(request.adapter), request, self._rng)
            best = self._or_cheaper(best, with_adapter[:EXTRA_CANDIDATES], request, caches, considered)
        if request.priority and estimate.ahead:  # it may pass more of the queue elsewhere
            best = self._or_cheaper(best, index.near_min(EXTRA_CANDIDATES), request, caches, considered)
        if len(index) > 1 and (cost.answer_s or cost.later_turns_s or cost.contention_s):  # the workers differ in more than their slots
            best = self._or_cheaper(best, self._others(index, request, best), request, caches, considered)
        if 1 < len(index) <= FULL_SCAN_REPLICAS and self._fleet.has_one_caller(request.model):
            return self._first_if_as_good(best, request, considered)
        return best

    def _first_if_as_good(self, best: Best, request: PlacementRequest, considered: Considered) -> Best:
        """Keep a single caller to one replica, which is the same for all schedulers, so that the others can time out."""
        first = min(considered, key=lambda each: each.place)
        cost = considered[first][0]
        is_free = first.outstanding <= (request.model in first.reserved.by_model) + first.state.models[request.model].in_flight
        is_as_good = not cost.queue_s and cost.total_s < best.cost.total_s + self._fleet.tuning.lookahead_s / 2
        return Best(first, cost) if is_free and is_as_good else best

    def _others(self, index: LoadIndex, request: PlacementRequest, best: Best) -> list[Candidate]:
        """Return further replicas to price, in random order among equals, because a tie goes to the first."""
        if len(index) <= FULL_SCAN_REPLICAS:
            return index.lightest(len(index), self._rng)
        stake_s = best.cost.first_token_s + best.cost.contention_s
        count = min(MAX_SAMPLED, int(stake_s / STAKE_PER_WORKER_S))
        return index.lightest(count, self._rng) + self._drawn(request, count + 1)

    def _drawn(self, request: PlacementRequest, count: int) -> list[Candidate]:
        replicas = list(self._fleet.ready_on(request.model).values())
        return [replicas[int(self._rng.random() * len(replicas))] for _ in range(count)]

    def _is_at_home(self, best: Best, request: PlacementRequest, caches: CacheLocations) -> bool:
        """Return whether the worker has the request's last turn, and that saves more than another worker is likely to."""
        if not caches.has_last_turn(best.worker.place) or 0 < request.deadline_s < best.cost.own_s:
            return False
        cached = caches.on(best.worker, self._costs.prospects.speeds_on(best.worker, request.model))
        return cached is not None and cached.saved_s > best.cost.queue_s + best.cost.first_token_s + best.cost.contention_s

    def _or_cheaper(
        self, best: Best, others: Iterable[Candidate], request: PlacementRequest, caches: CacheLocations | None, considered: Considered
    ) -> Best:
        best_s = best.cost.total_s
        for candidate in others:
            if candidate in considered or candidate.node_id in request.excluded or request.model not in candidate.ready:
                continue
            cost, _ = considered[candidate] = self._costs.of(candidate, request, math.inf, caches)
            if cost.total_s < best_s:
                best = Best(candidate, cost)
                best_s = cost.total_s
        return best
