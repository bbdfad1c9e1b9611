"""The progress of a request, sent to its caller while no tokens are flowing."""

from typing import Final

from roost.flow.stream_events import Phase, Progress
from roost.worker.core.cache.residency import Stage
from roost.worker.core.jobs import Job
from roost.worker.core.worker_core import WorkerCore

MAX_FRACTION: Final = 0.99  # cap for a phase that overruns its estimate


def waiting_status(core: WorkerCore, job: Job, now: float) -> Progress:
    """Return the progress of a queued request, which has no slot yet. `now` is in monotonic seconds."""
    residency = job.lease.residency
    if residency.stage is Stage.READY:
        ahead = core.slots.queue.position(job, now)
        return Progress(Phase.QUEUED, ahead=ahead, eta_s=core.times.mean_service_s() * (ahead + 1) / core.slots.slots)
    expected_s = core.expected.start_s(residency)
    if residency.stage is Stage.FETCHING and (fetch := core.tiers.fetches.get(residency.model)) is not None:
        fraction = min(MAX_FRACTION, fetch.done_bytes / fetch.total_bytes) if fetch.total_bytes else 0.0
        return Progress(Phase.LOADING, 0, fraction, fetch.left_s(now) + expected_s, fetch.done_bytes, fetch.total_bytes)
    if residency.stage is not Stage.LOADING:  # still waiting for memory
        return Progress(Phase.LOADING, eta_s=expected_s)
    loading_s = now - residency.load_started_at
    fraction = min(MAX_FRACTION, loading_s / expected_s) if expected_s > 0 else 0.0
    return Progress(Phase.LOADING, fraction=fraction, eta_s=max(0.0, expected_s - loading_s))


def prefill_status(done: int, total: int, elapsed_s: float) -> Progress:
    """Return the status of a prefill, given the tokens processed (`done`), their total (`total`) and the seconds elapsed (`elapsed_s`)."""
    if not (0 < done <= total):
        return Progress(Phase.PREFILL)
    return Progress(Phase.PREFILL, fraction=done / total, eta_s=elapsed_s * (total - done) / done)
