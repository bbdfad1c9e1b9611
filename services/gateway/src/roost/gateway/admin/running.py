"""List and cancel this gateway's running requests."""

import time
from typing import Final

from roost.cluster.errors import RequestCancelled
from roost.flow.stream_events import Phase
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.request import WAITING, ServedRequest
from roost.infra.records.queries import MAX_RUNNING_LISTED, holder_of
from roost.infra.telemetry.logs import get_logger
from roost.v1 import admin_pb2 as wire
from roost.v1.records_pb2 import RecordFilter

_AT_WORK: Final = (Phase.PREFILL.value, Phase.DECODE.value)


class RunningRequests:
    """A call that has several generations, such as one with `n`, counts as one request."""

    def __init__(self, generations: Generations) -> None:
        self._generations = generations

    def listed(self, request: wire.ListRunningRequestsRequest) -> wire.ListRunningRequestsResponse:
        """Return the oldest requests that pass the filter."""
        calls = self._calls(request.request_id, request.filter)
        shown = calls[: min(request.limit or MAX_RUNNING_LISTED, MAX_RUNNING_LISTED)]
        return wire.ListRunningRequestsResponse(requests=map(_described, shown), total=len(calls))

    def cancel(self, request: wire.CancelRequestRequest) -> wire.ListRunningRequestsResponse:
        """End the requests with an id, and return them. Their workers stop as they do when a client leaves."""
        ended = wire.ListRunningRequestsResponse()
        for call in self._calls(request.request_id, request.filter) if request.request_id else ():
            if (interrupt := call[0].interrupt) is not None and not (request.without_key and holder_of(call[0].caller)):
                ended.requests.append(_described(call))
                interrupt(RequestCancelled())
                get_logger().info("request_cancelled", request_id=request.request_id, key=ended.requests[-1].key)
        return ended

    def _calls(self, request_id: str, chosen: RecordFilter) -> list[list[ServedRequest]]:
        resolve, offset_s = self._generations.model_limits.directory.resolve_alias, time.time() - time.monotonic()
        calls: dict[object, list[ServedRequest]] = {}
        for each in self._generations.admission.running:
            tenant, at = "" if each.caller is None else each.caller.tenant, each.began_at + offset_s
            if (
                request_id in ("", each.request.request_id)
                and chosen.key in ("", holder_of(each.caller))
                and (tenant == chosen.tenant or not (chosen.tenant or chosen.without_tenant))
                and (not chosen.model or resolve(chosen.model) in (resolve(each.model), each.request.model))
                and chosen.since <= at < (chosen.until or at + 1)
            ):
                calls.setdefault(each if each.request.prompt_index is None else each.interrupt, []).append(each)
        return list(calls.values())


def _described(call: list[ServedRequest]) -> wire.RunningRequest:
    first, tokens = call[0], sum(each.tokens for each in call)
    phase = first.phase
    if tokens and phase != WAITING:
        phase = Phase.DECODE.value
    elif phase in _AT_WORK and (first.is_background or first.is_whole):
        phase = "running"  # its output arrives whole, or may be held
    return wire.RunningRequest(
        request_id=first.request.request_id,
        key=holder_of(first.caller),
        tenant="" if first.caller is None else first.caller.tenant,
        model=first.model,
        worker="" if phase == WAITING else first.worker_id,
        phase=phase,
        age_s=time.monotonic() - first.began_at,
        tokens=tokens,
        priority=min(9, max(0, first.priority)),
        is_background=first.is_background,
    )
