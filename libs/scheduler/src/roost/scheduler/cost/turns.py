"""Price the eviction of a model whose callers are in the middle of a task, and bound how long they may keep it. No state.

Agents that share too little memory take turns. An interrupted agent waits for the other model's load and turn, and then for its own
reload and lost prefill. `load-deferral` weighs that against the waiting requests, as it does any other delay.
"""

from typing import Final, NamedTuple

TURN_RULE: Final = "agent-turn"


class TaskHold(NamedTuple):
    """The tasks on a model's only replica.

    - `weight`: the expected callers, weighted by priority as queued requests are.
    - `swap_s`: the reload and the lost prefill of one of them.
    - `since`: when the model became ready; infinite while it loads.
    """

    weight: float
    priority: int
    swap_s: float
    since: float

    def turn_s(self, turn_loads: float, other_load_s: float = 0.0) -> float:
        """Return how long the tasks may keep another model waiting. If that one is slower to load, its load sets the length."""
        return turn_loads * max(self.swap_s, other_load_s)

    def delay_s(self, turn_loads: float, other_load_s: float = 0.0) -> float:
        """Return the total delay to the tasks if another model takes their memory, for a turn like theirs."""
        downtime_s = max(self.swap_s, other_load_s) + self.turn_s(turn_loads, other_load_s) + self.swap_s
        return self.weight * downtime_s
