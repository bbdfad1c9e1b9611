"""Pool the workers' measurements of each model: its servers' speeds, and its typical request.

Requests vary far more than machines do, so the typical request is the cluster's. A worker's speeds are its own only where they clearly
differ from those of its kind, which is GPU or CPU. Otherwise noise would move conversations between equal machines. A worker that has
served few requests is taken to be more like the others, so that one slow request does not keep all further ones away.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from roost.cluster.prefix import USUAL_TOKEN_SIZE, TokenSize
from roost.cluster.replica import ModelOrReplica, model_of
from roost.cluster.work import (
    DECODE_DOUBLING_TOKENS,
    MAX_COUNTED_REQUESTS,
    MIN_TOKEN_BYTES,
    PREFILL_DOUBLING_TOKENS,
    ServerSpeeds,
    TypicalRequest,
)
from roost.cluster.worker_state import ModelTiming, WorkerState
from roost.scheduler.tuning.values import Tuning

SCALE: Final = 1e15  # sums are integers, so that the order of the reports has no effect
PRIOR_REQUESTS: Final = 4  # the weight of the assumed share of requests that continue a conversation
UNMEASURED_TURN_TOKENS: Final = 500  # a message, or a short tool result
_PREFILL: Final = "prefill"
_DECODE: Final = "decode"
_REQUESTS: Final = "requests"


class _Mean:
    """The weighted mean of several numbers, from which a sample can be taken out again."""

    def __init__(self, size: int) -> None:
        self.weight = 0
        self.count = 0
        self._sums = [0] * size

    def add(self, weight: int, numbers: Sequence[float]) -> None:
        self.weight += weight
        self.count += 1 if weight > 0 else -1
        for at, number in enumerate(numbers):
            self._sums[at] += weight * round(number * SCALE)

    def numbers(self) -> list[float]:
        return [total / self.weight / SCALE for total in self._sums]


class Workloads:
    """The pooled measurements of the workers in the scheduler's view. `typical` has the models that have any.

    `runs_locally` says whether a model computes on its workers' own hardware.
    """

    def __init__(self, tuning: Tuning, runs_locally: Callable[[str], bool]) -> None:
        self._runs_locally = runs_locally
        self.typical: dict[str, TypicalRequest] = {}
        self._tuning = tuning
        self._means: dict[tuple[str, str, bool], _Mean] = {}  # by model, part and whether it is on a GPU
        self._speeds: dict[tuple[str, bool], ServerSpeeds] = {}  # derived from those when they are needed
        token_s, step_s = tuning.default_token_s, tuning.default_step_s
        self._default = ServerSpeeds(token_s, token_s / PREFILL_DOUBLING_TOKENS, step_s, step_s / DECODE_DOUBLING_TOKENS)

    def learn(self, models: Iterable[ModelOrReplica], before: WorkerState | None, after: WorkerState | None) -> None:
        """Replace a worker's measurements of `models` in `before` by those in `after`. None stands for a worker that is not there."""
        for name in models:
            model = model_of(name)
            changed = self._count(name, before, -1) | self._count(name, after, 1)
            if changed:
                self._speeds.pop((model, True), None)
                self._speeds.pop((model, False), None)
                self._update_typical(model)

    def _count(self, name: ModelOrReplica, state: WorkerState | None, sign: int) -> bool:
        timing = None if state is None else state.timings.get(name)
        if state is None or timing is None or timing.typical is None:
            return False
        for part, weight, numbers in _samples(timing):
            key = model_of(name), part, part != _REQUESTS and bool(state.pools)
            mean = self._means.get(key)
            if mean is None:
                mean = self._means[key] = _Mean(len(numbers))
            mean.add(sign * weight, numbers)
            if mean.weight <= 0:
                del self._means[key]
        return True

    def _update_typical(self, model: str) -> None:
        mean = self._means.get((model, _REQUESTS, False))
        if mean is None:
            self.typical.pop(model, None)
            return
        prompt_tokens, new_tokens, answer_tokens, return_share, returned_tokens, sized_bytes, sized_tokens = mean.numbers()
        turn_tokens = returned_tokens / return_share if return_share else UNMEASURED_TURN_TOKENS
        # Every conversation begins with a turn that continues none, so the first requests say little.
        assumed_share = PRIOR_REQUESTS / (PRIOR_REQUESTS + mean.weight)
        return_share += assumed_share * (self._tuning.default_return_share - return_share)
        token_bytes = max(MIN_TOKEN_BYTES, sized_bytes / sized_tokens) if sized_tokens else 0.0
        lengths = prompt_tokens, new_tokens, answer_tokens
        self.typical[model] = TypicalRequest(mean.weight, *lengths, min(1.0, return_share), turn_tokens, token_bytes)

    def token_size(self, model: str) -> TokenSize:
        """Return the model's bytes per token: as its workers have measured them, or else the usual ones."""
        typical = self.typical.get(model)
        return TokenSize(typical.token_bytes) if typical is not None and typical.token_bytes else USUAL_TOKEN_SIZE

    def pooled_speeds(self, model: str, *, is_gpu: bool) -> ServerSpeeds:
        """Return the model's speeds on a kind of worker: as measured there, else derived from the other kind, else assumed."""
        speeds = self._speeds.get((model, is_gpu))
        if speeds is not None:
            return speeds
        default = self._default
        token_s, attend_s = self._pooled_pair(model, _PREFILL, is_gpu=is_gpu) or (default.token_s, default.attend_s)
        step_s, read_s = self._pooled_pair(model, _DECODE, is_gpu=is_gpu) or (default.step_s, default.read_s)
        speeds = ServerSpeeds(token_s, attend_s, step_s, read_s)
        if model in self.typical:
            self._speeds[model, is_gpu] = speeds
        return speeds

    def _pooled_pair(self, model: str, part: str, *, is_gpu: bool) -> Sequence[float]:
        mean = self._means.get((model, part, is_gpu))
        if mean is not None:
            return mean.numbers()
        mean = self._means.get((model, part, not is_gpu))
        if mean is None:
            return ()
        slowdown = self._tuning.cpu_slowdown_factor if self._runs_locally(model) else 1.0
        factor = 1.0 / slowdown if is_gpu else slowdown
        return [factor * number for number in mean.numbers()]

    def speeds_on(self, state: WorkerState, model: str) -> ServerSpeeds:
        """Return the speeds to expect of one worker."""
        pooled = self.pooled_speeds(model, is_gpu=bool(state.pools))
        timing = state.timings.get(model)
        if timing is None:
            return pooled
        own, typical = timing.speeds, timing.typical
        if own is None or typical is None:
            return _with_older_timing(pooled, timing)
        # A fit is most accurate at the lengths that it has seen.
        tokens = typical.prompt_tokens
        prefill_ratio = (own.token_s + own.attend_s * tokens / 2) / (pooled.token_s + pooled.attend_s * tokens / 2 or 1.0)
        decode_ratio = (own.step_s + own.read_s * tokens) / (pooled.step_s + pooled.read_s * tokens or 1.0)
        if typical.requests < MAX_COUNTED_REQUESTS:
            is_gpu = bool(state.pools)
            prefill_ratio = _trusted(prefill_ratio, max(1, typical.requests), self._means.get((model, _PREFILL, is_gpu)))
            decode_ratio = _trusted(decode_ratio, max(1, typical.requests), self._means.get((model, _DECODE, is_gpu)))
        prefill_factor = self._unless_noise(prefill_ratio or decode_ratio)
        decode_factor = self._unless_noise(decode_ratio or prefill_ratio)
        if prefill_factor == decode_factor == 1.0:
            return pooled
        return scaled(pooled, prefill_factor, decode_factor)

    def _unless_noise(self, ratio: float) -> float:
        noise = self._tuning.speed_noise_ratio
        return ratio if ratio and not 1.0 / noise <= ratio <= noise else 1.0

    def slowness(self, state: WorkerState, model: str) -> float:
        """Return the time of the model's typical request on a worker, over its mean time on the workers that have measured any."""
        typical = self.typical.get(model)
        workers, total_s = 0, 0.0
        for is_gpu in (False, True):
            mean = self._means.get((model, _DECODE, is_gpu)) or self._means.get((model, _PREFILL, is_gpu))
            if mean is not None and typical is not None:
                workers += mean.count
                total_s += mean.count * lone_request_s(self.pooled_speeds(model, is_gpu=is_gpu), typical)
        if typical is None or not total_s:
            return 1.0
        return lone_request_s(self.speeds_on(state, model), typical) * workers / total_s


