"""Parse schedulers' addresses, and choose the order in which a client tries them: coordinators first, then the workers' sidecars.

A scheduler that fails moves to the end of the order. It regains its place after answering requests or health checks for STEADY_S seconds.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.limits import MAX_SIDECARS
from roost.flow.config import BACKGROUND_SILENCE_S, WAITING_SILENCE_S, FlowConfig
from roost.flow.errors import ClusterUnreachable, Failure

STEADY_S: Final = 2.0  # of responses before a failed scheduler counts as healthy again
PROBE_S: Final = 0.25  # probe interval for a scheduler that has just failed or is recovering
MAX_PROBE_S: Final = 1.0  # probe interval after a long outage; each probe costs a connection attempt
DEFAULT_TARGET = "127.0.0.1:9000"
DEFAULT_SIDECAR = "127.0.0.1:7846"
SCHEME: Final = "roost://"
LOCAL_CLUSTER = f"{SCHEME}{DEFAULT_TARGET}/{DEFAULT_SIDECAR}"  # the local coordinator, with failover to the first local sidecar
MAX_TARGETS = 64  # each may cost one connection attempt before a call fails


@dataclass(slots=True)
class _Unhealthy:
    """When to next health-check a scheduler that failed. `responding_since` is when it began to respond again (infinity: still down)."""

    probe_at: float
    pause_s: float = PROBE_S
    responding_since: float = math.inf


class SchedulerPool[TargetT]:
    """A client's schedulers in failover order: healthy before failed, and central coordinators before gossip sidecars."""

    def __init__(self, coordinators: Sequence[TargetT], sidecars: Iterable[TargetT] = ()) -> None:
        self._ranks = dict.fromkeys(coordinators, 0)
        self._coordinator_count = len(self._ranks)
        self._last_good: TargetT | None = None
        self._unhealthy: dict[TargetT, _Unhealthy] = {}
        self._order: tuple[TargetT, ...] | None = None
        self.add_sidecars(sidecars)

    def add_sidecars(self, sidecars: Iterable[TargetT]) -> None:
        """Add newly discovered gossip sidecars as fallback schedulers, up to MAX_SIDECARS."""
        for sidecar in sidecars:
            if sidecar not in self._ranks and len(self._ranks) < self._coordinator_count + MAX_SIDECARS:
                self._ranks[sidecar] = 1
                self._order = None

    @property
    def coordinators(self) -> tuple[TargetT, ...]:
        """The central schedulers, as configured."""
        return tuple(self._ranks)[: self._coordinator_count]

    def order(self) -> tuple[TargetT, ...]:
        """Return all schedulers, in the order in which to try them."""
        if self._order is None:
            self._order = tuple(sorted(self._ranks, key=self._preference))
        return self._order

    def _preference(self, target: TargetT) -> tuple[bool, float, int, bool]:
        unhealthy = self._unhealthy.get(target)
        responding_since = 0.0 if unhealthy is None else unhealthy.responding_since
        return unhealthy is not None, responding_since, self._ranks[target], target != self._last_good

    def record_success(self, target: TargetT, now: float) -> None:
        """Record any response from the scheduler: a decision, a rejection or a probe reply."""
        unhealthy = self._unhealthy.get(target)
        if unhealthy is None:
            if target != self._last_good:
                self._last_good, self._order = target, None
            return
        if unhealthy.responding_since == math.inf:
            unhealthy.responding_since, self._order = now, None
        unhealthy.probe_at, unhealthy.pause_s = now + PROBE_S, PROBE_S
        if now - unhealthy.responding_since >= STEADY_S:
            del self._unhealthy[target]
            self._order = None

    def record_failure(self, target: TargetT, now: float) -> None:
        """Record that the scheduler was unreachable, timed out, or is shutting down."""
        unhealthy = self._unhealthy.get(target)
        if unhealthy is None:
            unhealthy = self._unhealthy[target] = _Unhealthy(now)
        elif unhealthy.responding_since == math.inf:
            unhealthy.pause_s = min(MAX_PROBE_S, 2 * unhealthy.pause_s)
        unhealthy.probe_at, unhealthy.responding_since, self._order = now + unhealthy.pause_s, math.inf, None

    def next_probe(self) -> float | None:
        """Return when to next health-check a failed scheduler; None if all schedulers are healthy or there is only 1."""
        return min((unhealthy.probe_at for unhealthy in self._unhealthy.values()), default=None) if len(self._ranks) > 1 else None

    def to_probe(self, now: float) -> tuple[TargetT, ...]:
        """Return the failed schedulers due for a health check. Report each result with `record_success` or `record_failure`."""
        return tuple(target for target, unhealthy in self._unhealthy.items() if unhealthy.probe_at <= now)

    def __iter__(self) -> Iterator[TargetT]:
        return iter(self.order())

    def __len__(self) -> int:
        return len(self._ranks)

    def __repr__(self) -> str:
        return f"<SchedulerPool {', '.join(f'{target} (down)' if target in self._unhealthy else str(target) for target in self)}>"


