"""The contents of a worker's report."""

import time

import pytest
from steered_engine import MB, catalogue_of
from worker_world import World, generate, world

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.worker_state import GpuSource, ModelPhase
from roost.worker.control.schedulers.reporter import Reporter
from roost.worker.core.reporting.reports import ReportBuilder


def reporter_of(here: World) -> Reporter:
    return Reporter(ReportBuilder(here.runtime.core, epoch=7), lambda: None)


async def test_an_idle_worker_reports_its_identity() -> None:
    async with world() as here:
        began_at = time.time()
        state = reporter_of(here).next_report(outcomes=())
        assert (state.epoch, state.sequence) == (7, 1)
        assert began_at <= state.timestamp <= time.time()
        assert (state.models, state.memory_used_bytes, state.queue_depth) == ({}, 0, 0)
        assert (state.gpu_utilization, state.gpu_source) == (0.0, GpuSource.BUSY_SLOTS)


async def test_a_draining_model_is_not_reported_ready_and_a_waiting_load_has_an_estimate() -> None:
    async with world(catalogue_of(a=80, b=80)) as here:
        here.engine.hold_tokens()
        running = generate(here.runtime, "a")
        await here.until(lambda: here.runtime.core.slots.busy == 1)
        waiting = generate(here.runtime, "b")
        await waiting.until_accepted()
        state = reporter_of(here).state()
        assert list(state.models) == ["b"]
        assert (state.models["b"].phase, state.models["b"].size_bytes, state.models["b"].queued) == (ModelPhase.LOADING, 0, 1)
        assert state.models["b"].ready_in_s >= 80 / 250
        assert (state.memory_used_bytes, state.busy_slots, state.queue_depth) == (80_000_000, 1, 1)
        here.engine.let_tokens()
        await running.completed()
        await waiting.completed()
        state = reporter_of(here).state()
        assert state.ready_models == ("b",)
        assert state.cache is not None
        assert (state.cache.cold_starts, state.cache.loads, state.cache.evictions) == (2, 2, 1)


async def test_a_load_that_takes_longer_than_expected_is_still_not_ready() -> None:
    async with world(catalogue_of(a=1)) as here:
        here.engine.hold_loads()
        waiting = generate(here.runtime, "a")
        await waiting.until_accepted()
        started = here.runtime.core.cache
        (residency,) = started.resident
        late = reporter_of(here).builder.state(residency.load_started_at + 60, 0.0)
        assert late.models["a"].ready_in_s > 0
        here.engine.let_loads()
        await waiting.completed()


async def test_a_model_reports_its_concurrency_limit() -> None:
    spec = ModelSpec("a", "simulated", "published", 40 * MB, max_parallel=3)
    async with world(Catalogue([spec]), max_parallel=2) as here:
        here.engine.hold_loads()
        waiting = generate(here.runtime, "a")
        await waiting.until_accepted()
        assert reporter_of(here).state().models["a"].max_parallel == 3  # the catalogue's, until the engine says its own
        here.engine.let_loads()
        await waiting.completed()
        assert reporter_of(here).state().models["a"].max_parallel == 2


async def test_the_reported_catalogue_has_estimated_and_then_measured_load_times() -> None:
    async with world(catalogue_of(a=50, b=25)) as here:
        here.runtime.core.times.loaded("b", 7.0)
        catalogue = here.runtime.core.catalogue_models()
        assert [(model.name, model.load_time_s) for model in catalogue or ()] == [("a", pytest.approx(0.2)), ("b", 7.0)]


async def test_device_readings_are_reported_as_such() -> None:
    async with world() as here:
        readings = iter([None, 0.75, 0.75])
        reporter = Reporter(ReportBuilder(here.runtime.core, epoch=7), lambda: next(readings))
        assert reporter.state().gpu_source is GpuSource.BUSY_SLOTS
        assert (reporter.state().gpu_utilization, reporter.state().gpu_source) == (0.75, GpuSource.NVML)


async def test_unchanged_report_parts_reuse_the_same_object_and_changed_ones_do_not() -> None:
    async with world(catalogue_of(a=1, b=1)) as here:
        await here.runtime.load("a")
        await here.runtime.load("b")
        reporter = reporter_of(here)
        first = reporter.state()
        here.engine.hold_tokens()
        running = generate(here.runtime, "a")
        await here.until(lambda: here.runtime.core.slots.busy == 1)
        second = reporter.state()
        assert second.models["b"] is first.models["b"]
        assert (first.models["a"].in_flight, second.models["a"].in_flight) == (0, 1)
        assert (first.cache, second.cache) != (second.cache, first.cache)
        here.engine.let_tokens()
        await running.completed()
