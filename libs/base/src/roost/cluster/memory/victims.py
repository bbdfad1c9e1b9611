"""Which replicas a worker evicts to make room for a load: its own order, and the scheduler's instructions that go before that."""

from typing import NamedTuple

from roost.cluster.replica import Replica


class Victims(NamedTuple):
    """The replicas that a worker should evict first if it lacks memory to load another."""

    in_place_of: tuple[Replica, ...] = ()  # evicted first, once their requests finish; with `evicts_no_other`, also while they load
    spare_copies: tuple[Replica, ...] = ()  # evicted next, if idle
    evicts_no_other: bool = False  # if those free too little, reject the load instead of using the worker's eviction policy


NO_PREFERRED_VICTIMS = Victims()


class EvictionOrder(NamedTuple):
    """The key by which a worker sorts the replicas that it may evict, and a scheduler predicts that. The lowest goes first.

    Reports do not show every field, and schedulers leave the others at their defaults.
    """

    is_blocked: bool = False  # by an overdue request
    is_spared: bool = False  # it has unfinished tasks, and another model has begun to drain in its place
    is_busy: bool = False  # with other requests than background work
    is_open: bool = True  # it is not draining yet
    is_asleep: bool = False
    is_kept: bool = False  # for its model's `min_copies`
    has_tasks: bool = False  # agents are expected back
    is_recent: bool = False  # it was used lately, on a worker that has seen priorities or background work
    is_in_use: bool = False
    rank: tuple[float, ...] = ()  # by the worker's eviction policy
