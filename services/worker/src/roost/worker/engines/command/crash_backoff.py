"""Delay the next start of a server that keeps crashing. No IO."""

from dataclasses import dataclass
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.replica import Replica

FIRST_DELAY_S: Final = 2.0  # after the second crash in a row; it doubles with each further one
MAX_DELAY_S: Final = 60.0
STABLE_S: Final = 60.0  # a server that ran this long starts a new count
MAX_MODELS: Final = 1024


@dataclass(frozen=True, slots=True)
class _Crashes:
    settings: tuple[object, ...]
    count: int
    retry_at: float
    why: str
    has_served: bool


class CrashBackoff:
    """Counts each model's crashes and failed starts in a row with the same settings. One causes no delay. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._crashes: dict[Replica, _Crashes] = {}

    def crashed(self, spec: ModelSpec, why: str, now: float, *, ran_s: float = 0.0, has_served: bool = False) -> None:
        """Record a failed start, or a crash `ran_s` seconds after the server became ready.

        If the server had answered a request, the failed starts before it no longer lengthen the delay.
        """
        before = self._crashes.pop(spec.as_replica, None)
        count = 1
        if before is not None and before.settings == _start_of(spec) and ran_s < STABLE_S and (before.has_served or not has_served):
            count += before.count
        delay_s = 0.0 if count == 1 else min(MAX_DELAY_S, FIRST_DELAY_S * 2 ** min(count - 2, 16))
        self._crashes[spec.as_replica] = _Crashes(_start_of(spec), count, now + delay_s, why, has_served)
        if len(self._crashes) > MAX_MODELS:
            del self._crashes[next(iter(self._crashes))]

    def stopped(self, spec: ModelSpec) -> None:
        """Reset the model's crash backoff, because its server was stopped normally."""
        self._crashes.pop(spec.as_replica, None)

    def clear(self) -> None:
        self._crashes.clear()

    def why_delayed(self, spec: ModelSpec, now: float) -> str:
        """Return why the model's server must not be started yet, or ""."""
        crashes = self._crashes.get(spec.as_replica)
        if crashes is None or crashes.settings != _start_of(spec) or now >= crashes.retry_at:
            return ""
        return f"{crashes.count} failures in a row, next start in {crashes.retry_at - now:.0f} s: {crashes.why}"


def settings_of(spec: ModelSpec) -> tuple[object, ...]:
    """Return the settings whose change gives a failing model a new chance."""
    return spec.source, spec.preset, spec.command, spec.args, spec.options


def _start_of(spec: ModelSpec) -> tuple[object, ...]:
    """Return those settings, and what the worker changes by itself after a failure."""
    is_whole = spec.auto_size is None or not spec.auto_size.size_bytes
    return *settings_of(spec), is_whole, spec.tool_parser, spec.lacks_priorities, spec.max_parallel
