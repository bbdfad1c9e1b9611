"""Smoothed service, prefill and load times per model, measured on this worker."""

from collections import OrderedDict
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

from roost.cluster.replica import ModelOrReplica, model_of
from roost.cluster.tracking.table_versions import SMALL, ChangeLog, edited
from roost.cluster.work import ServerSpeeds, TypicalRequest
from roost.cluster.worker_state import ENOUGH_SAMPLES, MAX_KV_TOKEN_BYTES, MIN_DURATION_S, ModelTiming
from roost.worker.core.measurements import MovingTime

MAX_TIMED_MODELS = 256  # the limit in a report; the least recently measured model is dropped first
# A mean over 20 requests is off by about a sixth, which schedulers would mistake for slow workers or busy models. Short requests are
# therefore averaged over SMOOTHED_S of service time, so a real change shows as quickly as a change in demand.
SMOOTHED_S, MAX_SAMPLES = 10.0, 200.0
MIN_UNLOAD_S = 0.1
OVERDUE_REQUESTS = 8.0  # mean durations; with exponential ones, 1 request in 3,000 takes longer
MIN_OVERDUE_S = 3.0  # a busy machine delays anything by this much
UNMEASURED = ModelTiming()
UNMEASURED_SERVICE_S = 1.0  # a short completion from a small model on one core
CACHE_HIT_DECAY = 0.98  # the share of the estimated prefill time that a probable cache hit counts as


class SpareUse(NamedTuple):
    """The seconds that a spare process took for its imports, and those of them that had passed before the load began."""

    import_s: float
    ahead_s: float


class _ModelTimes:
    """One model's times to load without a ready spare and with one, to wake, to free its memory, and to prefill a token."""

    def __init__(self) -> None:
        self.plain = MovingTime()
        self.spare = MovingTime()
        self.wake = MovingTime()
        self.unload = MovingTime()
        self.prefill = MovingTime()


