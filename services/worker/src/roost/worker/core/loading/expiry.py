"""Track who has used each model, so that a caller can free a model without taking it from others (Ollama's `keep_alive`).

1. A request gives its caller a claim on the model. A load command gives one to the unnamed caller.
2. `expire` withdraws one caller's claim, and marks the model as expired. The next request or load command removes the mark.
   The caller may ask to keep the model for a time. Only its next `expire` shortens that time.
3. An expired model may be unloaded once all such times have passed, and all remaining claims are old.

Claims are kept by model name, so they outlast a restart of the model's server.
"""

import math
from collections.abc import Callable
from typing import Final

MAX_CLAIMS: Final = 256  # per model; the oldest is dropped first


class ModelExpiry:
    """Holds the callers' claims on models. `expired` maps each expired model to the caller that asked. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.expired: dict[str, str] = {}
        self._claims: dict[str, dict[str, float]] = {}  # by model: when each caller last used it, oldest first
        self._kept: dict[str, dict[str, float]] = {}  # by model: until when each caller wants it

    def claim(self, model: str, caller: str, now: float) -> None:
        """Record the arrival of a request or load command."""
        self.expired.pop(model, None)
        claims = self._claims.setdefault(model, {})
        claims.pop(caller, None)
        claims[caller] = now
        if len(claims) > MAX_CLAIMS:
            del claims[next(iter(claims))]

    def renew(self, model: str, caller: str, now: float) -> None:
        """Record the end of a request. A claim that was withdrawn meanwhile stays withdrawn."""
        if (claims := self._claims.get(model)) is not None and claims.pop(caller, None) is not None:
            claims[caller] = now

    def expire(self, model: str, caller: str, at: float = -math.inf) -> None:
        """Withdraw the caller's claim, and mark the model as expired. The caller wants to keep it until `at`."""
        self._claims.setdefault(model, {}).pop(caller, None)
        self.expired[model] = caller
        kept = self._kept.setdefault(model, {})
        kept[caller] = at
        if len(kept) > MAX_CLAIMS:
            del kept[min(kept, key=kept.__getitem__)]

    def kept_until(self, model: str) -> float:
        """Return the latest time until which a caller wants the model, or -inf."""
        return max(self._kept.get(model, {}).values(), default=-math.inf)

    def last_claimed_at(self, model: str) -> float:
        """Return the time of the newest claim on the model, or -inf if it has none."""
        return max(self._claims.get(model, {}).values(), default=-math.inf)

    def retain(self, is_present: Callable[[str], bool]) -> None:
        """Forget the models for which `is_present` is false."""
        for model in [each for each in self._claims if not is_present(each)]:
            del self._claims[model]
            self._kept.pop(model, None)
            self.expired.pop(model, None)
