"""Collect the background model loads and migrations that scheduling rules (`Plan` objects) propose, and rate-limit them.

Invariants: an action for the same worker and model starts at most once per COOLDOWN_S, so that reports can show its effect; at most
MAX_PER_MINUTE start per minute. With several schedulers, each acts only for the models that `owner_of` assigns to it, to avoid duplicates.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

from roost.scheduler.plans.plan import Plan, PlannedAction

POLL_INTERVAL_S: Final = 0.5
COOLDOWN_S: Final = 5.0
MAX_PER_MINUTE: Final = 60
RATE_WINDOW_S: Final = 60.0


class Proposal(NamedTuple):
    """A model load or migration proposed by the rule named `plan`. If `is_enabled` is False, it is displayed but not run."""

    plan: str
    step: PlannedAction
    is_enabled: bool


def owner_of(model: str, node_ids: Iterable[str]) -> str:
    """Return the worker whose sidecar is responsible for the model's background loads and migrations; empty if `node_ids` is empty.

    Rendezvous hashing (Thaler and Ravishankar, IEEE/ACM Transactions on Networking 1998) moves few models when membership changes.
    """
    return max(node_ids, key=lambda node_id: blake2b(f"{model} {node_id}".encode(), digest_size=8).digest(), default="")


class BackgroundPlanner:
    """Decides which background model loads and migrations to start, among those that the scheduling rules propose.

    `plans` maps names to rules, and `enabled` names those that may act. The callback `owns(model)` limits actions to the models that this
    scheduler is responsible for.
    """

    def __init__(self, plans: Mapping[str, Plan], enabled: Collection[str], owns: Callable[[str], bool] = lambda _: True) -> None:
        self._plans = plans
        self._enabled = frozenset(enabled)
        self._owns = owns
        self._next_poll_at = float("-inf")
        self._started: deque[tuple[float, PlannedAction]] = deque()
        self.proposals: tuple[Proposal, ...] = ()

    @property
    def is_active(self) -> bool:
        """Whether any enabled rule could start a background model load or migration."""
        return any(plan.has_work for name, plan in self._plans.items() if name in self._enabled)

    def poll(self, queued_models: Callable[[], Collection[str]], now: float) -> tuple[PlannedAction, ...]:
        """Return the loads and migrations to start now. `queued_models` returns the models with requests queued in the scheduler."""
        if now < self._next_poll_at:
            return ()
        self._next_poll_at = now + POLL_INTERVAL_S
        models = queued_models()
        self.proposals = tuple(
            Proposal(name, step, name in self._enabled and self._owns(step.model))
            for name, plan in self._plans.items()
            for step in plan.propose(models, now)
        )
        return tuple(each.step for each in self.proposals if each.is_enabled and self.try_start(each.step, now))

    def try_start(self, step: PlannedAction, now: float) -> bool:
        """Return whether the rate limits allow this background model load or migration, and if so count it as started."""
        started = self._started
        while started and started[0][0] + RATE_WINDOW_S <= now:
            started.popleft()
        if len(started) >= MAX_PER_MINUTE:
            return False
        if any(at + COOLDOWN_S > now and earlier[:2] == step[:2] for at, earlier in started):
            return False
        started.append((now, step))
        return True
