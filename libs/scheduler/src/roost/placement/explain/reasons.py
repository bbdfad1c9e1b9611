"""Describe a scheduling decision in one human-readable sentence."""

from collections.abc import Sequence

from roost.cluster.decision import CachedPrompt, Move
from roost.cluster.memory.pool_use import gpu_names
from roost.cluster.models.tiers import StorageTier
from roost.cluster.request import PlacementRequest
from roost.cluster.tracking.stored_models import has_adapter_loaded
from roost.placement.cost.turns import TURN_RULE
from roost.placement.state.candidate import Candidate, Estimate
from roost.placement.state.fleet import Fleet

# What a worker does to get a model ready from each storage tier other than its own disk.
_LOADS_FROM = {
    StorageTier.ASLEEP: "wake it from sleep",
    StorageTier.PEER: "copy it from a peer and load it",
    StorageTier.HUB: "download it from the hub and load it",
}


def reason(fleet: Fleet, request: PlacementRequest, chosen: Candidate, because: str, estimate: Estimate, moves: Sequence[Move] = ()) -> str:
    """Build the sentence that explains a routing decision. The argument `because` is a phrase such as "is least loaded"."""
    text = _describe_model(fleet, request, chosen, because, estimate, moves)
    if not request.adapter or fleet.is_variant(request.adapter):
        return text
    return f"{text}; adapter {request.adapter} {'is' if has_adapter_loaded(chosen.state, request.adapter) else 'will be'} loaded there"


def background_state(fleet: Fleet, chosen: Candidate, model: str) -> str:
    """Return why a worker can take background work, as a phrase such as "has gemma ready"."""
    if model in chosen.ready:
        return f"has {model} ready"
    if fleet.is_external(model):
        return f"will connect to the server of {model}"
    return f"can load {model} in memory that other requests have not used lately"


def with_cached(text: str, cached: CachedPrompt) -> str:
    """Add to a routing explanation how many of the prompt's tokens are expected to be cached, and where."""
    if cached.peer:
        where = f"saved on {cached.peer}, to be copied"
    elif cached.is_saved:
        where = "saved there"
    else:
        where = "cached there"
    return f"{text}; about {cached.tokens} prompt tokens are {where}"


def with_rules(text: str, chosen_by: str, held_by: str, turn_loads: float) -> str:
    """Add to a routing explanation which scheduling rules kept the request queued (`held_by`) and chose its worker (`chosen_by`).

    An example is "(queued by rule A, placed by rule B)". An empty rule name is left out.
    """
    if held_by == TURN_RULE:
        text += f"; it waited for an agent's task on another model, whose hold lasts at most {turn_loads:g} load times"
    rules = [f"{action} by rule {rule}" for action, rule in (("queued", held_by), ("placed", chosen_by)) if rule]
    return f"{text} ({', '.join(rules)})"


def _describe_model(
    fleet: Fleet, request: PlacementRequest, chosen: Candidate, because: str, estimate: Estimate, moves: Sequence[Move]
) -> str:
    if moves:
        moved = " and ".join(_describe_move(move) for move in moves)
        return f"{_describe_replicas(fleet, request)}; migrating {moved} lets {chosen.node_id} load it in about {estimate.load_s:.1f} s"
    if estimate.load_s is None:
        ahead = _describe_queue(request, chosen, estimate) if estimate.wait_s else "none ahead in queue"
        return f"{chosen.node_id} has {_describe_ready(chosen, request.model)}, {ahead}"
    if fleet.is_external(request.model):
        return f"{chosen.node_id} {because} and will connect to the server of {request.model}, which needs no load"
    if chosen.number > 1 or request.model in chosen.replicated:
        doing = "is loading" if estimate.is_loading else "will load"
        return f"{chosen.node_id} {because} and {doing} replica {chosen.number} of {request.model}, ready in about {estimate.load_s:.1f} s"
    if len(fleet) == 1 and not fleet.draining():  # there was no choice to explain
        lead = f"{request.model} is not loaded yet; Roost"
    else:
        lead = f"{_describe_replicas(fleet, request)}; {chosen.node_id} {because} and"
    queue = f", {estimate.ahead} ahead in queue" if estimate.ahead else ""
    if estimate.is_loading:
        doing = "fetching" if request.model in chosen.fetching else "loading"
        return f"{lead} is {doing} it, ready in about {estimate.load_s:.1f} s{queue}"
    loads = "load it" if estimate.tier is None else _LOADS_FROM.get(estimate.tier, "load it")
    return f"{lead} will {loads} in about {estimate.load_s:.1f} s{queue}"


def _describe_ready(chosen: Candidate, model: str) -> str:
    if chosen.number == 1 and model not in chosen.replicated:
        return f"{model} ready"
    gpus = ", ".join(gpu_names(chosen.state, chosen.state.models[model]))
    return f"replica {chosen.number} of {model} ready on {gpus}"


def _describe_move(move: Move) -> str:
    return f"{move.requests} {'stream' if move.requests == 1 else 'streams'} of {move.model} to {move.to}"


def _describe_queue(request: PlacementRequest, chosen: Candidate, estimate: Estimate) -> str:
    if estimate.ahead:
        return f"{estimate.ahead} ahead in queue"
    if chosen.free_slots_for(request.model) > 0 or (chosen.free_slots_for(request.model) == 0 and chosen.reserved.work):
        return f"about {estimate.wait_s:.2f} s of work ahead"
    slots, at_once = chosen.state.slots, chosen.state.models[request.model].max_parallel
    taken = min(slots, chosen.state.busy_slots + chosen.reserved.count)
    if taken < slots and at_once:
        return f"next in queue, {request.model} runs {at_once} at a time"
    return f"next in queue, {taken} of {slots} slots busy"


def _describe_replicas(fleet: Fleet, request: PlacementRequest) -> str:
    """Return a phrase such as "2 other workers have gemma ready", for the explanation of a routing decision that loads the model."""
    holders = {each.node_id for each in fleet.ready_on(request.model).values()}
    excluded = len(holders & request.excluded) if request.excluded else 0
    elsewhere = len(holders) - excluded
    if elsewhere == 1:
        return f"1 other worker has {request.model} ready"
    if elsewhere:
        return f"{elsewhere} other workers have {request.model} ready"
    if excluded and holders <= request.lacking_adapter.intersection(fleet.contexts.of(request.model).shorter):
        return f"the replicas of {request.model} have too short a context for its prompt"
    if excluded:
        return f"only excluded workers have {request.model} ready"
    if fleet.draining() and any(entry.state.has_ready(request.model) for entry in fleet.draining().values()):
        return f"only draining workers have {request.model} ready"
    is_stored = fleet.storage.has_files(request.model)
    return f"no live worker has {request.model}{' ready' if is_stored else ''}"
