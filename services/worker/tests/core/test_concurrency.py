"""A worker without `--slots` runs as many requests as its loaded models batch."""

from collections import Counter
from types import SimpleNamespace

import pytest

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import NoCapacity
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.worker.core.cache.residency import Close, StartLoad
from roost.worker.core.concurrency import CPU_SLOTS
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.worker_core import Capacity, WorkerCore
from roost.worker.settings import WorkerSettings


def server(name, parallel):
    return ModelSpec(name, "openai", f"http://127.0.0.1:1/v1#{name}", size_bytes=1, max_parallel=parallel)


def built_in(name, parallel, **fields):
    return ModelSpec(name, "llama-server", f"path:{name}.gguf", size_bytes=2, max_parallel=parallel, **fields)


class Worker:
    """A worker core whose loads and unloads finish at once."""

    def __init__(self, *specs, slots=None, queue_capacity=256, pools=()):
        capacity = Capacity(1000, slots or WorkerSettings().slots, queue_capacity, pools=pools)
        self.core = WorkerCore("w", Catalogue(specs), capacity, unmeasured_load_s=lambda _: 1.0)
        self.jobs = []

    def send(self, model, count):
        for _ in range(count):
            fields = {"decision_id": "", "waited_for_load": False, "spare_copies": (), "can_reroute": False, "tenant": None}
            self.jobs.append(
                self.core.arrive(
                    SimpleNamespace(model=model, priority=0, requested_priority=0, is_background=False, caller="", **fields), 0.0
                )
            )
            self.settle()

    def settle(self):
        for effect in self.core.effects():
            if isinstance(effect, StartLoad):
                self.core.lifecycle.loaded(effect.residency, self.core.catalogue.get(effect.residency.model).max_parallel, 0.0)
            elif isinstance(effect, Close):
                self.core.lifecycle.closed(effect.residency, 0.0)

    def finish(self, model):
        job = next(each for each in self.jobs if each.model == model and each.granted_at is not None)
        self.jobs.remove(job)
        self.core.release(job, 0.0)

    @property
    def running(self):
        return Counter(job.model for job in self.jobs if job.granted_at is not None)

    @property
    def reported_slots(self):
        return ReportBuilder(self.core, epoch=1).state(0.0, 0.0).slots


def test_each_server_runs_its_own_batch_and_the_scheduler_is_told_the_sum() -> None:
    worker = Worker(server("slow", 64), server("fast", 16))
    worker.send("slow", 100)
    worker.send("fast", 20)
    assert (worker.running, worker.reported_slots) == ({"slow": 64, "fast": 16}, 80)


def test_built_in_models_share_the_cpu_even_beside_a_server_with_free_slots() -> None:
    worker = Worker(server("s", 64), built_in("a", 4), built_in("b", 4))
    worker.send("s", 1)
    worker.send("a", 3)
    worker.send("b", 4)
    assert worker.running == {"s": 1, "a": 3, "b": 1}
    worker.finish("a")
    assert worker.running == {"s": 1, "a": 2, "b": 2}


def test_a_built_in_model_that_batches_more_gets_its_whole_batch() -> None:
    worker = Worker(built_in("a", 16))
    worker.send("a", 20)
    assert worker.running == {"a": 16}


def test_built_in_models_on_gpus_have_their_own_slots() -> None:
    pools = (MemoryPool("host", 100), MemoryPool("gpu0", 1, total_bytes=1), MemoryPool("gpu1", 1, total_bytes=1))
    worker = Worker(*[built_in(name, 4, footprint=Footprint(1, 1, 1)) for name in "ab"], pools=pools)
    worker.send("a", 9)
    worker.send("b", 9)
    assert worker.running == {"a": 4, "b": 4}


def test_the_slots_setting_caps_all_models_together() -> None:
    worker = Worker(server("a", 64), server("b", 64), slots=10)
    worker.send("a", 8)
    worker.send("b", 8)
    assert (worker.running, worker.reported_slots) == ({"a": 8, "b": 2}, 10)


def test_an_unloaded_model_takes_its_slots_along() -> None:
    worker = Worker(server("a", 64))
    worker.send("a", 1)
    worker.finish("a")
    worker.core.commands.unload("a", 0.0)
    worker.settle()
    assert worker.reported_slots == CPU_SLOTS


def test_a_queue_that_one_model_has_filled_does_not_shut_out_another_model() -> None:
    worker = Worker(server("slow", 2), server("fast", 2), queue_capacity=3)
    worker.send("fast", 1)
    worker.send("slow", 5)
    with pytest.raises(NoCapacity):
        worker.send("slow", 1)
    worker.send("fast", 1)
    assert worker.running == {"slow": 2, "fast": 2}
