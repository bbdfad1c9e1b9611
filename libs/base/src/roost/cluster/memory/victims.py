"""The scheduler's instructions to a worker on which models to evict first, to make room for a model that it must load."""

from typing import NamedTuple

from roost.cluster.replica import Replica


class Victims(NamedTuple):
    """The replicas that a worker should evict first if it lacks memory to load another."""

    in_place_of: tuple[Replica, ...] = ()  # evicted first, once their requests finish
    spare_copies: tuple[Replica, ...] = ()  # evicted next, if idle
    evicts_no_other: bool = False  # if those free too little, reject the load instead of using the worker's eviction policy


NO_PREFERRED_VICTIMS = Victims()
