"""Drive the growth of a simulated worker's vLLM servers that have no `size`, as a real worker's requests and polls do."""

from collections.abc import Callable
from typing import Final

from roost.cluster.models.auto_size import AutoSize
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.worker.core.cache.residency import Residency
from roost.worker.core.memory.growth import paged_need
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.worker_core import WorkerCore

POLL_S: Final = 2.0


def need_of(size: AutoSize, req: SimRequest) -> CacheNeed:
    """Return a request's need. It states a limit only if its response is longer than one without a limit is sure to be."""
    return paged_need(size, req.prompt_tokens, req.output_tokens if req.output_tokens > size.response_tokens else 0)


class ServerPolls:
    """Reads the servers' load while the worker has work. `on_polled` must carry out the core's actions."""

    def __init__(
        self, core: WorkerCore, event_queue: EventQueue, load_of: Callable[[Residency], tuple[float, int]], on_polled: Callable[[], None]
    ) -> None:
        self.is_stopped = False
        self._core = core
        self._event_queue = event_queue
        self._load_of = load_of
        self._on_polled = on_polled
        self._is_due = False

    def resume(self) -> None:
        """Poll from now on, until the worker is idle."""
        if not self._is_due:
            self._is_due = True
            self._event_queue.at(self._event_queue.now + POLL_S, self._poll, None)

    def _poll(self, _: None) -> None:
        self._is_due = False
        if self.is_stopped:
            return
        core, now = self._core, self._event_queue.now
        for each in core.cache.resident:
            if each.running and each.has_paged_cache:
                core.growth.record_load(each.replica, *self._load_of(each), POLL_S, now)
        core.growth.review(now)
        self._on_polled()
        if any(each.is_in_use for each in core.cache.resident):
            self.resume()
