"""Progress updates for a request that has no token yet."""

from one_call import text_request
from steered_engine import catalogue_of

from roost.flow.stream_events import Phase, Progress
from roost.worker.core.jobs import Job
from roost.worker.core.request_status import MAX_FRACTION, prefill_status, waiting_status
from roost.worker.core.worker_core import Capacity, WorkerCore


def core_of(memory_mb: int = 100) -> WorkerCore:
    capacity = Capacity(memory_mb * 1_000_000, slots=1, queue_capacity=8)
    return WorkerCore("worker-1", catalogue_of(a=80, b=80), capacity, unmeasured_load_s=lambda _spec: 4.0)


def arrive(core: WorkerCore, model: str = "a", now: float = 0.0, priority: int = 0) -> Job:
    return core.arrive(text_request(model=model, prompt="x", priority=priority), now)


def test_a_request_waiting_for_its_model_gets_load_progress() -> None:
    core = core_of()
    job = arrive(core, now=10.0)
    assert waiting_status(core, job, 11.0) == Progress(Phase.LOADING, fraction=0.25, eta_s=3.0)
    assert waiting_status(core, job, 99.0) == Progress(Phase.LOADING, fraction=MAX_FRACTION, eta_s=0.0)


def test_a_request_waiting_for_memory_gets_the_expected_load_time() -> None:
    core = core_of()
    arrive(core, "a")
    assert waiting_status(core, arrive(core, "b"), 2.0) == Progress(Phase.LOADING, eta_s=4.0)


def test_a_request_waiting_for_a_slot_gets_its_queue_position() -> None:
    core = core_of()
    first = arrive(core)
    core.lifecycle.loaded(first.lease.residency, 4, 1.0)
    second, third, urgent = arrive(core, now=2.0), arrive(core, now=3.0), arrive(core, now=4.0, priority=9)
    assert [waiting_status(core, job, 5.0).ahead for job in (urgent, second, third)] == [0, 1, 2]
    assert waiting_status(core, third, 5.0) == Progress(Phase.QUEUED, ahead=2, eta_s=3.0 * core.times.mean_service_s())


def test_a_request_in_prefill_gets_prefill_progress() -> None:
    assert prefill_status(0, 0, 5.0) == Progress(Phase.PREFILL)
    assert prefill_status(100, 400, 5.0) == Progress(Phase.PREFILL, fraction=0.25, eta_s=15.0)
