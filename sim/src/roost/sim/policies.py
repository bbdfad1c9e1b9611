"""Look up placement policies by name, including those that exist only for comparison."""

from __future__ import annotations

from roost.placement.policies.power_of_two import PowerOfTwo
from roost.placement.registry import MakePolicy, policy_factory

POWER_OF = "power-of-"


def policy_named(name: str) -> MakePolicy:
    """Return a registered policy, or `power-of-N` for any N. Raises InvalidField listing the valid names."""
    count = name.removeprefix(POWER_OF)
    if name.startswith(POWER_OF) and count.isdecimal() and int(count) >= 1:
        choices = int(count)
        return lambda fleet, rng, _costs: PowerOfTwo(fleet, rng, choices)
    return policy_factory(name)
