"""Answer the questions that a server's KV cache has about a running request, from the worker's core."""

from collections.abc import Callable

from roost.infra.telemetry.logs import get_logger
from roost.worker.context.request_fit import RequestFit
from roost.worker.core.jobs import Job
from roost.worker.driver import EffectDriver
from roost.worker.engines.upstream.slots import CacheUser
from roost.worker.kvcache.admission import Shortage
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.progress import RequestProgress

log = get_logger()


class JobCacheUser(CacheUser):
    """The `CacheUser` of one job."""

    def __init__(  # noqa: PLR0913
        self,
        job: Job,
        fit: RequestFit,
        progress: RequestProgress,
        driver: EffectDriver,
        metrics: WorkerMetrics,
        *,
        request_id: str,
        clock: Callable[[], float],
    ) -> None:
        self.caller = job.caller
        self.is_background = job.is_background
        self.rank = job.rank
        self._job = job
        self._request_id = request_id
        self._fit = fit
        self._progress = progress
        self._driver = driver
        self._resizer = driver.core.resizer
        self._metrics = metrics
        self._clock = clock

    def must_pause(self) -> bool:
        return self._resizer.must_pause(self._job)

    def is_cache_growing(self) -> bool:
        return self._job.lease.residency.is_growing

    def can_grow(self, shortage: Shortage, output_tokens: int) -> bool:
        now = self._clock()
        return any(self._resizer.can_grow(self._job, need, now) for need in self._fit.needs_for(shortage, output_tokens))

    def queued_tokens(self) -> int:
        return self._driver.core.slots.waits.need_of_agents(self._job).likely

    def record_admitted(self) -> None:
        self._driver.core.tool_calls.end_wait(self._job, self._clock())
        if self._resizer.admitted(self._job, self._clock()):
            self._driver.dispatch()

    def record_decoding(self) -> None:
        self._progress.decoding(self._clock())

    def record_wait(self, tokens: int, seconds: float) -> None:
        fields = {"needed_cache_tokens": tokens, "lacks_memory": self._resizer.lacks_memory(self._job, tokens, self._clock())}
        log.info("tool_call_held", model=self._job.model, request_id=self._request_id, seconds=round(seconds, 1), **fields)
        self._metrics.kv_cache.held(self._job.model, seconds)
        self._resizer.record_wait(self._job, tokens, seconds, self._clock())
