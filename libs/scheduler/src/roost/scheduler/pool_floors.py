"""Count the workers that each pool needs for the minimums and pins, whatever the traffic. A pool is a StatefulSet; see `pool_of`."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache

from roost.cluster.memory.pools import FreeMemory, Holding
from roost.cluster.models.replicas import replicas_of
from roost.cluster.readiness import pool_of
from roost.scheduler.plans.plan import PlanContext
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

_Need = tuple[Holding, int, bool]  # a model's memory, its replicas, and whether a worker can hold several


def pools_of_replicas(fleet: Fleet, model: str) -> list[str]:
    """Return the pool of each of a model's replicas. Without any, return that of the smallest worker that can load it, if one can."""
    pools = sorted([pool_of(each.node_id) for each in (*fleet.ready_on(model).values(), *fleet.loading_on(model).values())])
    if pools:
        return pools
    able = [each for group in fleet.groups_for(model) for each in group.members]
    return [pool_of(min(able, key=lambda each: (each.state.memory_capacity_bytes, each.node_id)).node_id)] if able else []


def pool_floors(context: PlanContext, pools: Mapping[str, Sequence[Candidate]], in_demand: Collection[str]) -> dict[str, int]:
    """Return the floor of each pool that has one. It leaves space for one replica of each model `in_demand`."""
    fleet = context.fleet
    replicas = {name: _pinned(workers) for name, workers in pools.items()}
    for model in fleet.bounded_models():
        held = pools_of_replicas(fleet, model.name)
        for name, count in Counter((held + held[:1] * model.min_copies)[: model.min_copies]).items():
            replicas[name][model.name] = max(count, replicas[name][model.name])
    for wanted in in_demand if any(replicas.values()) else ():
        for name in pools_of_replicas(fleet, wanted)[:1]:
            if replicas[name] and not any(wanted in each for each in replicas.values()):
                replicas[name][wanted] = 1
    return {name: max(_packed(context, pools[name], counts), _last_pinned(pools[name])) for name, counts in replicas.items() if counts}


def _pinned(workers: Sequence[Candidate]) -> Counter[str]:
    statuses = [status for each in workers if each.state.pinned_bytes for status in each.state.models.values()]
    return Counter([status.name for status in statuses for each in replicas_of(status) if each.is_pinned])


def _last_pinned(workers: Sequence[Candidate]) -> int:
    """Return the size of a StatefulSet that still has every pod with a pin, since it removes the highest numbers first."""
    numbers = {each.node_id: int(each.node_id.rpartition("-")[2]) for each in workers if pool_of(each.node_id)}
    pinned = [each.node_id for each in workers if each.state.pinned_bytes]
    return max([numbers[each] + 1 for each in pinned], default=0) if 0 in numbers.values() else len(pinned)


def _packed(context: PlanContext, workers: Sequence[Candidate], counts: Mapping[str, int]) -> int:
    largest = max(workers, key=lambda each: each.state.memory_capacity_bytes)
    total_bytes, pools = largest.state.memory_capacity_bytes, largest.state.pools
    needs = []
    for model, count in counts.items():
        holding = context.costs.estimates.holding(largest, model).on(())
        needs.append((holding if total_bytes else Holding(0, None), count, context.fleet.can_replicate(model) and len(pools) > 2))
    needs.sort(key=lambda each: -each[0].size_bytes)
    return _first_fit(total_bytes, tuple([each.capacity_bytes for each in pools]) or (total_bytes,), tuple(needs))


@lru_cache(maxsize=64)
def _first_fit(total_bytes: int, capacities: tuple[int, ...], needs: tuple[_Need, ...]) -> int:
    """Count the equal workers that hold the replicas. `capacities` has their RAM, and then their GPUs."""
    workers: list[FreeMemory] = []
    empty = FreeMemory(total_bytes, capacities[0], list(capacities[1:]))
    for holding, count, can_replicate in needs:
        at, left = 0, count if empty.has_space_for(holding) else 0
        while left:
            if at == len(workers):
                workers.append(empty.copy())
            left -= _take(workers[at], holding, left if can_replicate else 1)
            at += 1
    return len(workers)


def _take(free: FreeMemory, holding: Holding, most: int) -> int:
    count, taken = 0, tuple[int, ...]()
    while count < most and (cards := free.gpus_for(holding.avoiding(taken))) is not None:
        free.give(holding.on(cards), -1)
        count += 1
        taken += cards
    return count