def _trusted(ratio: float, requests: int, pool: _Mean | None) -> float:
    """Move a slow worker's ratio to the pool's time towards that of the other workers, as far as it has served fewer requests."""
    if pool is None or ratio <= 1.0 or pool.weight <= requests:
        return ratio
    others_weight = pool.weight - requests
    others_ratio = (pool.weight - ratio * requests) / others_weight
    trust = min(1.0, requests * (pool.count - 1) / others_weight)
    return math.pow(ratio, trust) * math.pow(others_ratio, 1.0 - trust) if others_ratio > 0 else ratio


def lone_request_s(speeds: ServerSpeeds, typical: TypicalRequest) -> float:
    """Return the time of a typical request on an idle server."""
    prompt_tokens = typical.prompt_tokens
    prefill_s = speeds.prefill_s(max(0.0, prompt_tokens - typical.new_tokens), prompt_tokens)
    return prefill_s + max(1.0, typical.answer_tokens) * speeds.decode_s(1, prompt_tokens)


def scaled(speeds: ServerSpeeds, prefill_factor: float, decode_factor: float) -> ServerSpeeds:
    """Return speeds whose times are longer by these factors."""
    token_s, attend_s, step_s, read_s = speeds
    return ServerSpeeds(prefill_factor * token_s, prefill_factor * attend_s, decode_factor * step_s, decode_factor * read_s)


def _with_older_timing(pooled: ServerSpeeds, timing: ModelTiming) -> ServerSpeeds:
    """A worker that has served no request since it got a saved conversation reports only a mean prefill time."""
    if not timing.prompt_token_s:
        return pooled
    return ServerSpeeds(timing.prompt_token_s, 0.0, pooled.step_s, pooled.read_s)


def _samples(timing: ModelTiming) -> Iterable[tuple[str, int, Sequence[float]]]:
    typical, speeds = timing.typical, timing.speeds
    if typical is not None and typical.requests:
        lengths = typical.prompt_tokens, typical.new_tokens, typical.answer_tokens
        returns = typical.return_share, typical.return_share * typical.turn_tokens
        sized_tokens = typical.prompt_tokens if typical.token_bytes else 0.0
        yield _REQUESTS, typical.requests, (*lengths, *returns, sized_tokens * typical.token_bytes, sized_tokens)
    weight = 1 if typical is None else max(1, typical.requests)
    if speeds is not None and speeds.token_s:
        yield _PREFILL, weight, (speeds.token_s, speeds.attend_s)
    if speeds is not None and speeds.step_s:
        yield _DECODE, weight, (speeds.step_s, speeds.read_s)
