"""What plans begin by themselves, without a request that causes it: looked for now and then, and bounded.

State: what plans would begin by the last look, when that was, and what was begun lately. Invariants: a step is begun once in RESTS_S, so
that reports can tell what came of it; at most MOST_A_MINUTE are begun in a minute, by whomever. Where several deciders share a view, each
would begin the same: so none does by itself, but for plans of which one decider each owns a part of the models (`owner_of`).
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
    """What a plan would begin. `is_on`: it does so by itself."""

    plan: str
    step: Step
    is_on: bool


def owner_of(model: str, node_ids: Iterable[str]) -> str:
    """The one among equals who begins something for the model: all that know the same ones agree, and few models change hands when one
    comes or goes (rendezvous hashing; Thaler and Ravishankar, IEEE/ACM Transactions on Networking 1998). Empty if there is nobody.
    """
    return max(node_ids, key=lambda node_id: blake2b(f"{model} {node_id}".encode(), digest_size=8).digest(), default="")


class BackgroundPlanner:
    """`plans` by name, all that there are; `on` are those that begin what they propose, for models that are `ours`."""

    def __init__(self, plans: Mapping[str, Plan], on: Collection[str], ours: Callable[[str], bool] = lambda _: True) -> None:
        self._plans = plans
        self._on = frozenset(on)
        self._ours = ours
        self._looks_at = float("-inf")
        self._begun: deque[tuple[float, Step]] = deque()
        self.proposals: tuple[Proposal, ...] = ()

    @property
    def acts(self) -> bool:
        """Whether any plan may begin something by itself."""
        return any(plan.has_work for name, plan in self._plans.items() if name in self._on)

    def look(self, waited_for: Callable[[], Collection[str]], now: float) -> tuple[Step, ...]:
        """What is to be begun now. `waited_for`: models that requests wait for in the decider."""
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
        """Whether it may be begun, which it then is."""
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
        return f"<Initiative {len(self.proposals)} proposals, {len(self._begun)} begun lately>"
