"""Open-loop load generator with a concurrency limit."""

import asyncio
import math
import random
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Protocol

from roost.client.results import ClusterState
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.tracking.worker_entry import fits, unpinned_memory
from roost.cluster.worker_state import CacheResult, Liveness
from roost.flow.stream_events import Completed
lazy from roost.gateway.text_client import Token

MAX_SAMPLES = 100_000  # TTFT samples kept; later ones are dropped


class ChatFailed(RoostError):
    """A gateway rejected a request, or did not finish it. `api_code` is the code in its error."""

    def __init__(self, api_code: str, message: str) -> None:
        super().__init__(message)
        self.api_code = api_code


class TrafficTarget(Protocol):
    """A client through which the load generator sends requests, either straight to a cluster or to a gateway."""

    def generate(self, model: str, prompt: str, *, max_tokens: int, timeout_s: float) -> AsyncGenerator[object]:
        """Yield a completion's events, among them each `Token` and a final `Completed`. Raises RoostError."""


@dataclass(frozen=True, slots=True)
class TrafficOptions:
    """The load generator's settings. Poisson arrivals come at `rate` per second for `duration_s`, or until stopped if that is 0.

    `models` are ordered by popularity. The k-th has weight 1 / k ** `zipf` (0.0: uniform).
    """

    models: tuple[str, ...]
    rate: float
    duration_s: float
    concurrency: int
    max_tokens: int
    zipf: float
    timeout_s: float

    def __post_init__(self) -> None:
        if not self.models:
            raise InvalidField("models", "is empty; no model was given, or the cluster has none that fits a worker")
        for name, value, low, high in (
            ("rate", self.rate, 0.001, 10_000.0),
            ("duration", self.duration_s, 0.0, 1e7),
            ("concurrency", self.concurrency, 1, 10_000),
            ("zipf", self.zipf, 0.0, 10.0),
        ):
            if not low <= value <= high:
                raise InvalidField(name, f"must be {low:g}-{high:g} (got {value:g})")


def models_that_fit(state: ClusterState) -> tuple[str, ...]:
    """Return the names of models that fit in some live worker's memory, or all names if no worker is live."""
    capacities = [unpinned_memory(worker.state) for worker in state.workers if worker.liveness is Liveness.LIVE] or [0]
    return tuple(
        each.model.name for each in state.models if each.ready_on or any(fits(each.model.size_bytes, capacity) for capacity in capacities)
    )


@dataclass(slots=True)
class TrafficCounts:
    """Request outcomes so far. `skipped` counts arrivals dropped because the concurrency limit was reached."""

    sent: int = 0
    ok: int = 0
    skipped: int = 0
    tokens: int = 0
    failed: Counter[str] = field(default_factory=Counter)
    cache: Counter[CacheResult] = field(default_factory=Counter)
    first_token_s: list[float] = field(default_factory=list)

    @property
    def unfinished(self) -> int:
        """Return the number of requests in flight, including any cancelled when the run ended."""
        return self.sent - self.ok - self.failed.total()

    @property
    def hit_rate(self) -> float:
        """Return the model cache hit rate (0.0-1.0) over requests that reported a cache result."""
        total = sum(self.cache.values())
        return self.cache[CacheResult.HIT] / total if total else 0.0

    def ttft_quantile(self, share: float) -> float:
        """Return the TTFT quantile `share` (0.0-1.0) in seconds, or 0.0 without samples."""
        ordered = sorted(self.first_token_s)
        return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0


def zipf_weights(count: int, exponent: float) -> list[float]:
    """Return how popular each of `count` models is, the most popular first."""
    return [1.0 / rank**exponent for rank in range(1, count + 1)]


class Traffic:
    """One load-generation run. Outcomes accumulate in `counts`."""

    def __init__(self, client: TrafficTarget, options: TrafficOptions, rng: random.Random) -> None:
        self.counts = TrafficCounts()
        self._client = client
        self._options = options
        self._rng = rng
        self._weights = zipf_weights(len(options.models), options.zipf)
        self._in_flight = 0

    async def run(self) -> None:
        """Send requests for the duration, then wait for them to finish. Cancelling aborts the requests and keeps the counts.

        The first request goes at once, so that a short run is never empty.
        """
        clock = asyncio.get_running_loop().time
        due = clock()
        ends_at = due + (self._options.duration_s or math.inf)
        async with asyncio.TaskGroup() as requests:
            while due < ends_at:
                await asyncio.sleep(max(0.0, due - clock()))
                due += self._rng.expovariate(self._options.rate)
                if self._in_flight >= self._options.concurrency:
                    self.counts.skipped += 1
                    continue
                self._in_flight += 1
                self.counts.sent += 1
                [model] = self._rng.choices(self._options.models, self._weights)
                requests.create_task(self._request(model, self.counts.sent))

    async def _request(self, model: str, number: int) -> None:
        started = asyncio.get_running_loop().time()
        prompt = f"Request number {number}: once upon a time"
        stream = self._client.generate(model, prompt, max_tokens=self._options.max_tokens, timeout_s=self._options.timeout_s)
        has_token = False
        try:
            async with aclosing(stream) as events:
                async for event in events:
                    if isinstance(event, Token) and not has_token:
                        has_token = True
                        self._record_ttft(asyncio.get_running_loop().time() - started)
                    elif isinstance(event, Completed):
                        self._record_completed(event)
        except ChatFailed as error:
            self.counts.failed[error.api_code] += 1
        except RoostError as error:
            self.counts.failed[error.reason] += 1
        finally:
            self._in_flight -= 1

    def _record_ttft(self, seconds: float) -> None:
        if len(self.counts.first_token_s) < MAX_SAMPLES:
            self.counts.first_token_s.append(seconds)

    def _record_completed(self, event: Completed) -> None:
        self.counts.ok += 1
        self.counts.tokens += event.usage.completion_tokens
        if event.cache is not None:
            self.counts.cache[event.cache] += 1
