"""List the ways to make space for a model on a worker with several GPUs, as if each GPU were a worker."""

import math
from collections.abc import Sequence

from roost.cluster.names import MAX_NAMED_VICTIMS
from roost.cluster.replica import Replica
from roost.placement.cost.eviction import EvictionCosts
from roost.placement.cost.memory import Victim
from roost.placement.state.candidate import Candidate

ANY_CARD = -1


def victims_by_card(
    eviction: EvictionCosts, candidate: Candidate, model: str, allowed: Sequence[Victim], avoided: tuple[int, ...] = ()
) -> dict[int, Sequence[Victim]]:
    """Return, for each GPU that could take the model, which of `allowed` must go. It may not use the GPUs in `avoided`.

    A model that does not run on exactly one of several GPUs has only the key ANY_CARD.
    """
    cards = range(len(candidate.host.unpinned_pools) - 1)
    footprint = eviction.estimates.holding(candidate, model).footprint
    if len(cards) < 2 or footprint is None or footprint.gpus != 1 or footprint.cards:
        options = {ANY_CARD: avoided}
    else:
        usable = [card for card in cards if card not in avoided and card not in footprint.avoided]
        options = {card: tuple([other for other in cards if other != card]) for card in usable}
    found = {card: eviction.victims_for(candidate, model, allowed, others) for card, others in options.items()}
    return {card: victims for card, victims in found.items() if victims is not None}


def first_victims(eviction: EvictionCosts, candidate: Candidate, model: str) -> tuple[Replica, ...]:
    """Return the idle models that a worker should evict first for a load: those on its cheapest GPU, and then the spare replicas."""
    spare = eviction.surplus_replicas(candidate, model)
    if len(candidate.host.unpinned_pools) <= 2 or eviction.fits_without_eviction(candidate, model):
        return spare
    idle = [each for each in eviction.victims(candidate) if not each.is_protected]
    options = victims_by_card(eviction, candidate, model, idle).values()
    cheapest = min(options, key=lambda victims: math.fsum([each.cost_s for each in victims]), default=())
    return tuple(dict.fromkeys([*[each.replica for each in cheapest], *spare]))[:MAX_NAMED_VICTIMS]
