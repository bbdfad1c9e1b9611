"""Estimate how long each model takes to load, and to serve one request, on this worker."""

from collections.abc import Callable
from typing import Final, NamedTuple

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.models.tiers import DISK_BYTES_PER_S, WAKE_BYTES_PER_S
from roost.scheduler.cost.caches import RESTORE_BYTES_PER_S
from roost.scheduler.cost.estimates import NEVER_MEASURED
from roost.worker.core.cache.residency import Residency, Stage, WakeKind
from roost.worker.core.timings import MIN_OVERDUE_S, MeasuredTimes, overdue_after_s

OVERDUE_LOADS: Final = 3.0
HUNG_IDLE_S: Final = 60.0  # a start that waits for a slow hub does not pause that long
TRIAL_LOADS: Final = 5
MIN_TRIAL_S: Final = 600.0  # a start that must compile again takes minutes, however short the others were
TRIAL_SHARE: Final = 0.5
UNPARK_S: Final = 0.9  # measured for vLLM on an H200
MEDIAN_STEP_S: Final = 5.0  # of traced agents; a model's first requests, such as for a title, are often shorter
PLAIN_WAKE: Final = WakeKind(is_from_disk=False, is_parked=False)


class RemainingStart(NamedTuple):
    seconds: float
    is_overdue: bool


class TimeEstimates:
    """Estimates each model's load time and request duration from measurements.

    For a model that has never been loaded, the callback `unmeasured_load_s` supplies the load time.
    """

    def __init__(self, catalogue: Catalogue, times: MeasuredTimes, unmeasured_load_s: Callable[[ModelSpec], float]) -> None:
        self._catalogue = catalogue
        self._times = times
        self._unmeasured_load_s = unmeasured_load_s

    def load_s(self, name: str) -> float:
        """Return the expected seconds to load the model. Raises UnknownModel."""
        return self._times.measured_load_s(name) or self._unmeasured_load_s(self._catalogue.get(name))

    def trial_timeout_s(self, name: str, load_timeout_s: float) -> float:
        """Return after how long a start counts as hung, if there is a safer way to try. It ends well before the load times out."""
        usual_s = self._times.plain_load_s(name) or self.load_s(name)
        return min(TRIAL_SHARE * load_timeout_s, max(MIN_TRIAL_S, TRIAL_LOADS * usual_s))

    def start_s(self, residency: Residency) -> float:
        """Return the expected total seconds to make this model ready: its wake-up time if it was asleep, otherwise its load time."""
        if residency.awake is None:
            return self.load_s(residency.model)
        kind, measured = residency.wake_kind, residency.wake_times_s
        if kind in measured and (residency.file_bytes or kind.is_parked):
            return measured[kind]
        if residency.file_bytes:
            wake_s = measured.get(PLAIN_WAKE) or residency.file_bytes / WAKE_BYTES_PER_S
        else:
            wake_s = self._times.timings.get(residency.model, NEVER_MEASURED).wake_time_s or residency.awake.size_bytes / WAKE_BYTES_PER_S
        wake_s += (residency.file_bytes - residency.cached_bytes) / DISK_BYTES_PER_S
        return wake_s + UNPARK_S if kind.is_parked else wake_s

    def saved_by_sleep_s(self, residency: Residency) -> float:
        """Return by how much a server's wake is quicker than a new start."""
        if residency.model not in self._catalogue:
            return 0.0
        wake_s = self.reload_s(residency.model, residency) if residency.awake is None else self.start_s(residency)
        return self.load_s(residency.model) - wake_s

    def busy_s(self, residency: Residency, now: float, *, shares_turn: bool) -> float:
        """Return how much longer a load would wait for a server's own load and requests. What is late will take as long again.

        A load that `shares_turn` on its GPUs has to wait for its start anyway, unless that is overdue.
        """
        running_s = max(self.service_s(residency.model), now - residency.running_since) if residency.is_in_use else 0.0
        if residency.stage is not Stage.LOADING:
            return running_s
        remaining = self.remaining_start(residency, now)
        return running_s if shares_turn and not remaining.is_overdue else running_s + remaining.seconds

    def reload_s(self, name: str, residency: Residency | None) -> float:
        """Return the expected seconds until a model is ready again after an eviction. One that can sleep only has to wake."""
        if residency is None or residency.asleep is None:
            return self.load_s(name)
        timing = self._times.timings.get(name, NEVER_MEASURED)
        return timing.unload_time_s + (timing.wake_time_s or residency.size_bytes / WAKE_BYTES_PER_S)

    def lost_prefill_s(self, name: str, tokens: int) -> float:
        """Return the seconds that an eviction costs a conversation of this length: its prefill, or less if it is saved and restored."""
        timing = self._times.timings.get(name, NEVER_MEASURED)
        if timing.keeps_kv_in_ram:
            return 0.0
        prefill_s = tokens * timing.prompt_token_s
        if not timing.kv_token_bytes:
            return prefill_s
        return min(prefill_s, 2 * tokens * timing.kv_token_bytes / RESTORE_BYTES_PER_S)

    def overdue_after_s(self, name: str) -> float:
        """Return the age at which a request for the model is overdue."""
        return overdue_after_s(self._times.usual_service_s(name))

    def remaining_start(self, residency: Residency, now: float) -> RemainingStart:
        """Return what is left of a load or a wake-up. One that is late is expected to take as much longer again."""
        usual_s = self.start_s(residency)
        elapsed_s = now - residency.load_started_at
        return RemainingStart(abs(usual_s - elapsed_s), is_overdue=elapsed_s > self.overdue_start_s(residency))

    def overdue_start_s(self, residency: Residency) -> float:
        """Return the age at which a load or a wake-up is overdue."""
        return OVERDUE_LOADS * self.start_s(residency) + MIN_OVERDUE_S

    def is_hung(self, residency: Residency, now: float, *, idle_s: float, strikes: int) -> bool:
        """Return whether to give up on a load if another needs its memory. It has been seen to do nothing for `idle_s`.

        The idle time must double for each of the `strikes`, the starts that were given up before, so that a slow one ends some day.
        """
        return idle_s >= 2.0**strikes * HUNG_IDLE_S and self.remaining_start(residency, now).is_overdue

    def step_s(self, name: str) -> float:
        """Return how long one step of an agent is likely to take."""
        measured_s = self._times.timings.get(name, NEVER_MEASURED).service_time_s
        return max(measured_s, MEDIAN_STEP_S)

    def service_s(self, name: str) -> float:
        """Return the expected seconds that a request for the model holds a slot."""
        return self._times.expected_service_s(name)
