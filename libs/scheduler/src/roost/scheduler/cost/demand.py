"""Estimate each model's request rate, and the cost of evicting a model that is in demand.

A rate is the count of arrivals, each weighted by `exp(-age / window)`, divided by the part of the window observed so far. Rates reported by
other schedulers are added. When a model's popularity shifts, its history is rescaled at once.

A rate does not say who sends the requests. A user who waits for one model sends nothing to another, so only other users' requests can
suffer from the eviction. Requests name no user, but those of one user follow each other. The evidence of a second user is thus an overlap:
a request for the model is open together with another request for it, or with a request that is queued.
"""

import math
from collections.abc import Iterable, Mapping
from math import exp
from operator import itemgetter
from typing import NamedTuple

from roost.cluster.catalogue import MAX_MODELS
from roost.cluster.worker_state import WorkerState
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning

# Popularity shifts are checked after this many requests (plus 1 per model), and at most once per this many seconds.
SHIFT_CHECK_REQUESTS, SHIFT_CHECK_INTERVAL_S = 100, 1.0
MIN_OBSERVED_SHARE = 1 / 30  # of the window; keeps the first requests from looking like a huge rate
_NEGLIGIBLE_COUNT = 1e-3  # the weight of one arrival after 7 windows


Rates = tuple[tuple[str, float], ...]
"""Requests per second, by model."""


def shift_factor(arrivals: float, before: float, by_share: float, by_rate: float, tuning: Tuning = DEFAULT_TUNING) -> float:
    """Detect a sudden change in a model's request rate. Return the ratio of actual to expected requests, or 1.0 if it may be noise.

    `arrivals` counts the model's requests since the last check, and `before` counts its earlier requests. The expected count is `before *
    by_share` if the model kept its share of all traffic, and `before * by_rate` if it kept its rate. Both must be positive. Only a count
    far from both is treated as a change.
    """
    # The count must be far from both expectations. This ignores cluster-wide bursts and other models' bursts, but not the model's own.
    expected = min(max(arrivals, before * min(by_share, by_rate)), before * max(by_share, by_rate))
    # The square roots make this valid for small counts too (Anscombe, Biometrika 1948).
    deviations = 2.0 * abs(math.sqrt(arrivals + 0.375) - math.sqrt(expected + 0.375))
    deviations /= math.sqrt(1.0 + expected / before)  # the earlier count is noisy too
    if deviations < tuning.shift_deviations or expected / tuning.shift_factor < arrivals < expected * tuning.shift_factor:
        return 1.0
    return max(1.0, arrivals) / expected


class DemandSnapshot(NamedTuple):
    """A snapshot of the scheduler's estimate of each model's request rate.

    `since` is when counting began. Each item of `recent` holds a model, its exponentially decayed request count, and when that count was
    updated. `remote` holds the rates that other schedulers reported. `overlaps` holds when each model's requests last overlapped.
    """

    since: float | None
    recent: tuple[tuple[str, float, float], ...]
    remote: tuple[tuple[str, Rates], ...] = ()
    overlaps: tuple[tuple[str, float], ...] = ()


