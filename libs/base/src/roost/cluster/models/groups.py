"""Model groups: a name for several acceptable models, in order of preference."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.names import check_model_name

GROUP: Final = "group"  # in place of an engine's name in model listings
MAX_MEMBERS: Final = 32  # of a group, with its nested groups expanded; each is priced for a request
DEFAULT_MAX_WAIT_S: Final = 5.0  # more than a hit's prefill queue, less than most loads
_MAX_NUMBER: Final = 1e9


@dataclass(frozen=True, slots=True)
class ModelGroup:
    """The settings of one group. Raises InvalidField, whose field is the key in models.toml.

    A request goes to the first of `models` whose expected wait is at most `max_wait_s`. `weights`, one per model, choose which model a
    request tries first; the others follow in their order.
    """

    models: tuple[str, ...]
    max_wait_s: float = DEFAULT_MAX_WAIT_S
    weights: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        if not 1 <= len(self.models) <= MAX_MEMBERS:
            raise InvalidField("models", f'must list 1-{MAX_MEMBERS} models, such as ["large", "small"] (has {len(self.models)})')
        for name in self.models:
            if self.models.count(check_model_name(name, "models")) > 1:
                raise InvalidField("models", f"lists {name!r} twice")
        if not 0 <= self.max_wait_s <= _MAX_NUMBER:
            raise InvalidField("max_wait_s", f"must be a number of seconds, 0 or more (got {self.max_wait_s})")
        if self.weights and len(self.weights) != len(self.models):
            raise InvalidField(
                "weights", f"has {len(self.weights)} numbers for {len(self.models)} models; give one for each, 0 for a fallback"
            )
        if self.weights and not (any(self.weights) and all(0 <= weight <= _MAX_NUMBER for weight in self.weights)):
            raise InvalidField("weights", "must be 0 or more, and not all 0")

    def ordered(self, draw: float) -> tuple[str, ...]:
        """Return the models in a request's order of preference. `draw` is its random number in [0, 1)."""
        rest = draw * sum(self.weights)
        for at, weight in enumerate(self.weights):
            if rest < weight:
                return (self.models[at], *self.models[:at], *self.models[at + 1 :])
            rest -= weight
        return self.models


def members_of(name: str, group_of: Callable[[str], ModelGroup | None], draw: Callable[[str], float] = lambda _: 0.0) -> list[str]:
    """Return a group's models in order of preference, with nested groups expanded. `draw` gives a request's random number for a group.

    Each name is visited once, so a cycle across the catalogues of different machines ends.
    """
    members: list[str] = []
    seen: set[str] = set()
    pending = [name]
    while pending and len(members) <= MAX_MEMBERS:
        if (name := pending.pop()) not in seen:
            seen.add(name)
            if (group := group_of(name)) is None:
                members.append(name)
            else:
                pending += reversed(group.ordered(draw(name)) if group.weights else group.models)
    return members


def check_nesting(name: str, groups: Mapping[str, ModelGroup], field: str) -> None:
    """Raise InvalidField for `field` if the group contains itself, or too many models."""
    if cycle := _cycle_from(name, groups):
        raise InvalidField(field, f"contains the group itself: {' -> '.join(cycle)}")
    if len(members_of(name, groups.get)) > MAX_MEMBERS:
        raise InvalidField(field, f"has more than {MAX_MEMBERS} models with those of its groups")


def _cycle_from(name: str, groups: Mapping[str, ModelGroup]) -> list[str]:
    """Return a path by which a group contains itself, or an empty list."""
    paths, seen = [[name]], set[str]()
    while paths:
        path = paths.pop()
        for member in groups[path[-1]].models:
            if member == name:
                return [*path, name]
            if member in groups and member not in seen:
                seen.add(member)
                paths.append([*path, member])
    return []
