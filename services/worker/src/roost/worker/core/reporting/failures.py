"""Count each model's consecutive failures on this worker. Schedulers receive the counts and route requests elsewhere."""

import math
from collections.abc import Mapping
from types import MappingProxyType

from roost.cluster.errors import EngineFailed, RoostError
from roost.cluster.limits import HALF_OPEN_AFTER
from roost.cluster.replica import ModelOrReplica, further_replicas
from roost.cluster.worker_state import MAX_FAILING, MAX_FAILURE_TEXT, NOTHING_FAILS, ModelFailure
from roost.scheduler.state.failures import JITTER, backoff_s, strikes

NO_FAILURE = ModelFailure()


class ModelFailures:
    """Counts consecutive failed loads and failed requests for up to 256 models, dropping the oldest entry beyond that.

    `snapshot` is immutable and stays the same object until something changes. Given the time `now`, failed requests count once per
    backoff period, so that one crash under 64 streams does not earn the backoff of 64 crashes.
    """

    def __init__(self) -> None:
        self.has_changed = False  # set on every change; the reader resets it
        self.snapshot: Mapping[ModelOrReplica, ModelFailure] = NOTHING_FAILS
        self._last_failed = ("", "")  # model and request
        self._counted_at: dict[str, float] = {}  # when each model's count of failed requests last rose

    def load_failed(self, model: ModelOrReplica, error: RoostError) -> None:
        known = self.snapshot.get(model, NO_FAILURE)
        self._store(model, ModelFailure(known.failed_loads + 1, known.lost_calls, _why(error)))

    def loaded(self, model: ModelOrReplica) -> None:
        """Reset a model's count of failed loads after a successful load.

        Keep its count of failed requests, since a model that loads may still fail to serve.
        """
        known = self.snapshot.get(model)
        if known is not None and known.failed_loads:
            self._store(model, ModelFailure(0, known.lost_calls, known.why, known.may_be_healthy))

    def request_failed(self, model: str, request_id: str, error: RoostError, now: float | None = None) -> None:
        """Count a failed request against the model. Unless the engine crashed, retries of the same request are not counted again."""
        known, may_be_healthy = self.snapshot.get(model, NO_FAILURE), isinstance(error, EngineFailed) and not error.is_model_lost
        is_retry = known.lost_calls > 0 and request_id != "" and self._last_failed == (model, request_id)
        self._last_failed = model, request_id
        if not (may_be_healthy and is_retry):
            self._store(model, ModelFailure(known.failed_loads, self._count(model, known, now), _why(error), may_be_healthy))

    def stalled(self, model: str, error: RoostError, now: float | None = None) -> None:
        """Record that a model's engine hung, so that schedulers stop sending its requests here without waiting for more failures."""
        known = self.snapshot.get(model, NO_FAILURE)
        lost_calls = max(HALF_OPEN_AFTER, self._count(model, known, now))
        self._store(model, ModelFailure(known.failed_loads, lost_calls, _why(error), may_be_healthy=True))

    def _count(self, model: str, known: ModelFailure, now: float | None) -> int:
        """Return the model's number of failed requests after one more has failed."""
        if now is not None:
            if known.lost_calls >= HALF_OPEN_AFTER and now < self._counted_at.get(model, -math.inf) + (1 - JITTER) * backoff_s(
                strikes(known)
            ):
                return known.lost_calls
            self._counted_at = {name: at for name, at in self._counted_at.items() if name in self.snapshot} | {model: now}
        return known.lost_calls + 1

    def served(self, model: str) -> None:
        known = self.snapshot.get(model)
        if known is not None and known.lost_calls:
            self._store(model, ModelFailure(known.failed_loads, 0, known.why))

    def forget(self, model: str) -> None:
        """Reset the failure counts of a model whose entry has changed."""
        for name in self.snapshot.keys() & {model, further_replicas(model)}:
            self._store(name, NO_FAILURE)

    def clear(self) -> None:
        """Reset the failure counts of all models, for example after models.toml was reloaded."""
        self.snapshot = NOTHING_FAILS
        self.has_changed = True

    def _store(self, model: ModelOrReplica, failing: ModelFailure) -> None:
        after = {name: each for name, each in self.snapshot.items() if name != model}
        if failing.failed_loads or failing.lost_calls:
            after[model] = failing
        if len(after) > MAX_FAILING:
            del after[next(iter(after))]
        self.snapshot = MappingProxyType(after) if after else NOTHING_FAILS
        self.has_changed = True


def _why(error: RoostError) -> str:
    """Return the error's cause without the model name, truncated to fit in the worker's state report to schedulers."""
    why = str(getattr(error, "why", error))
    return why if len(why) <= MAX_FAILURE_TEXT else f"{why[: MAX_FAILURE_TEXT - 3]}..."
