"""Drive a worker core that has GPUs with seeded random events."""

import random
from contextlib import suppress

import pytest
from core_player import Request

from roost.cluster.catalogue import LiveCatalogue, ModelSpec
from roost.cluster.decision import Tenant
from roost.cluster.errors import ModelInUse, ModelLoadFailed, ModelTooLarge, NoCapacity
from roost.cluster.memory.pools import HOST, Footprint, Holding, MemoryPool
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Close, Stage, StartLoad
from roost.worker.core.effects import Grant, Ready, Reject
from roost.worker.core.worker_core import Capacity, WorkerCore

GPUS, GPU_BYTES, HOST_BYTES, SLOTS, QUEUE = 4, 100, 100, 4, 12
LONGEST_TURN_S = 4.0  # 4 load times
FOOTPRINTS = {
    "small": Footprint(1, 30, 5),
    "half": Footprint(1, 50, 5),
    "large": Footprint(1, 70, 5),
    "whole": Footprint(1, 100, 5),
    "spilled": Footprint(1, 90, 60),
    "two": Footprint(2, 60, 10),
    "two-whole": Footprint(2, 100, 10),
    "four": Footprint(4, 40, 20),
    "four-whole": Footprint(4, 100, 20),
    "cpu": Footprint(0, 0, 50),
}
NAMES = sorted(FOOTPRINTS)


def holding(footprint):
    return Holding(footprint.gpus * footprint.gpu_bytes + footprint.host_bytes, footprint)


def spec_of(name, footprint):
    return ModelSpec(name, "simulated", "published", holding(footprint).size_bytes, max_parallel=2, footprint=footprint)


TENANTS = (None, Tenant("a"), Tenant("a"), Tenant("a"), Tenant("b", 3.0), Tenant("c", 0.2))


def seeds(count, *, rest):
    """Return `count` seeds as test parameters. All but the first 4 get the mark `rest`."""
    return [pytest.param(seed, marks=rest if seed >= 4 else ()) for seed in range(count)]


