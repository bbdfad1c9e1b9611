"""Estimate how much a model's requests delay each other on a given number of replicas, in seconds of delay per second.

A batch shares the fixed time of its steps, among as many requests as its KV cache holds. The rest is exclusive: prefills, and the reading
of each request's context. A replica whose exclusive work takes the share u of its time stretches each request by u / (1 - u), as in
processor sharing. Conversations that do not fit the replicas' caches add their whole prefill to that work.

The same function says what another replica would gain and what one less would lose, so machines do not go back and forth.
"""

import math
from typing import Final, NamedTuple

from roost.cluster.work import NO_WORK
from roost.scheduler.cost.estimates import WaitEstimator
from roost.scheduler.cost.work import queued_share
from roost.scheduler.cost.workloads import lone_request_s
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

WORK_UTILIZATION: Final = 0.5  # the share of exclusive work at which a batch doubles each request's time
MAX_UTILIZATION: Final = 0.8  # beyond this, the delay grows along its tangent: callers that wait for their responses slow down
MAX_SAMPLED: Final = 32  # replicas, which stand for all


class ModelLoad(NamedTuple):
    """A model's traffic, on a mean one of its replicas.

    - `requests`: how many would run at once if none delayed another. `exclusive`: their exclusive work, in replicas.
    - `recompute`: the further work if every conversation had lost its cache. `fill`: their tokens, in caches.
    """

    requests: float
    exclusive: float
    recompute: float
    fill: float

    def utilization(self, replicas: float) -> float:
        """Return the share of each replica's time that exclusive work takes."""
        return (self.exclusive + self.recompute * _miss_share(self.fill / replicas)) / replicas

    def delay(self, replicas: float) -> float:
        """Return the seconds that the requests lose in each second."""
        utilization = self.utilization(replicas)
        bounded = min(utilization, MAX_UTILIZATION)
        stretch = bounded / (1.0 - bounded) + (utilization - bounded) / (1.0 - bounded) ** 2
        return self.requests * stretch + self.recompute * _miss_share(self.fill / replicas)


NO_LOAD: Final = ModelLoad(0.0, 0.0, 0.0, 0.0)


def _miss_share(fill: float) -> float:
    """Return the share of the returning tokens that LRU caches have lost. It rises before they are full, since they fill unevenly."""
    return min(1.0, fill) ** 4


def load_of(model: str, fleet: Fleet, estimates: WaitEstimator, now: float) -> ModelLoad:
    """Return a model's load, from its request rate and its replicas' reports. It is NO_LOAD without work, and for a single caller."""
    typical = estimates.workloads.typical.get(model)
    replicas = fleet.ready_on(model)
    if typical is None or not replicas or fleet.has_one_caller(model):
        return NO_LOAD
    sampled = [replicas[name] for name in sorted(replicas)[:MAX_SAMPLED]]
    works = [each.state.models[model].work or NO_WORK for each in sampled]
    speeds = estimates.workloads.pooled_speeds(model, is_gpu=any(each.state.pools for each in sampled))
    rate = estimates.demand.rate(model, now)
    lone_s = lone_request_s(speeds, typical)
    cache_tokens = max([work.cache_tokens for work in works])
    cache_share = min(1.0, (typical.prompt_tokens + typical.answer_tokens) / cache_tokens) if cache_tokens else 0.0
    exclusive_s = lone_s - (1.0 - cache_share) * typical.answer_tokens * (speeds.step_s - speeds.token_s)
    tokens = typical.return_share * sum([work.conversation_tokens for work in works]) * len(replicas) / len(sampled)
    cached_tokens = max(0.0, typical.prompt_tokens - typical.new_tokens)
    return ModelLoad(
        requests=rate * lone_s,
        exclusive=rate * max(0.0, exclusive_s) * max([queued_share(work) for work in works]),
        recompute=rate * speeds.prefill_s(0.0, cached_tokens),
        fill=tokens / cache_tokens if cache_tokens else 0.0,
    )


def destroyed_s(candidate: Candidate, model: str, estimates: WaitEstimator) -> float:
    """Return the prefill that a replica's conversations need again if it is evicted. Those that the worker keeps need none."""
    status = candidate.state.models.get(model)
    if status is None or status.work is None or not status.work.conversation_tokens:
        return 0.0
    typical = estimates.workloads.typical.get(model)
    timing = candidate.state.timings.get(model)
    if typical is None or timing is None or timing.kv_token_bytes or timing.keeps_kv_in_ram or not timing.prompt_token_s:
        return 0.0
    speeds = estimates.workloads.speeds_on(candidate.state, model)
    tokens = min(status.work.conversation_tokens, status.work.cache_tokens or math.inf)
    return typical.return_share * tokens * (speeds.token_s + speeds.attend_s * typical.prompt_tokens / 2)