class SchedulerRound[TargetT]:
    """Iterates over the schedulers for one request, tracking which to call next, with what timeout, and why earlier calls failed.

    `is_waiting` means that the current scheduler has queued the request and sends heartbeats.

    Every success and failure is reported to the `SchedulerPool`, which all of a client's generations share.
    """

    __slots__ = ("_config", "_failures", "_round", "_schedulers", "_timeout_s", "_tried", "is_waiting")

    def __init__(self, schedulers: SchedulerPool[TargetT], config: FlowConfig) -> None:
        self._schedulers = schedulers
        self._config = config
        self._failures: list[Failure] = []
        self.is_waiting = False
        self._begin()
        self._timeout_s = self._first_timeout_s()

    def another(self) -> SchedulerRound[TargetT]:
        """Return a new iterator over the client's schedulers in failover order, leaving this iterator's position unchanged."""
        return SchedulerRound(self._schedulers, self._config)

    def _begin(self) -> None:
        self._round = self._schedulers.order()
        self._tried = 0

    def _first_timeout_s(self) -> float:
        """Return the initial response timeout per scheduler: short if there are several to fail over between, long if there is only one."""
        timeout_s = self._config.scheduler_timeout_s
        return timeout_s if len(self._round) == 1 else min(timeout_s, self._config.scheduler_failover_s)

    @property
    def response_timeout_s(self) -> float:
        """The seconds that the client waits for the next message from the scheduler that it is calling, before it fails over."""
        if not self.is_waiting:
            return self._timeout_s
        return max(BACKGROUND_SILENCE_S if self._config.background_wait_s else WAITING_SILENCE_S, self._timeout_s)

    @property
    def timeout_failure(self) -> Failure:
        """A description of the current scheduler call as timed out, for error messages. It gives the address and the timeout."""
        return Failure(str(self._round[self._tried - 1]), f"no response within {self.response_timeout_s:g} s")

    @property
    def is_round_over(self) -> bool:
        return self._tried >= len(self._round)

    def next(self) -> TargetT:
        """Return the next scheduler to call. After the last one in the failover order, start again from the first."""
        if self._tried == 0 or self.is_round_over:
            self._begin()
        self._tried += 1
        self.is_waiting = False
        return self._round[self._tried - 1]

    def record_success(self, now: float) -> None:
        """Record a response from the current scheduler."""
        self._schedulers.record_success(self._round[self._tried - 1], now)
        self._failures.clear()
        self._timeout_s = self._first_timeout_s()

    def restart(self) -> None:
        """Make the request's next scheduling call start again from the first scheduler in the failover order."""
        self._tried = 0

    def record_failure(self, failure: Failure, now: float) -> None:
        """Record that the current scheduler was unreachable, timed out, or is shutting down."""
        self._failures.append(failure)
        self._schedulers.record_failure(self._round[self._tried - 1], now)

    def end_failed_round(self) -> ClusterUnreachable:
        """Return the error to raise when no scheduler responded. In case they are only slow, double the timeout of later calls."""
        error = ClusterUnreachable(self._failures)
        self._failures.clear()
        self._timeout_s = min(self._config.scheduler_timeout_s, 2 * self._timeout_s)
        return error


@dataclass(frozen=True, slots=True)
class Target:
    """A server address. `host` has no brackets; `str()` gives the address to dial."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_target(text: str, field: str = "coordinator") -> Target:
    """Parse HOST:PORT or [IPv6]:PORT. Raises InvalidField."""
    host, colon, port = text.strip().rpartition(":")
    if not colon or not host or not port:
        raise InvalidField(field, f"must be HOST:PORT, such as {DEFAULT_TARGET} (got {text!r})")
    if not (port.isascii() and port.isdecimal()) or len(port) > 5 or not 1 <= int(port) <= 65535:
        raise InvalidField(field, f"must end with a port from 1 to 65535 (got {text!r})")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise InvalidField(field, f"must be HOST:PORT, or [ADDRESS]:PORT for IPv6 (got {text!r})")
    if not host or any(character.isspace() or character in "/[]@?#" for character in host):
        raise InvalidField(field, f"must be HOST:PORT without a scheme or path (got {text!r})")
    return Target(host, int(port))


def parse_targets(texts: Sequence[str] | str) -> tuple[Target, ...]:
    """Parse addresses separated by commas or spaces, dropping duplicates. Raises InvalidField."""
    joined = texts if isinstance(texts, str) else " ".join(texts)
    targets = tuple(dict.fromkeys(parse_target(text) for text in joined.replace(",", " ").split()))
    if not targets:
        raise InvalidField("coordinator", f"is empty; give HOST:PORT, such as {DEFAULT_TARGET}")
    if len(targets) > MAX_TARGETS:
        raise InvalidField("coordinator", f"names {len(targets)} addresses; at most {MAX_TARGETS} are allowed")
    return targets


def parse_schedulers(texts: Sequence[str] | str) -> SchedulerPool[Target]:
    """Parse scheduler addresses, plain or as `roost://COORDINATORS/SIDECARS` URLs. Raises InvalidField.

    A URL has 2 comma-separated lists: the central schedulers, then the per-worker fallback schedulers.
    """
    coordinators: list[str] = []
    sidecars: list[str] = []
    for text in (texts if isinstance(texts, str) else " ".join(texts)).split():
        first, _, second = text.removeprefix(SCHEME).partition("/") if text.startswith(SCHEME) else (text, "", "")
        coordinators.append(first)
        sidecars.append(second)
    if not any(sidecars):
        return SchedulerPool(parse_targets(coordinators))
    return SchedulerPool(parse_targets(coordinators) if any(coordinators) else (), parse_targets(sidecars))
