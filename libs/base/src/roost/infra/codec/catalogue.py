"""Convert the models that a worker or a cluster offers to and from protobuf."""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.models.groups import ModelGroup
from roost.cluster.names import check_model_name
from roost.cluster.sizes import MAX_SIZE_BYTES
from roost.cluster.values import attributes
from roost.cluster.worker_state import (
    MODEL_FLAGS,
    CatalogueModel,
)
from roost.infra.codec.lengths import MAX_CATALOGUE, check_length
from roost.infra.codec.memory_pools import footprint_from_wire, footprint_to_wire
from roost.v1 import messages_pb2

MAX_ENGINE_NAME: Final = 64
MAX_WHY_TOO_LARGE: Final = 1000


def catalogue_model_to_wire(model: CatalogueModel) -> messages_pb2.CatalogueModel:
    return messages_pb2.CatalogueModel(
        name=model.name,
        engine=model.engine,
        size_bytes=model.size_bytes,
        simulated=model.is_simulated,
        context_tokens=model.context_tokens,
        load_time_s=model.load_time_s,
        aliases=model.aliases,
        footprint=None if model.footprint is None else footprint_to_wire(model.footprint),
        download_bytes=model.download_bytes,
        file_bytes=model.file_bytes,
        why_too_large=model.why_too_large,
        chosen_aliases=model.chosen_aliases,
        base=model.base,
        **attributes(model, *MODEL_FLAGS),
        group=None if model.group is None else messages_pb2.ModelGroup(**asdict(model.group)),
    )


def catalogue_model_from_wire(wire: messages_pb2.CatalogueModel) -> CatalogueModel:
    """Decode one model definition from protobuf. Raises InvalidField."""
    if len(wire.engine) > MAX_ENGINE_NAME:
        raise InvalidField("catalogue.engine", f"has {len(wire.engine)} characters; at most {MAX_ENGINE_NAME} are allowed")
    if wire.download_bytes > MAX_SIZE_BYTES:
        raise InvalidField("catalogue.download_bytes", f"must be 0 to {MAX_SIZE_BYTES} bytes")
    return CatalogueModel(
        wire.name,
        wire.engine,
        wire.size_bytes,
        wire.simulated,
        wire.context_tokens,
        wire.load_time_s,
        tuple(wire.aliases),
        footprint=footprint_from_wire(wire.footprint, "catalogue.footprint", 0) if wire.HasField("footprint") else None,
        download_bytes=wire.download_bytes,
        file_bytes=wire.file_bytes,
        why_too_large=wire.why_too_large[:MAX_WHY_TOO_LARGE],
        chosen_aliases=tuple(wire.chosen_aliases),
        base=wire.base and check_model_name(wire.base, "catalogue.base"),
        **attributes(wire, *MODEL_FLAGS),
        group=group_from_wire(wire),
    )


def group_from_wire(wire: messages_pb2.CatalogueModel) -> ModelGroup | None:
    """Decode the group of a catalogue entry, or return None if it is a model. Raises InvalidField."""
    return ModelGroup(tuple(wire.group.models), wire.group.max_wait_s, tuple(wire.group.weights)) if wire.HasField("group") else None


def catalogue_to_wire(models: Iterable[CatalogueModel]) -> messages_pb2.Catalogue:
    """Encode the list of model definitions (the catalogue) as protobuf, ordered by name."""
    return messages_pb2.Catalogue(models=map(catalogue_model_to_wire, sorted(models, key=lambda model: model.name)))


def catalogue_from_wire(wire: messages_pb2.Catalogue) -> tuple[CatalogueModel, ...]:
    """Decode the list of model definitions (the catalogue), ordered by name. Raises InvalidField for a duplicate name."""
    check_length("catalogue.models", len(wire.models), MAX_CATALOGUE)
    models = {model.name: model for model in map(catalogue_model_from_wire, wire.models)}
    if len(models) != len(wire.models):
        raise InvalidField("catalogue.models", "names a model twice")
    return tuple(models[name] for name in sorted(models))
