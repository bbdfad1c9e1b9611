"""Convert model lists to and from the rows of a recording. `state_json` has the rules of the format."""

from collections.abc import Sequence
from operator import index
from typing import Any, cast

from roost.cluster.memory.pool_checks import check_footprint
from roost.cluster.models.groups import ModelGroup
from roost.cluster.values import attributes
from roost.cluster.worker_state import (
    MODEL_FLAGS,
    CatalogueModel,
)
from roost.scheduler.recording.state_json import Fields, Json, Rows, columns, footprint_from_json, footprint_to_json


def catalogue_to_json(catalogue: Sequence[CatalogueModel]) -> Json:
    return [
        (
            each.name,
            each.engine,
            each.size_bytes,
            each.is_simulated,
            each.context_tokens,
            each.load_time_s,
            *each.aliases,
            *_replica_bounds(each),
            *_named_columns(each),
        )
        for each in catalogue
    ]


def _replica_bounds(model: CatalogueModel) -> Sequence[tuple[float, ...]]:
    """Encode a model's minimum and maximum replica counts and its cold start cost for the replay log; empty if none is set."""
    bounds = (model.min_copies, model.max_copies, model.cold_start_worth_s)
    return [bounds if bounds[2] else bounds[:2]] if any(bounds) else []


def _named_columns(model: CatalogueModel) -> Sequence[Fields]:
    """Encode a model's optional settings for the replay log: its GPU memory use, download size and LoRA base model."""
    footprint = None if model.footprint is None else footprint_to_json(model.footprint)
    optional: Fields = {
        "footprint": footprint,
        "download_bytes": model.download_bytes,
        **attributes(model, "file_bytes", "chosen_aliases", "why_too_large"),
        "base": model.base,
        **attributes(model, *MODEL_FLAGS),
        "group": None if model.group is None else (model.group.models, model.group.max_wait_s, model.group.weights),
    }
    named: Fields = {key: value for key, value in optional.items() if value}
    return [named] if named else []


def catalogue_from_json(rows: Json) -> tuple[CatalogueModel, ...]:
    return tuple(map(_model_from_json, cast("Rows", rows)))


def _model_from_json(row: Sequence[Any]) -> CatalogueModel:
    name, engine, size_bytes, is_simulated, context_tokens, load_time_s, *aliases = columns(row, "", "", 0, False, 0, 0.0)
    named = aliases.pop() if aliases and isinstance(aliases[-1], dict) else {}
    footprint = footprint_from_json(named["footprint"]) if "footprint" in named else None
    bounds = aliases.pop() if aliases and not isinstance(aliases[-1], str) else ()
    min_copies, max_copies, cold_start_worth_s = columns(bounds, 0, 0, 0.0)
    flags: dict[str, Any] = {flag: bool(named.get(flag)) for flag in MODEL_FLAGS}
    return CatalogueModel(
        name=name,
        engine=engine,
        size_bytes=size_bytes,
        is_simulated=is_simulated,
        context_tokens=context_tokens,
        load_time_s=load_time_s,
        aliases=tuple(aliases),
        min_copies=min_copies,
        max_copies=max_copies,
        cold_start_worth_s=cold_start_worth_s,
        footprint=None if footprint is None else check_footprint(footprint, "catalogue.footprint", 0),
        download_bytes=index(named.get("download_bytes", 0)),
        file_bytes=index(named.get("file_bytes", 0)),
        chosen_aliases=tuple(map(str, named.get("chosen_aliases", ()))),
        why_too_large=str(named.get("why_too_large", "")),
        base=str(named.get("base", "")),
        **flags,
        group=ModelGroup(tuple(group[0]), group[1], tuple(group[2])) if (group := named.get("group")) else None,
    )
