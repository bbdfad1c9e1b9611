"""The scheduler's predicted victims, against those that a real worker core evicts after the same seeded history."""

from random import Random

import pytest
from core_player import Request

from roost.cluster.catalogue import Catalogue
from roost.cluster.decision import PlacementRequest
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.cluster.model_spec import ModelSpec
from roost.cluster.view import ClusterView
from roost.infra.codec.workers import state_from_wire, state_to_wire
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.inputs import Reported
from roost.worker.core.cache.residency import Close, StartLoad
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.worker_core import Capacity, WorkerCore

GB = 10**9
MEMORY_GB = 120


class Machine:
    """A worker's core and its scheduler. Each request ends before the next arrives."""

    def __init__(self, rng, gpus, eviction):
        sizes = {name: rng.choice((10, 15, 25, 35)) * GB for name in "abcdefghijkl"}
        footprints = {name: Footprint(1, size_bytes, 0) if gpus else None for name, size_bytes in sizes.items()}
        specs = [ModelSpec(name, "simulated", "published", sizes[name], footprint=footprints[name]) for name in sizes]
        cards = [MemoryPool(f"gpu{at}", MEMORY_GB * GB // gpus) for at in range(gpus)]
        capacity = Capacity(MEMORY_GB * GB, 4, 16, eviction=eviction, pools=(MemoryPool(HOST, 0), *cards) if gpus else ())
        self.models = list(sizes)
        self.core = WorkerCore("w", Catalogue(specs), capacity, unmeasured_load_s=lambda _: 1.0)
        self.decider = Decider(ClusterView(dead_after_s=10**6, settle_s=0), SchedulerConfig("s"), rng=Random(1))
        self._reports = ReportBuilder(self.core, epoch=1)

    def serve(self, model, now):
        """Route and run a request. Return the predicted victims, and the real ones."""
        report = self._reports.next_report(now, now, None, has_catalogue=True, outcomes=())
        self.decider.handle_event(Reported(state_from_wire(state_to_wire(report)), True), now)
        placer = self.decider.placer
        placer.confirm_reservations("w", now)
        placer.advance(now)
        victims = () if report.has_ready(model) else placer.plan_context.eviction.predicted_victims(placer.fleet.get("w"), model)
        decision = placer.decide(PlacementRequest("r", model), now)
        job = self.core.arrive(Request(model, spare_copies=decision.spare_copies), now)
        evicted = set()
        while effects := self.core.effects():
            for effect in effects:
                if isinstance(effect, Close):
                    evicted.add(effect.residency.replica)
                    self.core.lifecycle.closed(effect.residency, now)
                elif isinstance(effect, StartLoad):
                    self.core.lifecycle.loaded(effect.residency, 4, now + 0.5)
        self.core.release(job, now + 0.6, is_ok=True)
        return {each.replica for each in victims}, evicted


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("gpus", [0, 1, 3])
@pytest.mark.parametrize("eviction", ["lru", "cost-aware"])  # under `adaptive`, the request itself may change the policy
def test_the_scheduler_predicts_the_models_that_the_worker_evicts(seed, gpus, eviction):
    rng = Random(seed)
    machine = Machine(rng, gpus, eviction)
    weights = [1 / (1 + at) for at in range(len(machine.models))]
    now, evictions = 1.0, 0
    for step, model in enumerate(rng.choices(machine.models, weights, k=100)):
        now += rng.uniform(1.0, 4.0)
        predicted, evicted = machine.serve(model, now)
        assert predicted == evicted, f"step {step}, for {model}"
        evictions += len(evicted)
    assert evictions >= 10
