"""Find the workers whose context is too short for a prompt. Its tokens are a guess until a server has rejected it.

The more it costs to pass a worker over, the surer that must be:

- Beside a longer replica, it is enough that the prompt and a typical response are expected to exceed its context.
- If that takes a load, a ready replica is passed over only for a prompt that exceeds it even as sparse text.
- If no longer worker can load the model, none is passed over, so that the caller gets a server's own answer.

A wrong try costs little: the client asks again with the context that was exceeded, as `prompt_tokens`.
"""

from typing import Final

from roost.cluster.decision import PlacementRequest
from roost.cluster.prefix import TokenSize
from roost.cluster.replica import worker_of
from roost.scheduler.cost.costs import Prospects
from roost.scheduler.state.fleet import Fleet

SPARSE_TEXT: Final = TokenSize(8.0)  # twice as many bytes a token as English
_NOBODY: Final = frozenset[str]()


def too_short_workers(request: PlacementRequest, excluded: frozenset[str], fleet: Fleet, prospects: Prospects) -> frozenset[str]:
    """Return the workers to pass over for the request's length. `excluded` are those that it cannot use anyway."""
    model = request.model
    contexts = fleet.contexts.of(model)
    expected_tokens = prospects.context_tokens(request)
    probable = contexts.too_short_for(expected_tokens)
    if not probable:
        return probable
    unusable = probable | excluded
    holders = {each.node_id for each in fleet.ready_on(model).values()}
    if not unusable.issuperset(holders):
        return probable
    least_tokens = min(expected_tokens, SPARSE_TEXT.tokens(request.prefix_bytes))
    certain = contexts.too_short_for(max(request.prompt_tokens, least_tokens))
    if _has_other_worker(fleet, model, unusable):
        return certain | probable.difference(holders)
    if _has_other_worker(fleet, model, certain | excluded):
        return certain
    exceeded = contexts.too_short_for(request.prompt_tokens)  # a client returns to a worker that it has excluded
    return exceeded if _has_other_worker(fleet, model, exceeded) else _NOBODY


def _has_other_worker(fleet: Fleet, model: str, unusable: frozenset[str]) -> bool:
    """Return whether a worker outside `unusable` has the model, or may load it."""
    if not unusable.issuperset(map(worker_of, (*fleet.ready_on(model), *fleet.loading_on(model)))):
        return True
    workers = (each for group in fleet.groups_for(model) for each in group.members if each.node_id not in unusable)
    return fleet.can_add_replica(model) and any(model not in each.state.failing for each in workers)
