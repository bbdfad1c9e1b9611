"""Track consecutive failures per model. Every report includes them, so that schedulers route elsewhere. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from roost.cluster.errors import EngineFailed, RoostError
from roost.cluster.worker_state import MAX_FAILING, MAX_WHY, NOTHING_FAILS, ModelFailure
from roost.placement.state.failures import HALF_OPEN_AFTER

NOTHING = ModelFailure()


class ModelFailures:
    """Counts consecutive failed loads and failed requests for up to 256 models, dropping the oldest entry beyond that.

    `snapshot` is immutable and keeps its identity until something changes.
    """

    def __init__(self) -> None:
        self.is_news = False  # set on every change; the reader resets it
        self.told: Mapping[str, ModelFailure] = NOTHING_FAILS
        self._lost_last = ("", "")  # model and request

    def load_failed(self, model: str, error: RoostError) -> None:
        known = self.told.get(model, NOTHING)
        self._keep(model, ModelFailure(known.failed_loads + 1, known.lost_calls, _why(error)))

    def loaded(self, model: str) -> None:
        """Reset the model's failed-load count. Failed requests still count, since a load does not prove that the engine can serve."""
        known = self.told.get(model)
        if known is not None and known.failed_loads:
            self._keep(model, ModelFailure(0, known.lost_calls, known.why, known.may_be_well))

    def call_lost(self, model: str, request_id: str, error: RoostError) -> None:
        """Count a failed request. If the engine survived, the request itself may be at fault, so its retries are not counted again."""
        known, may_be_well = self.told.get(model, NOTHING), isinstance(error, EngineFailed) and not error.is_model_lost
        comes_again = known.lost_calls > 0 and request_id != "" and self._lost_last == (model, request_id)
        self._lost_last = model, request_id
        if not (may_be_well and comes_again):
            self._keep(model, ModelFailure(known.failed_loads, known.lost_calls + 1, _why(error), may_be_well))

    def fell_silent(self, model: str, error: RoostError) -> None:
        """Count a stall as enough failures to open the scheduler's circuit breaker, since a stall costs callers more than a rejection."""
        known = self.told.get(model, NOTHING)
        self._keep(model, ModelFailure(known.failed_loads, max(HALF_OPEN_AFTER, known.lost_calls + 1), _why(error), may_be_well=True))

    def served(self, model: str) -> None:
        known = self.told.get(model)
        if known is not None and known.lost_calls:
            self._keep(model, ModelFailure(known.failed_loads, 0, known.why))

    def forget(self) -> None:
        """Clear all failures, for example after a catalogue reload."""
        self.told = NOTHING_FAILS
        self.is_news = True

    def _keep(self, model: str, failing: ModelFailure) -> None:
        after = {name: each for name, each in self.told.items() if name != model}
        if failing.failed_loads or failing.lost_calls:
            after[model] = failing
        if len(after) > MAX_FAILING:
            del after[next(iter(after))]
        self.told = MappingProxyType(after) if after else NOTHING_FAILS
        self.is_news = True

    def __repr__(self) -> str:
        return f"<ModelFailures of {', '.join(self.told) or 'nothing'}>"


def _why(error: RoostError) -> str:
    """Return the error's cause without the model name, truncated to the length that a report allows."""
    why = str(getattr(error, "why", error))
    return why if len(why) <= MAX_WHY else f"{why[: MAX_WHY - 3]}..."
