"""The policy registry. Every named `Policy` class under `policies/` is discovered automatically."""

import importlib
import inspect
import pkgutil
from collections.abc import Callable, Iterator, Mapping
from typing import cast

from roost.cluster.errors import InvalidField
from roost.cluster.rng import Rng
from roost.scheduler import policies
from roost.scheduler.cost.costs import CostModel
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.fleet import Fleet

MakePolicy = Callable[[Fleet, Rng, CostModel], Policy]
DEFAULT_POLICY = "expected-wait"


def _discover_policies() -> Iterator[type[Policy]]:
    for file in pkgutil.walk_packages(policies.__path__, f"{policies.__name__}."):
        module = importlib.import_module(file.name)
        for _, kind in inspect.getmembers(module, inspect.isclass):
            policy = cast("type[Policy]", kind)
            if kind.__module__ == module.__name__ and Policy in kind.__mro__ and policy.name:
                yield policy


def _factory_for(policy: type[Policy]) -> MakePolicy:
    """Return a factory for the policy. The cost model is passed only if the constructor has a `costs` parameter."""
    if "costs" in inspect.signature(policy).parameters:
        return cast("MakePolicy", policy)
    make = cast("Callable[[Fleet, Rng], Policy]", policy)
    return lambda fleet, rng, _costs: make(fleet, rng)


POLICIES: Mapping[str, MakePolicy] = frozendict(
    {
        policy.name: _factory_for(policy)
        for policy in sorted(_discover_policies(), key=lambda policy: (policy.name != DEFAULT_POLICY, policy.name))
    }
)


def policy_names() -> tuple[str, ...]:
    """Return the names of all policies, the default first."""
    return tuple(POLICIES)


def policy_factory(name: str) -> MakePolicy:
    """Return the factory of the named policy. Raises InvalidField if the name is unknown."""
    factory = POLICIES.get(name)
    if factory is None:
        raise InvalidField("policy", f"{name!r} is not one of {', '.join(POLICIES)}")
    return factory
