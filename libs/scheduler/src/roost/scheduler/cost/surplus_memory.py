"""Divide the cluster's memory between models' first replicas and their spare ones.

`SurplusMemory` sets free memory aside for models that are not loaded yet. `MemoryClaims` decides who gives way once memory is full.
"""

import enum
import math
from collections.abc import Iterator, Sequence
from heapq import nlargest
from itertools import accumulate, chain
from typing import NamedTuple

from roost.cluster.decision import NO_TENANT, PlacementRequest, Tenant
from roost.cluster.replica import Replica
from roost.cluster.tracking.worker_memory import empty_memory
from roost.cluster.work import NO_WORK
from roost.scheduler.cost.eviction import EvictionCosts
from roost.scheduler.cost.memory import Victim
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

CACHE_TTL_S = 0.25
CLAIM_RULE = "replacement-cost"
MAX_USES = 10_000  # pairs of a model and a tenant
MAX_HOLDERS = 16  # workers on which to look for replicas that give way


class SurplusMemory:
    """Decides whether an extra replica would take memory that a model with no replica is likely to need."""

    def __init__(self, fleet: Fleet, eviction: EvictionCosts) -> None:
        self._tuning = fleet.tuning
        self._fleet, self._eviction = fleet, eviction
        self._as_of = -math.inf
        self._bytes = 0.0
        self._scarce_bytes = 0.0  # size of the largest unloaded model, if few workers have that much free

    def allows(self, candidate: Candidate, size_bytes: int, now: float) -> bool:
        """Return whether an extra replica of `size_bytes` can go on this worker without taking memory that another model will need."""
        if not 0 <= now - self._as_of <= CACHE_TTL_S:
            self._count(now)
        if size_bytes > self._bytes:
            return False
        return size_bytes >= self._scarce_bytes or size_bytes <= self._eviction.reclaimable_bytes(candidate) % self._scarce_bytes

    def _count(self, now: float) -> None:
        free = [self._reclaimable_bytes(each) for each in self._fleet.candidates()]
        wanted = list(self._unloaded_model_sizes(now))
        self._as_of, self._bytes = now, sum(free) - sum(wanted)
        largest = max(wanted, default=0.0)
        is_scarce = largest > 0 and self._bytes < math.inf and sum(free_bytes // largest for free_bytes in free) <= len(wanted)
        self._scarce_bytes = largest if is_scarce else 0.0

    def _reclaimable_bytes(self, candidate: Candidate) -> float:
        """Return a worker's part of the cluster's reclaimable memory. Shared RAM counts for the first of its workers."""
        eviction = self._eviction
        is_counted = not candidate.state.pools and self._fleet.sharing_ram_with(candidate)[0] is not candidate
        if is_counted:
            return sum([each.size_bytes for each in eviction.costless_victims(candidate)])
        return eviction.reclaimable_bytes(candidate)

    def fits_all_models(self, candidate: Candidate) -> bool:
        """Return whether the worker can hold all of its loadable models at once, so that a replica there displaces nothing."""
        sizes = accumulate(self._eviction.estimates.size_bytes(candidate, name) for name in candidate.group.loadable)
        if candidate.group.is_open or not all(size <= candidate.unpinned_bytes for size in sizes):
            return False
        free = empty_memory(candidate.state)
        for name in sorted(candidate.group.loadable):
            wanted = self._eviction.estimates.holding(candidate, name)
            if not free.has_space_for(wanted):
                return False
            free.claim(wanted)
        return True

    def invalidate(self) -> None:
        """Discard the cached count of spare memory. Call it after starting a model load, which changes what still fits."""
        self._as_of = -math.inf

    def _unloaded_model_sizes(self, now: float) -> Iterator[float]:
        fleet, eviction = self._fleet, self._eviction
        is_known = eviction.demand.is_known(now)
        for name, worker in {name: group.members[0] for group in fleet.groups() for name in group.loadable}.items():
            if fleet.has_ready(name) or fleet.loading_on(name):
                continue
            if not is_known or eviction.demand.rate(name, now) * eviction.demand.window_s > self._tuning.reserve_min_requests:
                yield eviction.estimates.size_bytes(worker, name)


class Displacement(NamedTuple):
    """A worker on which a model's first replica can load, and the replicas that give way to it."""

    worker: Candidate
    victims: tuple[Replica, ...]


class _Use(enum.IntEnum):
    """What a replica does for its model, the most useful first."""

    WORKING = enum.auto()
    AWAITED = enum.auto()  # it is loading, and has requests that may be unable to go elsewhere
    LOADING = enum.auto()
    STUCK = enum.auto()
    BLOCKED = enum.auto()  # it is stuck, and its running requests keep it in memory


class _Census(NamedTuple):
    """Who uses the cluster's memory. A model's bytes are split evenly between the tenants that use it."""

    as_of: float
    in_use: frozenset[str]
    replicas: int
    spares: int
    with_room: int  # the models in use that have no replica, and fit into free memory
    left_bytes: float  # if each model in use had one replica; negative if they do not all fit
    is_backed_up: bool  # some model's queue takes much longer than its swap
    tenants_of: dict[str, list[Tenant]]
    held_bytes: dict[str, float]  # by tenant name


class MemoryClaims:
    """Ranks the claims to full memory, where prices alone would favour whoever has the most requests.

    - A model's first replica comes before another model's spare one. It displaces the spare, and no spare displaces it while it is in use.
      The first is one that works. A stuck replica, or one that is still loading, gives way before any that serves requests.
    - That holds while there are enough replicas and enough bytes for each model in use to have one. Otherwise the models take turns in any
      case, and would leave a busy one a single replica. Spares then keep up to `spare_replica_share` of all, and prices decide the rest.
      They may also grow to that share while a queue takes much longer than a swap, or first replicas that fill the memory would starve it.
    - A tenant's first replica displaces the models of a tenant that holds more memory for its weight, and not those of one that holds less.
    """

    def __init__(self, fleet: Fleet, eviction: EvictionCosts) -> None:
        self._tuning = fleet.tuning
        self._fleet = fleet
        self._eviction = eviction
        self._used_at: dict[tuple[str, Tenant], float] = {}
        self._backed_up_at: dict[str, float] = {}
        self._cached = _Census(-math.inf, frozenset(), 0, 0, 0, 0, False, {}, {})

    def record_use(self, model: str, tenant: Tenant) -> None:
        """Note that a tenant's request for the model was placed."""
        if len(self._used_at) >= MAX_USES:
            self._used_at.clear()
        self._used_at[model, tenant] = self._eviction.now

    def keeps_from_spare(self, model: str) -> bool:
        """Return whether the model has only one working replica, which no spare replica of another model may displace."""
        if self._fleet.working_count(model) > 1:
            return False
        census = self._census()
        is_kept = model in census.in_use and self._do_firsts_lead(census, model, census.spares + 1)
        return is_kept and self._fleet.rules.apply(CLAIM_RULE)

    def evicts_better_claim(self, candidate: Candidate, request: PlacementRequest) -> bool:
        """Return whether a load for the request on this worker would evict a replica that has the better claim."""
        is_spare = self._fleet.replica_count(request.model) > 0
        if not is_spare and request.tenant is None:
            return False
        victims = [each.replica.model for each in self._eviction.predicted_victims(candidate, request.model) or ()]
        if is_spare and any(self.keeps_from_spare(model) for model in victims):
            return True
        if len(victims) < len(candidate.host.statuses):  # a worker that has a choice keeps each tenant's share itself
            return False
        return any(self._is_of_poorer_tenant(model, request) for model in victims) and self._fleet.rules.apply(CLAIM_RULE)

    def would_evict_model_in_use(self, candidate: Candidate, model: str) -> bool:
        """Return whether loading the model on this worker would take the only replica of a model in use."""
        victims = [each.replica.model for each in self._eviction.predicted_victims(candidate, model) or ()]
        return any(self._fleet.working_count(name) <= 1 and name in self._census().in_use for name in victims)

    def displacement_for(self, request: PlacementRequest, *, only_spares: bool) -> Displacement | None:
        """Find the cheapest replicas that must give way to the first replica of the request's model. Return None if there are none.

        Without `only_spares`, they may be the only replicas of another tenant's models.
        """
        fleet, census = self._fleet, self._census()
        do_spares_yield = self._do_firsts_lead(census, request.model, census.spares)
        spares = self._spares_for(request) if do_spares_yield and census.spares else []
        # Spare replicas go first, whoever holds them.
        found = self._cheapest_among(spares, request)
        if found is None and not only_spares and (excess := self._of_richer_tenants(request)):
            found = self._cheapest_among(spares + excess, request)
        return found if found is not None and fleet.rules.apply(CLAIM_RULE) else None

    def _do_firsts_lead(self, census: _Census, model: str, spares: int) -> bool:
        """Return whether the model fits beside those in use, or else whether this many spares are more than their share.

        Neither count is enough alone: small replicas make no room for a large model, and free bytes may be scattered over many GPUs.
        """
        added = [] if model in census.in_use else [self._size_of(model)]
        do_all_fit = len(census.in_use) + len(added) <= census.replicas + census.with_room and sum(added) <= census.left_bytes
        share = self._tuning.spare_replica_share * census.replicas
        return spares > share or (do_all_fit and (spares >= share or not census.is_backed_up))

    def _is_backed_up(self, model: str, since: float) -> bool:
        """Return whether the model's requests wait for its ready replicas for more than `in_use_loads` of its swaps.

        If it sleeps, that counts for as long as a model stays in use. A spare's start is then not cancelled for a sleeper's wake.
        """
        estimates, holders = self._eviction.estimates, list(self._fleet.ready_on(model).values())
        if not holders:
            return self._backed_up_at.get(model, -math.inf) >= since
        statuses = [each.state.models[model] for each in holders]
        queued = self._eviction.demand.queued(model) + sum([each.queued for each in statuses])
        slots, service_s = sum([each.slots_for(model) for each in holders]), estimates.model_service_s(holders[0], model)
        in_servers_s = min([(each.work or NO_WORK).prefill_s for each in statuses])
        wait_s = in_servers_s + (queued * service_s / slots if queued > slots else 0.0)
        is_long = wait_s > self._tuning.in_use_loads * estimates.loads.return_s(holders[0], model)
        if is_long and estimates.loads.sleeps(holders[0], model):
            self._backed_up_at[model] = self._eviction.now
        return is_long or self._backed_up_at.get(model, -math.inf) >= since

    def _size_of(self, model: str) -> int:
        return min([self._eviction.estimates.size_bytes(group.members[0], model) for group in self._fleet.groups_for(model)], default=0)

    def _spares_for(self, request: PlacementRequest) -> list[tuple[Candidate, str]]:
        """Return the replicas beyond each model's first, or beyond its `min_copies`, whose memory the request could have soon.

        The most useful ones stay. Among equals they are chosen by name, so that schedulers which do not yet know of each other's loads
        cannot take them all.
        """
        fleet = self._fleet
        spares: list[tuple[Candidate, str]] = []
        for model in dict.fromkeys([*fleet.ready_models(), *sorted(self._census().in_use)]):
            if fleet.replica_count(model) <= 1:
                continue
            starting = {place: each for place, each in fleet.loading_on(model).items() if each.state.models[model].size_bytes}
            holders = {**fleet.ready_on(model), **starting}
            uses = {place: self._use_of(each, model) for place, each in holders.items()}
            usable = {place for place, each in holders.items() if self._could_make_room(each, model, request.model)}
            staying_first = sorted([(use, place in usable, place) for place, use in uses.items()])
            leaving = staying_first[max(1, fleet.min_replicas(model)) :]
            spares += [(holders[place], model) for use, is_usable, place in reversed(leaving) if is_usable and use is not _Use.BLOCKED]
        return spares

    def _use_of(self, holder: Candidate, model: str) -> _Use:
        status = holder.state.models[model]
        if holder.place in self._fleet.stuck.of(model):
            return _Use.BLOCKED if status.in_flight else _Use.STUCK
        if status.is_ready:
            return _Use.WORKING
        if status.overdue_s:
            return _Use.STUCK
        return _Use.AWAITED if status.queued else _Use.LOADING

    def _could_make_room(self, holder: Candidate, held: str, model: str) -> bool:
        """Return whether the worker and the GPUs of a replica of `held` are large enough for `model`."""
        worker = holder.host
        if worker.group not in self._fleet.groups_for(model):
            return False
        own = holder.state.models[held].footprint
        wanted = self._eviction.estimates.holding(worker, model).footprint
        if own is None or wanted is None or not worker.has_several_gpus:
            return True
        return any(wanted.gpu_bytes <= free_bytes for card, free_bytes in enumerate(worker.unpinned_pools[1:]) if card in own.cards)

    def _of_richer_tenants(self, request: PlacementRequest) -> list[tuple[Candidate, str]]:
        """Return the only replicas of models whose tenants would all still hold more than the request's, once its model has loaded."""
        fleet, census = self._fleet, self._census()
        tenant = request.tenant or NO_TENANT
        own_share = self._share_of(tenant) + self._size_of(request.model) / tenant.weight
        found: list[tuple[Candidate, str]] = []
        for model, tenants in census.tenants_of.items():
            ready = fleet.ready_on(model)
            if len(ready) == 1 and not fleet.min_replicas(model) and min(map(self._share_of, tenants)) > own_share:
                found += [(each, model) for each in ready.values() if self._eviction.resident_until(each, model) <= self._eviction.now]
        return found

    def _is_of_poorer_tenant(self, model: str, request: PlacementRequest) -> bool:
        tenants = self._census().tenants_of.get(model)
        if request.tenant is None or tenants is None or self._fleet.working_count(model) > 1 or self._priority_of(model) < request.priority:
            return False
        return max(map(self._share_of, tenants)) < self._share_of(request.tenant)

    def _share_of(self, tenant: Tenant) -> float:
        return self._census().held_bytes.get(tenant.name, 0.0) / tenant.weight

    def _priority_of(self, model: str) -> int:
        return self._eviction.demand.priority(model, self._eviction.now)

    def _cheapest_among(self, yielding: Sequence[tuple[Candidate, str]], request: PlacementRequest) -> Displacement | None:
        """Choose a worker and its victims from `yielding`. Idle models that are not in use may go with them."""
        eviction, model = self._eviction, request.model
        by_worker: dict[Candidate, set[Replica]] = {}
        for holder, held in yielding:
            worker = holder.host
            is_able = worker.node_id not in request.excluded and worker.group in self._fleet.groups_for(model)
            if is_able and self._priority_of(held) <= request.priority and (worker in by_worker or len(by_worker) < MAX_HOLDERS):
                by_worker.setdefault(worker, set()).add(holder.replica_of(held))
        options: list[tuple[float, bool, str, tuple[Replica, ...]]] = []
        for worker, replicas in by_worker.items():
            if worker.unreported_loads() or self._fleet.loader_on(worker, model) is not worker:
                continue
            # Nothing is lost with a replica that serves nobody, and the worker cancels a load at once.
            useless = {each for each in replicas if self._use_of(worker.record_of(each), each.model) in (_Use.LOADING, _Use.STUCK)}
            allowed = [each for each in eviction.victims(worker) if each.replica in replicas or self._is_unused(each)]
            allowed.sort(key=lambda each: each.replica not in useless)
            for victims in filter(None, eviction.victims_by_card(worker, model, allowed).values()):
                useful = [each for each in victims if each.replica not in useless]
                delay_s = math.fsum([each.cost_s for each in useful]) + max([each.evictable_in_s for each in useful], default=0.0)
                options.append((delay_s, bool(useful), worker.node_id, tuple([each.replica for each in victims])))
        if not options:
            return None
        _, _, node_id, chosen = min(options)
        return Displacement(next(each for each in by_worker if each.node_id == node_id), chosen)

    def _is_unused(self, victim: Victim) -> bool:
        return not victim.is_protected and victim.replica.model not in self._census().in_use

    def _census(self) -> _Census:
        if not 0 <= self._eviction.now - self._cached.as_of <= CACHE_TTL_S:
            self._cached = self._count(self._eviction.now)
        return self._cached

    def _count(self, now: float) -> _Census:
        fleet, demand = self._fleet, self._eviction.demand
        recent_s = self._eviction.estimates.loads.duration_s(self._tuning.in_use_loads, self._tuning.in_use_s)
        since = now - recent_s
        in_use = {*demand.queued_by_model, *demand.requested_since(since)}
        # Other schedulers report only rates. This one is what a single request at `since` has left.
        least_rate = math.exp(-recent_s / demand.window_s) / demand.window_s
        in_use.update([model for model, rate in demand.remote_rates().items() if rate >= least_rate])
        model_bytes: dict[str, int] = {}
        replicas = 0
        for model in {*in_use, *fleet.ready_models()}:
            for holder in chain(fleet.ready_on(model).values(), fleet.loading_on(model).values()):
                status = holder.state.models[model]
                if status.size_bytes:
                    replicas += 1
                    model_bytes[model] = model_bytes.get(model, 0) + status.size_bytes
                if status.in_flight or status.queued or holder.ready_since.get(model, -math.inf) >= since:
                    in_use.add(model)
        tenants_of: dict[str, list[Tenant]] = {}
        for (model, tenant), used_at in self._used_at.items():
            if used_at >= since and model in model_bytes:
                tenants_of.setdefault(model, []).append(tenant)
        held_bytes: dict[str, float] = {}
        for model, tenants in tenants_of.items():
            for tenant in tenants:
                held_bytes[tenant.name] = held_bytes.get(tenant.name, 0.0) + model_bytes[model] / len(tenants)
        # A provider's model takes no memory, and so competes with no other.
        competing = frozenset([model for model in in_use if fleet.groups_for(model) and not fleet.is_external(model)])
        capacity_bytes = sum([(each.state.memory_capacity_bytes or math.inf) - each.unusable_bytes for each in fleet.candidates()])
        left_bytes = capacity_bytes - sum([self._size_of(model) for model in competing])
        backed_up = [model for model in competing if self._is_backed_up(model, since)]
        spares = replicas - len(model_bytes)
        with_room = self._count_with_room([model for model in competing if model not in model_bytes])
        return _Census(now, competing, replicas, spares, with_room, left_bytes, bool(backed_up), tenants_of, held_bytes)

    def _count_with_room(self, models: list[str]) -> int:
        """Count the models that one of the emptiest workers could load without an eviction."""
        fleet, eviction = self._fleet, self._eviction
        emptiest = nlargest(MAX_HOLDERS, fleet.candidates(), key=eviction.free_bytes) if models else []
        return sum(
            any(each.group in fleet.groups_for(model) and eviction.fits_without_eviction(each, model) for each in emptiest)
            for model in models
        )
