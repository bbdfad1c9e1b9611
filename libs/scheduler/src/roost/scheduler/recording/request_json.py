"""Convert requests to and from the JSON of a recording. `state_json` has the rules of the format."""

from collections.abc import Mapping
from typing import Any, cast

from roost.cluster.decision import GroupChoice, LastWorker, PlacementRequest, Tenant
from roost.scheduler.recording.state_json import Fields, Json, columns


def request_to_json(request: PlacementRequest) -> Fields:
    tenant = request.tenant
    optional: Fields = {
        "priority": request.priority,
        "prompt_tokens": request.prompt_tokens,
        "max_tokens": request.max_tokens,
        "deadline_s": request.deadline_s,
        "may_queue": request.may_queue,
        "background": request.is_background,
        "continued": request.is_continued,
        "asked_priority": request.requested_priority,
        "excluded": sorted(request.excluded),
        "prefix": request.prefix,
        "prefix_bytes": request.prefix_bytes,
        "input_bytes": request.input_bytes,
        "session": request.session,
        "last_worker": request.last_worker,
        "adapter": request.adapter,
        "lacking_adapter": sorted(request.lacking_adapter),
        "failed_models": request.failed_models,
        "group": request.group,
        "tenant": None if tenant is None else (tenant.name, tenant.weight, tenant.max_queued),
    }
    fields: Fields = {"id": request.request_id, "model": request.model, **{key: value for key, value in optional.items() if value}}
    if request.owner is not None:
        fields["owner"] = request.owner
    return fields


def request_from_json(value: Json) -> PlacementRequest:
    fields = dict(cast("Mapping[str, Any]", value))
    return PlacementRequest(
        request_id=fields["id"],
        model=fields["model"],
        priority=fields.get("priority", 0),
        prompt_tokens=fields.get("prompt_tokens", 0),
        max_tokens=fields.get("max_tokens", 0),
        deadline_s=fields.get("deadline_s", 0.0),
        may_queue=fields.get("may_queue", False),
        is_background=fields.get("background", False),
        is_continued=fields.get("continued", False),
        requested_priority=fields.get("asked_priority", 0),
        excluded=frozenset(fields.get("excluded", ())),
        prefix=tuple(fields.get("prefix", ())),
        prefix_bytes=fields.get("prefix_bytes", 0),
        input_bytes=fields.get("input_bytes", 0),
        session=fields.get("session", 0),
        last_worker=LastWorker(*columns(fields["last_worker"])) if "last_worker" in fields else None,
        adapter=fields.get("adapter", ""),
        lacking_adapter=frozenset(fields.get("lacking_adapter", ())),
        failed_models=tuple(fields.get("failed_models", ())),
        group=GroupChoice(group[0], group[1], group[2], tuple(group[3])) if (group := fields.get("group")) else None,
        tenant=None if fields.get("tenant") is None else _tenant(fields["tenant"]),
        owner=fields.get("owner"),
    )


def _tenant(row: object) -> Tenant:
    name, weight, max_queued = columns(row, "", 1.0, 0)
    return Tenant(name=name, weight=weight, max_queued=max_queued)