class Demand:
    """Tracks each model's request rate and queue length. `follows_shifts=False` disables the detection of sudden rate changes."""

    def __init__(
        self, window_s: float = DEFAULT_TUNING.demand_window_s, *, follows_shifts: bool = True, tuning: Tuning = DEFAULT_TUNING
    ) -> None:
        self._tuning = tuning
        self._until_check = SHIFT_CHECK_REQUESTS if follows_shifts else -1  # in requests
        self._checked_at = -math.inf
        self._seen: dict[str, float] = {}  # decayed arrivals at the last check
        self.window_s = window_s  # read-only; see `set_window`
        self._recent: dict[str, tuple[float, float]] = {}  # model -> (decayed arrivals, as of)
        self._remote: dict[str, Mapping[str, float]] = {}  # rates by reporting scheduler
        self._remote_totals: dict[str, float] = {}  # their sums, by model
        self._waiting: dict[str, int] = {}
        self.total_queued = 0  # the sum of `queued_by_model`; read-only
        self._queued_since = math.inf  # since when the queues have not been empty
        self._overlapped_at: dict[str, float] = {}
        self._priorities: dict[str, tuple[int, float]] = {}  # each model's highest recent priority above 0, and when it was seen
        self._since: float | None = None
        self._divisor: tuple[float, float] = (-math.inf, 1.0)  # cached (as of, observed part of the window)

    def record_arrival(self, model: str, now: float) -> None:
        """Count one request for the model."""
        if self._since is None:
            self._since = now
        if self.total_queued:
            self._record_overlap((model,), now)
        self._until_check -= 1
        if not self._until_check:
            self._check_shifts(now, self._since)
        known = self._recent.get(model)
        if known is not None:
            decayed, as_of = known
            self._recent[model] = (decayed * exp((as_of - now) / self.window_s) + 1.0, now)
            return
        if len(self._recent) >= MAX_MODELS:
            self._drop_decayed(now)
        if len(self._recent) < MAX_MODELS:
            self._recent[model] = (1.0, now)

    def record_priority(self, model: str, priority: int, now: float) -> None:
        """Note that a request for the model had this priority."""
        if priority >= self.priority(model, now) and model in self._recent:
            if len(self._priorities) >= MAX_MODELS:
                self._priorities.clear()
            self._priorities[model] = priority, now

    def priority(self, model: str, now: float) -> int:
        """Return the highest priority among the model's requests within the window."""
        priority, seen_at = self._priorities.get(model, (0, now))
        return priority if now - seen_at <= self.window_s else 0

    def record_report(self, state: WorkerState, written_at: float) -> None:
        """Note the models whose requests overlap, on the reporting worker or in this scheduler's queues.

        Requests that run beside those of another loaded model do not count: each model may have just one user.
        """
        # A report that is barely newer than a queued request may still show its user's previous one.
        queued = self.total_queued if written_at > self._queued_since + self._tuning.lookahead_s else 0
        requests = state.busy_slots + state.queue_depth + queued
        if requests < 2:
            return
        statuses = state.models.values()
        running = sum([each.in_flight for each in statuses])
        is_vague = running < state.busy_slots  # gossip does not say how many requests each model has
        in_use = [each for each in statuses if each.in_flight or each.queued or is_vague]
        self._record_overlap([each.name for each in in_use if requests - (running - each.in_flight) > 1], written_at)
        if queued:
            self._record_overlap(self._waiting, written_at)

    def _record_overlap(self, models: Iterable[str], at: float) -> None:
        self._overlapped_at.update(dict.fromkeys(models, at))
        if len(self._overlapped_at) > MAX_MODELS:
            self._overlapped_at = dict(sorted(self._overlapped_at.items(), key=itemgetter(1))[-MAX_MODELS // 2 :])

    def others_share(self, model: str, now: float, service_s: float) -> float:
        """Return the share of the model's rate that is likely to come from users other than the waiting one, from 0 to 1.

        It is 0 until the model's requests overlap. It then fades as later requests arrive alone, and sooner if independent users at this
        rate would have overlapped many times.
        """
        at = now if model in self._waiting else self._overlapped_at.get(model)
        if at is None:
            return 0.0
        known, rate = self._recent.get(model), self.rate(model, now)
        alone_s = (now if known is None else known[1]) - at
        missing = rate * min(1.0, rate * service_s) * (now - at) - self._tuning.silence_requests
        return exp(-max(0.0, alone_s) / self.window_s - max(0.0, missing))

    def set_window(self, window_s: float) -> None:
        """Change the averaging window. Counts are rescaled, so that each model keeps the rate that it had at its last request."""
        before_s, since = self.window_s, self._since
        if window_s == before_s:
            return
        self.window_s, self._seen, self._divisor = window_s, {}, (-math.inf, 1.0)
        if since is not None:
            for model, (decayed, as_of) in self._recent.items():
                if decayed > 1.0 and as_of > since:  # the last request counts once in any window
                    growth = window_s * math.expm1((since - as_of) / window_s) / (before_s * math.expm1((since - as_of) / before_s))
                    self._recent[model] = 1.0 + (decayed - 1.0) * growth, as_of

    def _check_shifts(self, now: float, since: float) -> None:
        """Detect models whose request rate changed abruptly since the last check, and rescale their rate estimates to match."""
        if now < self._checked_at + SHIFT_CHECK_INTERVAL_S:
            self._until_check = SHIFT_CHECK_REQUESTS // 10
            return
        window_s, seen = self.window_s, self._seen
        counts = {model: decayed * exp((as_of - now) / window_s) for model, (decayed, as_of) in self._recent.items()}
        # After more than a third of the window, decay alone has followed the shift.
        if (all_seen := math.fsum(seen.values())) >= 1.0 and self._checked_at >= max(since + SHIFT_CHECK_INTERVAL_S, now - window_s / 3):
            kept = exp((self._checked_at - now) / window_s)
            # Expected new arrivals per previously counted arrival, by share of traffic and by elapsed time.
            by_share = max(1.0, math.fsum(counts.values()) - kept * all_seen) / all_seen
            by_rate = (1.0 - kept) / (1.0 - exp((since - self._checked_at) / window_s))
            for model, count in counts.items():
                before = max(_NEGLIGIBLE_COUNT, seen.get(model, 0.0))
                arrivals = max(0.0, count - before * kept)
                factor = shift_factor(arrivals, before, by_share, by_rate, self._tuning)
                if factor != 1.0:
                    counts[model] = arrivals + factor * before * kept
                    self._recent[model] = counts[model], now
        self._checked_at, self._seen, self._until_check = now, counts, SHIFT_CHECK_REQUESTS + len(counts)

    def rate(self, model: str, now: float, *, is_local: bool = False) -> float:
        """Return the model's requests per second; 0.0 if it was never requested. `is_local` leaves out other schedulers' rates."""
        remote = self._remote_totals.get(model, 0.0) if self._remote_totals and not is_local else 0.0
        known = self._recent.get(model)
        if known is None or self._since is None:
            return remote
        if self._divisor[0] != now:
            self._divisor = (now, _observed_s(self.window_s, now - self._since))
        return known[0] * exp((known[1] - now) / self.window_s) / self._divisor[1] + remote

    def active_share(self, model: str, now: float, pause_s: float) -> float:
        """Return the share of the model's rate that is likely to continue, from 0 to 1.

        A long window is slow to show that traffic has stopped. A silence in which many requests were expected shows it sooner. The first
        `pause_s` of a silence do not count, because traffic comes in bursts.
        """
        known = self._recent.get(model)
        if known is None or self._since is None:
            return 1.0
        decayed, as_of = known
        missing = decayed / _observed_s(self.window_s, as_of - self._since) * (now - as_of - pause_s) - self._tuning.silence_requests
        if missing <= 0:
            return 1.0
        local, remote = self.rate(model, now, is_local=True), self.remote_rate(model)
        return (local * exp(-missing) + remote) / (local + remote) if remote else exp(-missing)

    @property
    def queued_by_model(self) -> Mapping[str, int]:
        """The number of requests queued in this scheduler, by model."""
        return self._waiting

    def queued(self, model: str) -> int:
        """Return the number of requests for the model queued in this scheduler."""
        return self._waiting.get(model, 0)

    def add_queued(self, model: str, by: int = 1, *, since: float = -math.inf) -> None:
        """Add `by` (may be negative) to the model's count of queued requests, which arrived at `since`. Snapshots omit the count."""
        self._queued_since = min(self._queued_since, since) if self.total_queued else since
        self.total_queued += by
        queued = self._waiting.get(model, 0) + by
        if queued:
            self._waiting[model] = queued
        else:
            del self._waiting[model]

    def requested_since(self, at: float) -> list[str]:
        """Return the models requested from this scheduler at or after time `at`."""
        return [model for model, (_, as_of) in self._recent.items() if as_of >= at]

    def remote_rate(self, model: str) -> float:
        """Return the model's request rate as last reported by the other schedulers."""
        return self._remote_totals.get(model, 0.0)

    def remote_rates(self) -> Mapping[str, float]:
        """Return every model's request rate as last reported by the other schedulers."""
        return dict(self._remote_totals)

    def local_rates(self, now: float, at_least: float) -> Mapping[str, float]:
        """Return the requests per second that this scheduler itself receives, by model, leaving out rates below `at_least`."""
        rates = {model: self.rate(model, now, is_local=True) for model in self._recent}
        return {model: rate for model, rate in rates.items() if rate >= at_least}

    def set_remote_rates(self, source: str, rates: Rates) -> bool:
        """Replace the rates reported by another scheduler. Return whether they changed."""
        before, after = self._remote.pop(source, {}), dict(rates[:MAX_MODELS])
        if after:
            self._remote[source] = after
        for model in {**before, **after}:
            if before.get(model) != after.get(model):
                self._update_remote_total(model)
        return before != after

    def _update_remote_total(self, model: str) -> None:
        rate = math.fsum(rates[model] for rates in self._remote.values() if model in rates)  # fsum is independent of report order
        if rate:
            self._remote_totals[model] = rate
        else:
            self._remote_totals.pop(model, None)

    def is_known(self, now: float) -> bool:
        """Return whether requests have been counted for a full averaging window, so that the rates are reliable."""
        return self._since is not None and now - self._since >= self.window_s

    def snapshot(self) -> DemandSnapshot:
        recent = tuple((model, decayed, as_of) for model, (decayed, as_of) in self._recent.items())
        remote = tuple((source, tuple(rates.items())) for source, rates in self._remote.items())
        return DemandSnapshot(self._since, recent, remote, tuple(self._overlapped_at.items()))

    def restore(self, snapshot: DemandSnapshot) -> None:
        """Replace the rates with those of a snapshot."""
        self._since = snapshot.since
        self._recent = {model: (decayed, as_of) for model, decayed, as_of in snapshot.recent}
        self._overlapped_at, self._priorities = dict(snapshot.overlaps), {}
        self._remote, self._remote_totals = {}, {}
        for source, rates in snapshot.remote:
            self.set_remote_rates(source, rates)

    def _drop_decayed(self, now: float) -> None:
        self._recent = {
            model: (decayed, as_of)
            for model, (decayed, as_of) in self._recent.items()
            if decayed * exp((as_of - now) / self.window_s) >= _NEGLIGIBLE_COUNT
        }


def _observed_s(window_s: float, elapsed_s: float) -> float:
    """Return the part of the window observed after `elapsed_s`, in decayed seconds. Divides a count to give a rate."""
    return window_s * (1.0 - exp(-max(MIN_OBSERVED_SHARE * window_s, elapsed_s) / window_s))


def eviction_delay_s(rate: float, downtime_s: float, waiting: float = 0.0) -> float:
    """Estimate the cost of evicting a model for `downtime_s` seconds, as the sum of the delays to its requests.

    `waiting` requests are already queued, and `rate` more arrive per second. Each is assumed to wait the full `downtime_s`.
    """
    return (waiting + rate * downtime_s) * downtime_s


def swap_delay_s(rate: float, load_s: float, service_s: float, slots: int) -> float:
    """Estimate the cost of evicting a model's only replica, as the sum of the delays to its requests.

    The model admits no request during 4 steps: its running responses drain, the other model loads, that model serves its batch, and this
    one reloads. The other model is assumed to be like this one. Requests arrive evenly, so they wait half of that time on average.
    """
    # The last of n responses ends after about ln(1 + n) service times.
    drain_s = service_s * math.log1p(min(slots, rate * service_s))
    turn_s = service_s * math.log1p(min(slots, rate * load_s))
    downtime_s = drain_s + load_s + turn_s + load_s
    return rate * downtime_s * downtime_s / 2.0
