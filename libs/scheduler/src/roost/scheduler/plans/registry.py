"""Look up plans (scheduling rules that load, migrate or evict models) by name."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from roost.cluster.errors import InvalidField
from roost.scheduler.plans.defragment import Defragment
from roost.scheduler.plans.migration import Migration
from roost.scheduler.plans.plan import Plan, PlanContext
from roost.scheduler.plans.prewarm import Prewarm, Release
from roost.scheduler.plans.rebalance import Rebalance
from roost.scheduler.plans.replica_bounds import EnforceReplicaBounds
from roost.scheduler.plans.replication.controller import REPLICATION_PLANS, ReplicaController
from roost.scheduler.plans.scale_in import DrainMigration, ScaleIn

MakePlan = Callable[[PlanContext], Plan]
PLANS: Mapping[str, MakePlan] = frozendict(
    {
        **{name: partial(ReplicaController, plans=(name,)) for name in REPLICATION_PLANS},
        "migration": Migration,
        "drain": DrainMigration,
        "defragment": Defragment,
        "rebalance": Rebalance,
        "scale-in": ScaleIn,
        "prewarm": Prewarm,
        "bounds": EnforceReplicaBounds,
        "release": Release,
    }
)
DEFAULT_PLANS: tuple[str, ...] = ("copies", "spare-memory", "housing", "migration", "drain", "bounds")
SHARED_PLANS: frozenset[str] = frozenset({"prewarm", "bounds", "release"})
"""Background plans that also run on schedulers with a shared view, each for the models that it owns."""


def enabled_plans(names: Sequence[str], context: PlanContext, *, is_view_shared: bool) -> tuple[Plan, ...]:
    """Build the named plans, which are the scheduler's rules for loading, migrating and evicting models.

    If several schedulers share the workers (`is_view_shared`), the plan "housing" acts only on the workers' reported work.
    """
    replication = [name for name in names if name in REPLICATION_PLANS]
    others = [plan_factory(name)(context) for name in names if name not in REPLICATION_PLANS]
    return (ReplicaController(context, replication, is_view_shared=is_view_shared), *others) if replication else tuple(others)


def background_plans(context: PlanContext) -> Mapping[str, Plan]:
    """Build, by name, the scheduling rules that propose model loads or migrations in the background. Disabled rules are included."""
    plans = {name: make(context) for name, make in PLANS.items()}
    return {name: plan for name, plan in plans.items() if type(plan).propose is not Plan.propose}


def plan_names() -> tuple[str, ...]:
    """Return the names of all plans (rules that load, migrate or evict models), as `SchedulerConfig.plans` accepts them."""
    return tuple(PLANS)


def parse_plans(names: str) -> tuple[str, ...]:
    """Parse a comma-separated, possibly empty list of plan (scheduling rule) names. Raises InvalidField for an unknown name."""
    plans = tuple(filter(None, (name.strip() for name in names.split(","))))
    for name in plans:
        plan_factory(name)
    return plans


def plan_factory(name: str) -> MakePlan:
    """Return the constructor of the named plan (a rule that loads or migrates models). Raises InvalidField if the name is unknown."""
    factory = PLANS.get(name)
    if factory is None:
        raise InvalidField("plans", f"{name!r} is not one of {', '.join(PLANS)}")
    return factory
