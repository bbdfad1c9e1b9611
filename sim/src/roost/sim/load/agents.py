"""Simulated coding agents: each calls one model in a loop, runs a tool between the steps of a task, and waits for its user between tasks.

The defaults follow TraceLab's 357,161 steps of Claude Code and Codex (arXiv 2606.30560): about 8 steps in a task, a median tool call of
0.3 s and a median human pause of 86 s. The shapes of the distributions are assumptions.
"""

import math
from dataclasses import dataclass
from random import Random
from typing import Final

from roost.sim.load.distributions import Distribution, as_distribution, checked_number, exponential, lognormal

TASK_STEPS: Final = 8.0
TOOL_MEDIAN_S: Final = 0.3
PAUSE_MEDIAN_S: Final = 86.0
SLOW_TOOL_SHARE: Final = 0.05  # such as a build or a test run
SLOW_TOOL_S: Final = 60.0


def _with_median(median_s: float, cv: float) -> Distribution:
    return lognormal(median_s * math.sqrt(1.0 + cv * cv), cv)


def _tool_times() -> Distribution:
    quick, slow = _with_median(TOOL_MEDIAN_S, 1.0), exponential(SLOW_TOOL_S)
    parts = (1.0 - SLOW_TOOL_SHARE, quick), (SLOW_TOOL_SHARE, slow)
    mean = sum([share * part.mean for share, part in parts])
    square = sum([share * part.mean**2 * (1.0 + part.cv**2) for share, part in parts])

    def sample(rng: Random) -> float:
        return (slow if rng.random() < SLOW_TOOL_SHARE else quick).sample(rng)

    return Distribution("tool", mean, math.sqrt(square / mean**2 - 1.0), sample)


TOOL_TIMES: Final = _tool_times()
PAUSES: Final = _with_median(PAUSE_MEDIAN_S, 1.0)
STEPS: Final = exponential(TASK_STEPS - 0.5)  # rounding up adds about half a step


@dataclass(frozen=True, slots=True)
class AgentLoop:
    """A number of agents. Agent n uses model n, counting round. Without `calls_tools`, they write their tool calls as plain text."""

    agents: int
    steps: Distribution
    tool: Distribution
    pause: Distribution
    ramp_s: float
    calls_tools: bool


def agent_loop(
    agents: int,
    *,
    steps: Distribution | float = STEPS,
    tool: Distribution | float = TOOL_TIMES,
    pause: Distribution | float = PAUSES,
    ramp_s: float = PAUSE_MEDIAN_S,
    calls_tools: bool = True,
) -> AgentLoop:
    """Return agents whose tasks have `steps` requests, rounded up. `tool` and `pause` are in seconds. Starts are spread over `ramp_s`."""
    checked_number("agents", agents)
    checked_number("ramp_s", ramp_s, is_open=False)
    return AgentLoop(agents, as_distribution(steps), as_distribution(tool), as_distribution(pause), ramp_s, calls_tools)
