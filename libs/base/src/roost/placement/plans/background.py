"""Poll plans for background actions, and rate-limit those actions.

Invariants: an action for the same worker and model starts at most once per COOLDOWN_S, so that reports can show its effect; at most
MAX_PER_MINUTE start per minute. Schedulers with a shared view would duplicate actions, so they run only plans that split models by
`owner_of`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

from roost.placement.plans.plan import Plan, Step

LOOK_EVERY_S: Final = 0.5
RESTS_S: Final = 5.0
MOST_A_MINUTE: Final = 60
COUNTED_S: Final = 60.0


class Proposal(NamedTuple):
    """An action that a plan proposes. If `is_enabled` is False, it is only displayed."""

    plan: str
    step: Step
    is_on: bool


def owner_of(model: str, node_ids: Iterable[str]) -> str:
    """Return the worker whose sidecar runs background plans for the model; empty if `node_ids` is empty.

    Rendezvous hashing (Thaler and Ravishankar, IEEE/ACM Transactions on Networking 1998) moves few models when membership changes.
    """
    return max(node_ids, key=lambda node_id: blake2b(f"{model} {node_id}".encode(), digest_size=8).digest(), default="")


class BackgroundPlanner:
    """Collects proposals from all `plans`, and starts those of the `enabled` plans for models that this scheduler `owns`."""

    def __init__(self, plans: Mapping[str, Plan], on: Collection[str], ours: Callable[[str], bool] = lambda _: True) -> None:
        self._plans = plans
        self._on = frozenset(on)
        self._ours = ours
        self._looks_at = float("-inf")
        self._begun: deque[tuple[float, Step]] = deque()
        self.proposals: tuple[Proposal, ...] = ()

    @property
    def acts(self) -> bool:
        """Whether any enabled plan could start an action."""
        return any(plan.has_work for name, plan in self._plans.items() if name in self._on)

    def look(self, waited_for: Callable[[], Collection[str]], now: float) -> tuple[Step, ...]:
        """Return the actions to start now. `queued_models` returns the models with requests queued in the scheduler."""
        if now < self._looks_at:
            return ()
        self._looks_at = now + LOOK_EVERY_S
        models = waited_for()
        self.proposals = tuple(
            Proposal(name, step, name in self._on and self._ours(step.model))
            for name, plan in self._plans.items()
            for step in plan.look(models, now)
        )
        return tuple(each.step for each in self.proposals if each.is_on and self.begins(each.step, now))

    def begins(self, step: Step, now: float) -> bool:
        """Return whether the rate limits allow the action, and if so count it as started."""
        begun = self._begun
        while begun and begun[0][0] + COUNTED_S <= now:
            begun.popleft()
        if len(begun) >= MOST_A_MINUTE:
            return False
        if any(at + RESTS_S > now and earlier[:2] == step[:2] for at, earlier in begun):
            return False
        begun.append((now, step))
        return True

    def __repr__(self) -> str:
        return f"<BackgroundPlanner {len(self.proposals)} proposals, {len(self._begun)} started recently>"
