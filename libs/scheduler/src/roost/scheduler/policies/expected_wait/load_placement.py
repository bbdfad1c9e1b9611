"""Find the best worker to load a model on, by comparing a shortlist instead of all workers.

The shortlist has at most 6 workers: the least loaded, the one with most free memory, a random one, and the least loaded workers that hold
the models that are cheapest to evict. The least loaded workers that have the model asleep or on disk are added, up to MAX_PER_TIER of each.
A cluster of up to FULL_SCAN_WORKERS workers is scanned completely.
"""

import math
from collections.abc import Iterator

from roost.cluster.decision import PlacementRequest
from roost.cluster.replica import worker_of
from roost.cluster.rng import Rng
from roost.scheduler.cost.caches import CacheLocations
from roost.scheduler.cost.costs import CostModel
from roost.scheduler.policies.choice import Best, Considered
from roost.scheduler.state.candidate import Candidate, load
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.indexes import IndexByGroup, IndexByModel, draw, least_loaded_among
from roost.scheduler.state.load_index import pick_min

FULL_SCAN_WORKERS = 8
MAX_VICTIM_HOLDERS = 3  # pricing each one costs as much as the rest of a decision
MAX_PER_TIER = 3
RANDOM_PICKS = 1  # finds workers that are better in ways no index tracks, such as load speed
VICTIM_ORDER_FOR_S = 0.25
MAX_VICTIMS = 32  # length of the cached list of cheapest evictions


class LoadPlacement:
    """Finds the best worker to load a model on, from a shortlist that includes the least busy worker and the emptiest."""

    def __init__(self, fleet: Fleet, rng: Rng, costs: CostModel, ready: IndexByModel) -> None:
        self._fleet = fleet
        self._rng = rng
        self._costs = costs
        self._ready = ready
        self._by_load = IndexByGroup(fleet, load)
        self._by_free_memory = IndexByGroup(fleet, self._fullness)
        self._order: tuple[str, ...] = ()
        self._order_as_of = -math.inf

    def least_loaded(self, request: PlacementRequest) -> Candidate | None:
        """Return the least loaded worker that can take the request."""
        return pick_min(self._by_load.for_model(request.model), self._rng, request.excluded)

    def cheapest(  # noqa: PLR0913
        self,
        request: PlacementRequest,
        considered: Considered,
        at_most: float = math.inf,
        *,
        weight: float = 1.0,
        without_eviction: bool = False,
        ignores_claims: bool = False,
        caches: CacheLocations | None = None,
    ) -> Best | None:
        """Return the worker on which loading the request's model causes the least delay. Return None if no delay is below `at_most`.

        Delays are in seconds. `without_eviction` skips workers that lack free memory. The request's wait counts `weight` times, because
        other queued requests wait for the same load. Workers that would evict a replica with a better claim are skipped, unless
        `ignores_claims` is set. Among equal delays, a worker that evicts nothing wins.
        """
        model, fits = request.model, self._costs.eviction.fits_without_eviction
        best: Best | None = None
        seen: list[Candidate] = []
        for candidate in self._loaders(request, caches):
            if candidate in seen or (without_eviction and not fits(candidate, model)):
                continue
            seen.append(candidate)
            cost, estimate = self._costs.of(candidate, request, at_most, caches)
            considered[candidate] = cost, estimate
            total_s = cost.total_s + (weight - 1.0) * cost.own_s if weight > 1.0 else cost.total_s
            wins_tie = best is not None and total_s == at_most and not fits(best.worker, model) and fits(candidate, model)
            if (total_s < at_most or wins_tie) and (ignores_claims or not self._costs.claims.evicts_better_claim(candidate, request)):
                best = Best(candidate, cost)
                at_most = total_s
        return best

    def _loaders(self, request: PlacementRequest, caches: CacheLocations | None) -> Iterator[Candidate]:
        for listed in self._with_holders(self.shortlist(request), request, caches):
            worker = self._costs.eviction.loader_for(listed, request) if listed.state.shared_ram_id else listed
            if worker is not None:
                yield from self._fleet.loaders_on(worker, request.model)

    def _with_holders(self, shortlist: list[Candidate], request: PlacementRequest, caches: CacheLocations | None) -> list[Candidate]:
        """Add the workers that have kept the request's conversation without its model."""
        if caches is None:
            return shortlist
        groups = self._fleet.groups_for(request.model)
        holders = [self._fleet.get(name) for name in map(worker_of, caches.holders()) if name not in request.excluded]
        return [each for each in holders if each is not None and each.group in groups] + shortlist

    def shortlist(self, request: PlacementRequest) -> list[Candidate]:
        """Return a few promising workers for loading the request's model. May include duplicates and workers that already have it."""
        if len(self._fleet) <= FULL_SCAN_WORKERS:
            return draw(self._fleet, request, self._rng, FULL_SCAN_WORKERS)  # random order, because ties go to the first
        firsts = [self.least_loaded(request), pick_min(self._by_free_memory.for_model(request.model), self._rng, request.excluded)]
        found = self._nearest_by_tier(request) + [each for each in firsts if each is not None]
        found.extend(draw(self._fleet, request, self._rng, RANDOM_PICKS))
        groups, most = self._fleet.groups_for(request.model), len(found) + MAX_VICTIM_HOLDERS
        for victim in self._victims():
            holders = self._ready.get(victim)
            candidate = None if holders is None or victim == request.model else holders.pick_min(self._rng)
            if candidate is not None and candidate.group in groups and candidate.node_id not in request.excluded:
                found.append(candidate.host)
                if len(found) == most:
                    break
        return found

    def _nearest_by_tier(self, request: PlacementRequest) -> list[Candidate]:
        """Return lightly loaded workers that can load the request's model fast: first those with it in sleep mode, then on disk."""
        model, storage = request.model, self._fleet.storage
        found: list[Candidate] = []
        for node_ids in (storage.asleep.of(model), storage.on_disk.of(model)):
            if node_ids:
                eligible = least_loaded_among(self._fleet, node_ids, request, self._rng)
                found += [each for each in eligible if self._fleet.loader_on(each, model)][:MAX_PER_TIER]
        return found

    def _victims(self) -> tuple[str, ...]:
        """Return up to MAX_VICTIMS loaded models whose eviction would delay requests the least, smallest delay first."""
        now = self._costs.now
        if not 0 <= now - self._order_as_of <= VICTIM_ORDER_FOR_S:
            self._order_as_of = now
            self._order = tuple(sorted(self._fleet.ready_models(), key=self._eviction_cost_s)[:MAX_VICTIMS])
        return self._order

    def _eviction_cost_s(self, model: str) -> float:
        holders = self._fleet.ready_on(model)
        prices, holder = self._costs.eviction.prices, next(iter(holders.values()))
        return prices.cost_s(holder, model, prices.usage(holder, model))

    def _fullness(self, candidate: Candidate) -> float:
        return -self._costs.eviction.free_bytes(candidate)