class MeasuredTimes:
    """Keeps moving averages of model load time, prefill time and request duration, for the 256 most recently measured models."""

    def __init__(self) -> None:
        self.log = ChangeLog[ModelOrReplica]()
        self._timings: dict[ModelOrReplica, ModelTiming] = {}
        self._recent: OrderedDict[ModelOrReplica, int] = OrderedDict()  # model -> number of samples in its mean, in LRU order
        self.priced_with_spare: frozenset[str] = frozenset()  # the models for which a spare is ready
        self._usual_s: dict[ModelOrReplica, float] = {}  # the mean service time, without what was overdue
        self._times: dict[ModelOrReplica, _ModelTimes] = {}
        self._now = 0.0  # of the latest measurement or ageing
        self._snapshot: Mapping[ModelOrReplica, ModelTiming] = {}
        self._snapshot_version = 0

    @property
    def timings(self) -> Mapping[ModelOrReplica, ModelTiming]:
        """An immutable snapshot of all models' timings. The same object is returned until the next measurement."""
        if self._snapshot_version != self.log.version:
            self._snapshot = self._timings.copy() if len(self._timings) <= SMALL else self._updated_snapshot()
            self._snapshot_version = self.log.version
        return self._snapshot

    def _updated_snapshot(self) -> Mapping[ModelOrReplica, ModelTiming]:
        changed, timings = self.log.since(self._snapshot_version), self._timings
        if changed is None:
            return timings.copy()
        measured = {name: timings[name] for name in changed if name in timings}
        return edited(self._snapshot, measured, [name for name in changed if name not in timings])

    def served(self, name: str, service_time_s: float) -> None:
        """Record how long a completed request held its slot."""
        known = self._timings.get(name, UNMEASURED)
        counted = self._recent.get(name, 0) + 1
        if counted > ENOUGH_SAMPLES:
            counted = max(ENOUGH_SAMPLES, min(counted, int(min(MAX_SAMPLES, SMOOTHED_S / known.service_time_s))))
        mean_s = known.service_time_s + (max(service_time_s, MIN_DURATION_S) - known.service_time_s) / counted
        self._recent[name] = counted
        usual_s = self._usual_s.get(name, mean_s) if counted > 1 else mean_s
        self._usual_s[name] = usual_s + (min(service_time_s, overdue_after_s(usual_s)) - usual_s) / counted
        self._store(name, _after_request(known, mean_s, min(counted, ENOUGH_SAMPLES), known.speeds, known.typical))

    def record_work(self, name: ModelOrReplica, speeds: ServerSpeeds, typical: TypicalRequest) -> None:
        """Record the model's speeds and its typical request, as measured so far."""
        known = self._timings.get(name, UNMEASURED)
        self._store(name, _after_request(known, known.service_time_s, known.service_samples, speeds, typical))

    def forget_requests(self, name: ModelOrReplica) -> None:
        """Drop what the model's requests have measured."""
        if (known := self._timings.get(name)) is not None:
            self._recent[name] = 0
            self._usual_s.pop(name, None)
            self._times_of(name, self._now).prefill = MovingTime()
            self._store(name, replace(known, service_time_s=0.0, service_samples=0, prompt_token_s=0.0, speeds=None, typical=None))

    def loaded(self, name: str, load_time_s: float, spare: SpareUse | None = None, now: float = 0.0) -> None:
        """Record the duration of a model load. One that used a spare shows both load times: with all imports, and without."""
        times = self._times_of(name, now)
        if spare is None:
            times.spare = MovingTime()
        else:
            load_time_s += spare.ahead_s
            times.spare.add(max(MIN_DURATION_S, load_time_s - spare.import_s), self._now)
        times.plain.add(max(MIN_DURATION_S, load_time_s), self._now)
        self._store(name, self._with_times(name))

    def _times_of(self, name: ModelOrReplica, now: float) -> _ModelTimes:
        self._now = max(self._now, now)
        return self._times.setdefault(name, _ModelTimes())

    def age(self, now: float) -> None:
        """Let times that are unusually long return to the usual ones."""
        self._now = now
        for name in list(self._times):
            self._update_times(name)

    def set_load_s(self, name: str, load_time_s: float) -> None:
        """Replace the model's smoothed load time with one from an earlier run, or with 0.0 to drop it."""
        if load_time_s or name in self._times:
            times = self._times_of(name, self._now)
            times.plain = MovingTime(load_time_s)
            times.spare = MovingTime()
            self._update_times(name)

    @property
    def timed_with_spare(self) -> Collection[str]:
        """The models whose load time from a spare is known."""
        return [model_of(name) for name, times in self._times.items() if times.spare.samples]

    def price_with_spare(self, names: frozenset[str]) -> None:
        """Set the models for which a spare is ready."""
        changed, self.priced_with_spare = names ^ self.priced_with_spare, names
        for name in sorted(changed):
            self._update_times(name)

    def _with_times(self, name: ModelOrReplica) -> ModelTiming:
        known = self._timings.get(name, UNMEASURED)
        if (times := self._times.get(name)) is None:
            return known
        now = self._now
        spare_s = times.spare.at(now) if name in self.priced_with_spare else 0.0
        return replace(
            known,
            load_time_s=spare_s or times.plain.at(now),
            is_load_doubtful=times.plain.samples == 1,
            wake_time_s=times.wake.at(now),
            unload_time_s=times.unload.at(now),
            prompt_token_s=times.prefill.at(now),
        )

    def _update_times(self, name: ModelOrReplica) -> None:
        if (timing := self._with_times(name)) != self._timings.get(name, UNMEASURED):
            self._store(name, timing)

    def woke(self, name: str, wake_time_s: float, now: float) -> None:
        """Record how long a sleeping model took to become ready."""
        self._times_of(name, now).wake.add(max(MIN_DURATION_S, wake_time_s), now)
        self._update_times(name)

    def evicted(self, name: str, unload_time_s: float, now: float) -> None:
        """Record how long an evicted model took to free its memory. A time too short to matter for scheduling is ignored."""
        known = self._timings.get(name, UNMEASURED)
        if known.unload_time_s or unload_time_s >= MIN_UNLOAD_S:
            self._times_of(name, now).unload.add(max(MIN_DURATION_S, unload_time_s), now)
            self._update_times(name)

    def record_prefill(self, name: str, token_s: float, *, may_be_cached: bool = False) -> None:
        """Record the prefill time per uncached prompt token.

        If some tokens `may_be_cached`, a much faster sample was probably a cache hit. It lowers the estimate only a little, which is
        enough to forget an outlier.
        """
        known = self._timings.get(name, UNMEASURED)
        if may_be_cached and token_s < known.prompt_token_s / 2:
            token_s = CACHE_HIT_DECAY * known.prompt_token_s
        self._times_of(name, self._now).prefill.add(max(MIN_DURATION_S, token_s), self._now)
        self._update_times(name)

    def record_saving(self, name: str, token_bytes: int, checkpoint_tokens: int = 0) -> None:
        """Record that the worker saves the model's conversations, at this size per token. 0 means that it has stopped."""
        known, token_bytes = self._timings.get(name, UNMEASURED), min(token_bytes, MAX_KV_TOKEN_BYTES)
        if (token_bytes, checkpoint_tokens) != (known.kv_token_bytes, known.checkpoint_tokens):
            self._store(name, replace(known, kv_token_bytes=token_bytes, checkpoint_tokens=checkpoint_tokens))

    def adopt_saved(self, name: str, token_s: float, token_bytes: int) -> None:
        """Take what has not been measured here from a conversation that another worker, or an earlier run, has saved."""
        known = self._timings.get(name, UNMEASURED)
        if token_s and not known.prompt_token_s:
            self.record_prefill(name, token_s)
        if not known.kv_token_bytes:
            self.record_saving(name, token_bytes, known.checkpoint_tokens)

    def record_kv_in_ram(self, name: str, *, is_kept: bool) -> None:
        """Record whether the KV caches of the model's conversations stay in this worker's RAM after an unload."""
        known = self._timings.get(name, UNMEASURED)
        if is_kept != known.keeps_kv_in_ram:
            self._store(name, replace(known, keeps_kv_in_ram=is_kept))

    def plain_load_s(self, name: str) -> float:
        """Return the model's smoothed load time without a ready spare, or 0.0 before its first load."""
        times = self._times.get(name)
        return 0.0 if times is None else times.plain.at(self._now)

    def measured_load_s(self, name: str) -> float:
        """Return the model's smoothed load time, from a spare if one is ready, or 0.0 before its first load."""
        known = self._timings.get(name)
        return 0.0 if known is None else known.load_time_s

    def expected_service_s(self, name: str) -> float:
        """Return the model's mean service time. Fall back to the mean over all models, then to 1 s."""
        known = self._timings.get(name)
        if known is not None and known.service_time_s > 0:
            return known.service_time_s
        return self.mean_service_s()

    def usual_service_s(self, name: str) -> float:
        """Return the same, but without the overdue part of any request. One endless answer would otherwise hide the next."""
        return self._usual_s.get(name) or self.expected_service_s(name)

    def mean_service_s(self) -> float:
        """Return the mean service time over all measured models, or 1 s if there are none."""
        measured = [timing.service_time_s for timing in self._timings.values() if timing.service_time_s > 0]
        return sum(measured) / len(measured) if measured else UNMEASURED_SERVICE_S

    def _store(self, name: ModelOrReplica, timing: ModelTiming) -> None:
        self._timings[name] = timing
        self._recent.setdefault(name, 0)
        self._recent.move_to_end(name)
        self.log.changed(name)
        if len(self._timings) > MAX_TIMED_MODELS:
            oldest, _ = self._recent.popitem(last=False)
            del self._timings[oldest]
            self._times.pop(oldest, None)
            self._usual_s.pop(oldest, None)
            self.log.changed(oldest)


def overdue_after_s(usual_s: float) -> float:
    """Return the age at which a running request is no longer expected to end soon."""
    return max(MIN_OVERDUE_S, OVERDUE_REQUESTS * usual_s)


def _after_request(
    known: ModelTiming, service_time_s: float, samples: int, speeds: ServerSpeeds | None, typical: TypicalRequest | None
) -> ModelTiming:
    """Replace the fields that each request changes. `dataclasses.replace` takes 3 times as long."""
    return ModelTiming(
        service_time_s,
        known.load_time_s,
        known.prompt_token_s,
        samples,
        known.wake_time_s,
        known.unload_time_s,
        known.kv_token_bytes,
        known.keeps_kv_in_ram,
        known.checkpoint_tokens,
        speeds,
        typical,
        known.is_load_doubtful,
    )
