"""Plans by name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType

from roost.cluster.errors import InvalidField
from roost.placement.plans.bounds import WithinBounds
from roost.placement.plans.copies import Copies
from roost.placement.plans.defragment import Defragment
from roost.placement.plans.drain import Emptying
from roost.placement.plans.housing import Housing
from roost.placement.plans.migration import Migration
from roost.placement.plans.plan import Ground, Plan
from roost.placement.plans.prewarm import Prewarm
from roost.placement.plans.rebalance import Rebalance
from roost.placement.plans.release import Release
from roost.placement.plans.scale_in import ScaleIn
from roost.placement.plans.spare_memory import SpareMemory

MakePlan = Callable[[Ground], Plan]
PLANS: Mapping[str, MakePlan] = MappingProxyType(
    {
        "copies": Copies,
        "spare-memory": SpareMemory,
        "housing": Housing,
        "migration": Migration,
        "drain": Emptying,
        "defragment": Defragment,
        "rebalance": Rebalance,
        "scale-in": ScaleIn,
        "prewarm": Prewarm,
        "bounds": WithinBounds,
        "release": Release,
    }
)
DEFAULT_PLANS: tuple[str, ...] = ("copies", "spare-memory", "housing", "migration", "drain", "bounds")
SHARED_PLANS: frozenset[str] = frozenset({"prewarm", "bounds", "release"})
"""Those that deciders with a shared view begin by themselves, too, each for the models that it owns."""


def plans_with_initiative(ground: Ground) -> Mapping[str, Plan]:
    """Those that begin something without a request that causes it, on or not."""
    plans = {name: make(ground) for name, make in PLANS.items()}
    return {name: plan for name, plan in plans.items() if type(plan).look is not Plan.look}


def plan_names() -> tuple[str, ...]:
    """Every name that `Terms` takes."""
    return tuple(PLANS)


def plans_named(names: str) -> tuple[str, ...]:
    """The plans of a list with commas, which may be empty. Raises InvalidField, with the names there are."""
    plans = tuple(filter(None, (name.strip() for name in names.split(","))))
    for name in plans:
        plan_factory(name)
    return plans


def plan_factory(name: str) -> MakePlan:
    """Raises InvalidField, with the names there are."""
    factory = PLANS.get(name)
    if factory is None:
        raise InvalidField("plans", f"{name!r} is not one of {', '.join(PLANS)}")
    return factory
