"""Find workers without scanning them all, through indexes sorted by how busy they are, or by random sampling."""

from collections.abc import Callable, Sequence

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.state.candidate import Candidate, Group, load
from roost.scheduler.state.fleet import Fleet, FleetListener
from roost.scheduler.state.load_index import LoadIndex

# Random draws before falling back to listing all candidates. A request excludes at most 256 workers, so with 2,560 candidates 8 consecutive
# misses happen once in 10**8 requests.
_DRAWS = 8
STORED_SAMPLE = 8  # workers compared by load, of those that have a model in one storage tier


class IndexByGroup(FleetListener):
    """Finds the least loaded worker quickly, with one sorted index per group of workers that can load the same models."""

    def __init__(self, fleet: Fleet, key_of: Callable[[Candidate], float]) -> None:
        self._fleet = fleet
        self._key_of = key_of
        self._indexes: dict[Group, LoadIndex] = {}
        fleet.subscribe(self)

    def for_model(self, model: str) -> list[LoadIndex]:
        """Return the workers that can serve the model, as one `LoadIndex` (least busy first) per group of workers."""
        return [self._indexes[group] for group in self._fleet.groups_for(model)]

    def on_joined(self, candidate: Candidate) -> None:
        index = self._indexes.get(candidate.group)
        if index is None:
            index = self._indexes[candidate.group] = LoadIndex(self._key_of)
        index.add(candidate)

    def on_left(self, candidate: Candidate) -> None:
        index = self._indexes[candidate.group]
        index.remove(candidate)
        if len(index) == 0:
            del self._indexes[candidate.group]

    def on_load_decreased(self, candidate: Candidate) -> None:
        if candidate.number == 1:
            self._indexes[candidate.group].decrease_key(candidate)

    def on_model_ready(self, candidate: Candidate, model: str) -> None:
        pass

    def on_model_lost(self, candidate: Candidate, model: str) -> None:
        pass


class IndexByModel(FleetListener):
    """Finds a model's least busy replica, by keeping a sorted index of workers for each model.

    The callback `key_for(model)` returns the function that scores that model's workers. When a worker becomes less busy, the callback
    `lowered(worker)` returns the models whose indexes need re-sorting.
    """

    def __init__(
        self,
        fleet: Fleet,
        key_for: Callable[[str], Callable[[Candidate], float]],
        lowered: Callable[[Candidate], list[str]] = lambda candidate: list(candidate.ready),
    ) -> None:
        self._key_for = key_for
        self._lowered = lowered
        self._indexes: dict[str, LoadIndex] = {}
        self.get: Callable[[str], LoadIndex | None] = self._indexes.get
        """Return a model's index, or None if the model is not ready anywhere."""
        fleet.subscribe(self)

    def on_joined(self, candidate: Candidate) -> None:
        pass

    def on_left(self, candidate: Candidate) -> None:
        pass

    def on_load_decreased(self, candidate: Candidate) -> None:
        for model in self._lowered(candidate):
            self._indexes[model].decrease_key(candidate)

    def on_model_ready(self, candidate: Candidate, model: str) -> None:
        index = self._indexes.get(model)
        if index is None:
            index = self._indexes[model] = LoadIndex(self._key_for(model))
        index.add(candidate)

    def on_model_lost(self, candidate: Candidate, model: str) -> None:
        index = self._indexes[model]
        index.remove(candidate)
        if len(index) == 0:
            del self._indexes[model]


def draw(fleet: Fleet, request: PlacementRequest, rng: Rng, count: int) -> list[Candidate]:
    """Return up to `count` distinct workers that can take the request, sampled uniformly at random."""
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


def least_loaded_among(fleet: Fleet, node_ids: Sequence[str], request: PlacementRequest, rng: Rng) -> list[Candidate]:
    """Return the workers in `node_ids` that can take the request, least loaded first. A long list is first cut to a random sample."""
    if len(node_ids) > STORED_SAMPLE:
        first = rng.randrange(len(node_ids))
        node_ids = [node_ids[first - step] for step in range(STORED_SAMPLE)]
    groups = fleet.groups_for(request.model)
    found = [fleet.get(node_id) for node_id in node_ids if node_id not in request.excluded]
    return sorted([each for each in found if each is not None and each.group in groups], key=load)


def _draw_from_list(groups: Sequence[Group], request: PlacementRequest, rng: Rng, count: int) -> list[Candidate]:
    left = [candidate for group in groups for candidate in group.members if candidate.node_id not in request.excluded]
    return [left.pop(rng.randrange(len(left))) for _ in range(min(count, len(left)))]


def _member(groups: Sequence[Group], position: int) -> Candidate:
    for group in groups:
        if position < len(group.members):
            return group.members[position]
        position -= len(group.members)
    raise IndexError("position is not below the number of members")
