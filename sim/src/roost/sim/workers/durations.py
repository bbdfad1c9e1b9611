"""Model how long model loads and requests take on a simulated worker.

With sampled timing, a request holds its slot for the `service_s` sampled at its arrival. With token timing, prefill speed is fixed when
prefill starts, and decode speed changes whenever another request for the same model starts or ends. This matches the real worker's
`simulated` engine to within one token's time.
"""

import math
from collections.abc import Mapping
from random import Random
from typing import Protocol

from roost.cluster.catalogue import ModelSpec
from roost.sim.event_queue import EventQueue
from roost.sim.load.distributions import Distribution
from roost.sim.load.request import RequestHost, SimRequest
from roost.sim.workers.conversations import SimConversations, kv_token_bytes
from roost.worker.core.cache.residency import Residency
from roost.worker.core.published_speeds import SimulatedSpeed


class TimingModel(Protocol):
    """The interface that determines how long model loads and requests take on a simulated worker."""

    def counts_tokens(self, model: str) -> bool:
        """Return whether the time of a model's requests follows from their tokens, so that the worker can measure speeds."""
        del model
        return True

    def load_s(self, spec: ModelSpec) -> float:
        """Return the duration of a model load that starts now."""

    def expected_load_s(self, spec: ModelSpec) -> float:
        """Return the load time that a worker expects before it has measured one."""

    def started(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        """Schedule the completion event of a request that has just started running on a simulated worker."""

    def stopped(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        """Update the timing state after a request stops running on a simulated worker."""

    def interrupted(self, req: SimRequest) -> None:
        """Record how much output a simulated request had produced when it was interrupted, so that another worker can resume from there."""

    def forget(self, worker: RequestHost) -> None:
        """Drop all running requests of a restarted worker."""

    def load_of(self, worker: RequestHost, residency: Residency) -> tuple[float, int]:
        """Return how full a running server's KV cache is, and how many requests wait in it."""
        del worker, residency
        return 0.0, 0


Loads = Distribution | Mapping[str, float] | None


class LoadTimes:
    """Gives the duration of each simulated model load: sampled, given by model, or computed from the model's size and storage."""

    def __init__(self, distribution: Loads, rng: Random, speeds: Mapping[str, SimulatedSpeed]) -> None:
        given = distribution if isinstance(distribution, Mapping) else {}
        self._distribution = None if isinstance(distribution, Mapping) else distribution
        self._rng = rng
        self._load_s = {name: given.get(name, speed.load_s()) for name, speed in speeds.items()}

    def load_s(self, spec: ModelSpec) -> float:
        return self._load_s[spec.name] if self._distribution is None else self._distribution.sample(self._rng)

    def expected_load_s(self, spec: ModelSpec) -> float:
        return self._load_s[spec.name] if self._distribution is None else self._distribution.mean


class SampledTiming(LoadTimes, TimingModel):
    """Gives each simulated request a randomly sampled duration. The first token comes after the fraction `first_share` of it."""

    def __init__(
        self, event_queue: EventQueue, loads: Loads, rng: Random, speeds: Mapping[str, SimulatedSpeed], *, first_share: float
    ) -> None:
        super().__init__(loads, rng, speeds)
        self._event_queue = event_queue
        self._first_share = first_share

    def counts_tokens(self, model: str) -> bool:
        del model
        return False

    def started(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        del residency
        now = self._event_queue.now
        if req.delivered_share == 0:
            req.first_token_at = now + self._first_share * req.service_s
        req.due_at = due_at = now + (1.0 - req.delivered_share) * req.service_s
        self._event_queue.at(due_at, worker.finish, req)

    def interrupted(self, req: SimRequest) -> None:
        now = self._event_queue.now
        if req.due_at >= now >= req.first_token_at and req.service_s > 0:
            req.delivered_share = 1.0 - (req.due_at - now) / req.service_s

    def stopped(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        """Do nothing: sampled service times do not depend on other requests."""

    def forget(self, worker: RequestHost) -> None:
        """Do nothing: sampled timing keeps no state per worker."""


class TokenTiming(LoadTimes, TimingModel):
    """Computes simulated request durations from token counts. Decoding slows as a worker runs more requests for the same model."""

    def __init__(self, event_queue: EventQueue, loads: Loads, rng: Random, speeds: Mapping[str, SimulatedSpeed]) -> None:
        super().__init__(loads, rng, speeds)
        self._event_queue = event_queue
        self._speeds = speeds
        self._conversations = SimConversations()
        self._running: dict[tuple[int, int], list[tuple[RequestHost, SimRequest]]] = {}

    def started(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        batch = self._running.setdefault((worker.number, residency.key), [])
        batch.append((worker, req))
        speed, now = self._speeds[residency.model], self._event_queue.now
        total_tokens = max(1, req.output_tokens)
        delivered = round(req.delivered_share * total_tokens)
        req.tokens_left = float(total_tokens - delivered)
        context_tokens = max(1, req.prompt_tokens) + delivered
        if delivered and req.has_kv_cache:
            req.as_of = now + speed.kv_transfer_s(context_tokens)
        elif req.conversation and not delivered:
            req.as_of = now + self._conversations.prefill_s(worker.node_id, req, residency, speed, len(batch))
            worker.record_prefill(req.model, speed.prefill_s(context_tokens, 1) / context_tokens, kv_token_bytes(speed))
        else:
            req.as_of = now + speed.prefill_s(context_tokens, len(batch))
        if not delivered:
            req.first_token_at = -1.0
        self._reschedule(batch, speed)

    def stopped(self, worker: RequestHost, req: SimRequest, residency: Residency) -> None:
        key = (worker.number, residency.key)
        batch = [pair for pair in self._running.get(key, ()) if pair[1] is not req]
        if batch:
            self._running[key] = batch
            if residency.max_parallel > 1:
                self._reschedule(batch, self._speeds[residency.model])
        else:
            self._running.pop(key, None)

    def interrupted(self, req: SimRequest) -> None:
        now, total_tokens = self._event_queue.now, max(1, req.output_tokens)
        if req.as_of < now and req.token_s > 0:
            left = max(0.0, req.tokens_left - (now - req.as_of) / req.token_s)
            req.delivered_share = math.floor(total_tokens - left) / total_tokens

    def forget(self, worker: RequestHost) -> None:
        self._conversations.forget(worker.node_id)
        for key in [key for key in self._running if key[0] == worker.number]:
            del self._running[key]

    def _reschedule(self, batch: list[tuple[RequestHost, SimRequest]], speed: SimulatedSpeed) -> None:
        """Reschedule each running request's completion at the decode speed for the current batch size."""
        now, token_s = self._event_queue.now, speed.decode_s(len(batch))
        for worker, req in batch:
            total_tokens = max(1, req.output_tokens)
            if req.as_of < now:  # prefill is done and decoding has begun
                if req.token_s > 0:
                    req.tokens_left = max(0.0, req.tokens_left - (now - req.as_of) / req.token_s)
                req.as_of = now
            if req.tokens_left > total_tokens - 1:
                req.first_token_at = req.as_of + (req.tokens_left - (total_tokens - 1)) * token_s
            req.token_s = token_s
            due_at = req.as_of + req.tokens_left * token_s
            if due_at != req.due_at:
                req.due_at = max(now, due_at)
                self._event_queue.at(req.due_at, worker.finish, req)
