"""The scheduler's instructions to a worker on which models to evict first, to make room for a model that it must load."""

from typing import NamedTuple


class Victims(NamedTuple):
    """The models that a worker should evict first if it lacks memory to load another."""

    in_place_of: tuple[str, ...] = ()  # evicted first, once their requests finish
    spare_copies: tuple[str, ...] = ()  # evicted next, if idle
    evicts_no_other: bool = False  # if those free too little, reject the load instead of using the worker's eviction policy


NO_PREFERRED_VICTIMS = Victims()
