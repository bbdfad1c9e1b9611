"""Sample candidates at random, in time independent of the fleet size."""

from __future__ import annotations

from collections.abc import Sequence

from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng
from roost.placement.state.candidate import Candidate, Group
from roost.placement.state.fleet import Fleet

# Random draws before falling back to listing all candidates. A request excludes at most 256 workers, so with 2,560 candidates 8 consecutive
# misses happen once in 10**8 requests.
_DRAWS = 8


def draw(fleet: Fleet, request: PlacementRequest, rng: Rng, count: int) -> list[Candidate]:
    """Return up to `count` distinct eligible candidates, sampled uniformly."""
    groups = fleet.groups_for(request.model)
    total = len(groups[0].members) if len(groups) == 1 else sum(len(group.members) for group in groups)
    wanted = min(count, total)
    drawn: list[Candidate] = []
    for _ in range(_DRAWS):
        if len(drawn) == wanted:
            return drawn
        candidate = _member(groups, rng.randrange(total))
        if candidate.node_id not in request.excluded and candidate not in drawn:
            drawn.append(candidate)
    return drawn if len(drawn) == count else _draw_from_list(groups, request, rng, count)


def _draw_from_list(groups: Sequence[Group], request: PlacementRequest, rng: Rng, count: int) -> list[Candidate]:
    left = [candidate for group in groups for candidate in group.members if candidate.node_id not in request.excluded]
    return [left.pop(rng.randrange(len(left))) for _ in range(min(count, len(left)))]


def _member(groups: Sequence[Group], position: int) -> Candidate:
    for group in groups:
        if position < len(group.members):
            return group.members[position]
        position -= len(group.members)
    raise IndexError("position is not below the number of members")
