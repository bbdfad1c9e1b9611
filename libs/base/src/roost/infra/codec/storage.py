"""Convert what a worker has stored (model files, sleeping models, loaded adapters) and its download speeds to and from protobuf."""

from collections.abc import Mapping
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.models.tier_checks import check_rates, check_stored
from roost.cluster.models.tiers import (
    MAX_STORED_MODELS,
    NOTHING_STORED,
    PLAIN_SLEEPER,
    UNMEASURED_RATES,
    FetchRates,
    Sleeper,
    StorageTier,
    StoredModel,
    WeightsPlace,
)
from roost.cluster.replica import ModelOrReplica, from_wire_name, to_wire_name
from roost.infra.codec.memory_pools import footprint_from_wire, footprint_to_wire
from roost.v1 import messages_pb2

TIERS: Final[Mapping[StorageTier, messages_pb2.StoredTier.ValueType]] = {
    StorageTier.READY: messages_pb2.STORED_TIER_READY,
    StorageTier.ASLEEP: messages_pb2.STORED_TIER_ASLEEP,
    StorageTier.GOING_TO_SLEEP: messages_pb2.STORED_TIER_GOING_TO_SLEEP,
    StorageTier.DISK: messages_pb2.STORED_TIER_DISK,
    StorageTier.FETCHING: messages_pb2.STORED_TIER_FETCHING,
}
TIER_OF: Final = {number: tier for tier, number in TIERS.items()}
PLACES: Final[Mapping[WeightsPlace, messages_pb2.WeightsPlace.ValueType]] = {
    WeightsPlace.RAM: messages_pb2.WEIGHTS_PLACE_UNSPECIFIED,
    WeightsPlace.PAGE_CACHE: messages_pb2.WEIGHTS_PLACE_PAGE_CACHE,
    WeightsPlace.DISK: messages_pb2.WEIGHTS_PLACE_DISK,
}
PLACE_OF: Final = {number: place for place, number in PLACES.items()}


def _sleeper_to_wire(sleeper: Sleeper) -> messages_pb2.Sleeper:
    return messages_pb2.Sleeper(
        weights_in=PLACES[sleeper.weights_in],
        file_bytes=sleeper.file_bytes,
        parked=sleeper.is_parked,
        can_move=sleeper.can_move,
        wake_s=sleeper.wake_s,
    )


def _sleeper_from_wire(wire: messages_pb2.Sleeper) -> Sleeper:
    place = PLACE_OF.get(wire.weights_in, WeightsPlace.DISK)
    return Sleeper(place, wire.file_bytes, is_parked=wire.parked, can_move=wire.can_move, wake_s=wire.wake_s)


def stored_model_to_wire(name: str, model: StoredModel) -> messages_pb2.StoredModel:
    return messages_pb2.StoredModel(
        name=name,
        tier=TIERS[model.tier],
        size_bytes=model.size_bytes,
        done_bytes=model.done_bytes,
        footprint=None if model.footprint is None else footprint_to_wire(model.footprint),
        sleeper=None if model.sleeper == PLAIN_SLEEPER else _sleeper_to_wire(model.sleeper),
    )


def stored_model_from_wire(wire: messages_pb2.StoredModel, pool_count: int) -> StoredModel | None:
    """Decode a worker's report of where a model's weights are, such as on disk or offloaded to host RAM. Raises InvalidField.

    Return None for a location that this version does not know. `pool_count` is the worker's number of GPUs plus 1, or 0 without GPUs.
    """
    tier = TIER_OF.get(wire.tier)
    if tier is None:
        return None
    has_footprint = pool_count and wire.HasField("footprint")
    footprint = footprint_from_wire(wire.footprint, "storage.models.footprint", pool_count - 1) if has_footprint else None
    sleeper = _sleeper_from_wire(wire.sleeper) if wire.HasField("sleeper") else PLAIN_SLEEPER
    return check_stored(wire.name, StoredModel(tier, wire.size_bytes, wire.done_bytes, footprint, sleeper))


def rates_to_wire(rates: FetchRates) -> messages_pb2.FetchRates:
    return messages_pb2.FetchRates(hub_bytes_per_s=rates.hub_bytes_per_s, peer_bytes_per_s=rates.peer_bytes_per_s)


def rates_from_wire(wire: messages_pb2.FetchRates) -> FetchRates:
    """Decode a worker's download speeds. A speed of 0 becomes the default. Raises InvalidField."""
    hub, peer = UNMEASURED_RATES
    return check_rates(FetchRates(wire.hub_bytes_per_s or hub, wire.peer_bytes_per_s or peer))


def storage_to_wire(
    stored: Mapping[ModelOrReplica, StoredModel], rates: FetchRates, before: Mapping[ModelOrReplica, StoredModel] = NOTHING_STORED
) -> messages_pb2.Storage:
    """Encode which models a worker has stored (on disk, for example) as changes since `before`, along with its download speeds."""
    wire = messages_pb2.Storage(fetch_rates=None if rates == UNMEASURED_RATES else rates_to_wire(rates))
    changed = sorted([name for name, model in stored.items() if model != before.get(name)], key=to_wire_name)
    wire.models.extend([stored_model_to_wire(to_wire_name(name), stored[name]) for name in changed])
    wire.removed_models.extend(sorted(to_wire_name(name) for name in before if name not in stored))
    return wire


def stored_from_wire(
    wire: messages_pb2.Storage, pool_count: int, before: Mapping[ModelOrReplica, StoredModel] = NOTHING_STORED
) -> Mapping[ModelOrReplica, StoredModel]:
    """Apply a worker's reported storage changes to `before`, its previous table of stored models, and return the new table.

    A stored model is, for example, on disk or in sleep mode. `before` is not modified. Raises InvalidField.
    """
    if not wire.models and not wire.removed_models:
        return before
    if max(len(wire.models), len(wire.removed_models)) > MAX_STORED_MODELS:
        raise InvalidField("storage", f"must list at most {MAX_STORED_MODELS} models")
    changes = {each.name: stored_model_from_wire(each, pool_count) for each in wire.models}
    changes.update(dict.fromkeys(wire.removed_models))
    if len(changes) != len(wire.models) + len(wire.removed_models):
        raise InvalidField("storage", "names a model twice")
    stored = dict(before)
    for name, model in changes.items():
        if model is None:
            stored.pop(from_wire_name(name), None)
        else:
            stored[from_wire_name(name)] = model
    return stored or NOTHING_STORED
