"""The progress of a request, sent to its caller while no tokens are flowing."""

import enum
from dataclasses import dataclass
from typing import Final

from roost.worker.core.cache.residency import Stage
from roost.worker.core.jobs import Job
from roost.worker.core.worker_core import WorkerCore

MAX_FRACTION: Final = 0.99  # cap for a phase that overruns its estimate


class GenerationPhase(enum.Enum):
    """What a request is currently waiting for or doing. Mirrors GenerationPhase in worker.proto."""

    QUEUED = "queued"
    LOADING = "loading"
    PREFILL = "prefill"
    DECODE = "decode"


@dataclass(frozen=True, slots=True)
class RequestStatus:
    """Mirrors Progress in worker.proto. `fraction` (0.0-1.0) and `eta_s` refer to the current phase; 0.0 means unknown."""

    phase: GenerationPhase
    ahead: int = 0
    fraction: float = 0.0
    eta_s: float = 0.0
    fetched_bytes: int = 0  # while the model's files are being fetched, which is a part of LOADING
    fetch_total_bytes: int = 0


def waiting_status(core: WorkerCore, job: Job, now: float) -> RequestStatus:
    """Return the progress of a queued request, which has no slot yet. `now` is in monotonic seconds."""
    residency = job.lease.residency
    if residency.stage is Stage.READY:
        ahead = core.slots.ahead(job, now)
        return RequestStatus(GenerationPhase.QUEUED, ahead=ahead, eta_s=core.times.mean_service_s() * (ahead + 1) / core.slots.slots)
    expected_s = core.expected.start_s(residency)
    if residency.stage is Stage.FETCHING and (fetch := core.tiers.fetches.get(residency.model)) is not None:
        fraction = min(MAX_FRACTION, fetch.done_bytes / fetch.total_bytes) if fetch.total_bytes else 0.0
        return RequestStatus(GenerationPhase.LOADING, 0, fraction, fetch.left_s(now) + expected_s, fetch.done_bytes, fetch.total_bytes)
    if residency.stage is not Stage.LOADING:  # still waiting for memory
        return RequestStatus(GenerationPhase.LOADING, eta_s=expected_s)
    loading_s = now - residency.load_started_at
    fraction = min(MAX_FRACTION, loading_s / expected_s) if expected_s > 0 else 0.0
    return RequestStatus(GenerationPhase.LOADING, fraction=fraction, eta_s=max(0.0, expected_s - loading_s))


def prefill_status(done: int, total: int, elapsed_s: float) -> RequestStatus:
    """Return the status of a prefill, given the tokens processed (`done`), their total (`total`) and the seconds elapsed (`elapsed_s`)."""
    if not (0 < done <= total):
        return RequestStatus(GenerationPhase.PREFILL)
    return RequestStatus(GenerationPhase.PREFILL, fraction=done / total, eta_s=elapsed_s * (total - done) / done)