class PoolDriver:
    """Plays the worker's runtime, and keeps its own count of the memory of the loads that it starts and closes."""

    def __init__(self, seed, *, total_bytes=HOST_BYTES + GPUS * GPU_BYTES):
        self.rng, self.now, self.total_bytes = random.Random(seed), 0.0, total_bytes
        self.names, self.tenants = NAMES, ()
        self.capacities = [GPU_BYTES] * GPUS
        self.catalogue = LiveCatalogue([spec_of(*each) for each in FOOTPRINTS.items()])
        capacity = Capacity(total_bytes, SLOTS, QUEUE, eviction=("lru", "cost-aware")[seed % 2], pools=self.pools())
        self.core = WorkerCore("worker-1", self.catalogue, capacity, unmeasured_load_s=lambda _: 1.0)
        self.waiting, self.running, self.loading, self.closing, self.stuck, self.held = [], [], [], [], [], []
        self.served, self.rejected = [], []

    def pools(self):
        return (MemoryPool(HOST, HOST_BYTES), *(MemoryPool(f"gpu{card}", each) for card, each in enumerate(self.capacities)))

    def used(self):
        cards = [sum(each.footprint.gpu_bytes for each in self.held if card in each.footprint.cards) for card in range(GPUS)]
        return [sum(each.footprint.host_bytes for each in self.held), *cards]

    def step(self, event):
        self.now += 0.01
        event()
        self.apply_effects()
        give_up_at = self.now + LONGEST_TURN_S
        while self.waiting and not self.is_in_progress():  # a model may be kept for a caller that is expected back
            assert self.now < give_up_at, "requests wait, and nothing is under way"
            self.now += 0.01
            self.core.review_turns(self.now)
            self.apply_effects()

    def apply_effects(self):
        for effect in self.core.effects():
            match effect:
                case Grant(job):
                    self.waiting.remove(job)
                    self.running.append(job)
                    self.served.append(job)
                case Ready(preload):
                    self.waiting.remove(preload)
                case Reject(holder, _):
                    self.waiting.remove(holder)
                    self.rejected.append(holder)
                case StartLoad(residency):
                    self.start(residency)
                case Close(residency, _):
                    assert not any(job.lease.residency is residency for job in self.running), "closed while in use"
                    self.loading = [each for each in self.loading if each is not residency]
                    self.closing.append(residency)
                case _:
                    self.other_effect(effect)
        assert [pool.used_bytes for pool in self.core.cache.budget.pools] == self.used()

    def other_effect(self, effect):
        pass

    def is_in_progress(self):
        return self.loading or self.closing or self.running

    def start(self, residency):
        self.loading.append(residency)
        self.held.append(residency)
        cards, (host, *used) = residency.footprint.cards, self.used()
        assert len(set(cards)) == residency.footprint.gpus
        assert all(used[card] <= self.capacities[card] for card in cards)
        assert host <= HOST_BYTES
        assert sum(each.size_bytes for each in self.held) <= self.total_bytes

    def take(self, items):
        return items.pop(self.rng.randrange(len(items)))

    def arrive(self, name=None):
        tenant = self.rng.choice(self.tenants) if self.tenants else None
        with suppress(NoCapacity, ModelTooLarge):
            self.waiting.append(self.core.arrive(Request(name or self.rng.choice(self.names), tenant=tenant), self.now))

    def finish(self):
        if self.running:
            self.core.release(self.take(self.running), self.now, is_ok=True)

    def end_load(self):
        if self.loading:
            self.core.lifecycle.loaded(self.take(self.loading), 2, self.now)

    def end_close(self):
        if self.closing:
            self.held.remove(residency := self.take(self.closing))
            self.core.lifecycle.closed(residency, self.now)

    def cancel(self):
        if self.waiting:
            self.core.release(self.take(self.waiting), self.now)

    def fail_load(self):
        if self.loading:
            self.held.remove(residency := self.take(self.loading))
            self.core.lifecycle.failed(residency, ModelLoadFailed(residency.model, "injected failure"), self.now)

    def pin(self):
        with suppress(NoCapacity, ModelTooLarge):
            self.waiting.append(self.core.commands.preload(self.rng.choice(NAMES), self.now, is_pinned=True))

    def unpin(self):
        for name in NAMES:
            self.core.commands.unpin(name, self.now)

    def unload(self):
        with suppress(ModelInUse):
            self.core.commands.unload(self.rng.choice(NAMES), self.now)

    def remeasured(self, name, gpus):
        footprint = Footprint(gpus, self.rng.randint(10, GPU_BYTES) if gpus else 0, self.rng.randint(1, 60))
        self.catalogue.put(spec_of(name, footprint))
        return holding(footprint)

    def resize(self):
        name = self.rng.choice(NAMES)
        self.core.lifecycle.resize(Replica(name), self.remeasured(name, self.catalogue.get(name).footprint.gpus), self.now)

    def requeue(self):
        if self.loading:
            self.held.remove(residency := self.take(self.loading))
            wanted = self.remeasured(residency.model, self.rng.choice((0, 1, 2, 4)))
            self.core.lifecycle.requeue(residency, wanted, self.now, is_retry=self.rng.random() < 0.5)

    def fail_close(self):
        if self.closing:
            residency = self.take(self.closing)
            self.stuck.append(residency)
            self.core.lifecycle.close_failed(residency, self.now, is_usable=residency.max_parallel > 0 and self.rng.random() < 0.5)

    def allow_eviction(self):
        if self.stuck and (residency := self.take(self.stuck)) not in self.closing and residency in self.held:
            if residency.stage is Stage.CLOSING:
                self.held.remove(residency)
                self.core.lifecycle.closed(residency, self.now)
            else:
                self.core.lifecycle.allow_eviction(residency, self.now)

    def change_capacity(self):
        self.capacities[self.rng.randrange(GPUS)] = self.rng.choice((GPU_BYTES, GPU_BYTES, GPU_BYTES, 80, 45, 0))
        self.core.lifecycle.set_pools(self.pools(), self.now)

    def run(self, steps, *rare):
        events = [self.arrive, self.finish, self.end_load, self.end_close] * 5 + list(rare)
        for _ in range(steps):
            self.step(self.rng.choice(events))
            yield

    def settle(self):
        """End everything that is under way, without new arrivals."""
        for _ in range(1_000):
            if not self.is_in_progress():
                return
            for event in (self.finish, self.end_load, self.end_close):
                self.step(event)
        pytest.fail("the worker keeps loading and evicting")
