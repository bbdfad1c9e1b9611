"""Trace sampled scheduling requests from arrival to response, including queueing time."""

import time
from typing import Final

from roost.service.telemetry.tracing import Spans
from roost.v1 import scheduler_pb2

SCHEDULE: Final = "schedule"


class ScheduleSpans:
    """Tracks the trace and start time of each sampled request on one stream until its response."""

    def __init__(self, spans: Spans) -> None:
        self._spans = spans
        self._open: dict[int | str, tuple[str, float]] = {}

    def on_request(self, message: scheduler_pb2.ScheduleStreamRequest) -> None:
        """Remember when a scheduling request arrived, if its trace is sampled, so that `on_response` can export its span."""
        if self._spans.is_sampled(message.request.traceparent):
            self._open[message.number or message.request.request_id] = (message.request.traceparent, time.time())

    @property
    def is_any_open(self) -> bool:
        return bool(self._open)

    def on_response(self, message: scheduler_pb2.ScheduleStreamResponse) -> None:
        """End a request's span if `message` is its final response rather than a queue position update."""
        if message.HasField("response") or message.HasField("refusal"):
            found = self._open.pop(message.number or message.request_id, None)
            if found is not None:
                export_schedule_span(self._spans, *found, message.response, message.refusal.reason)


def export_schedule_span(
    spans: Spans, traceparent: str, began_s: float, response: scheduler_pb2.ScheduleResponse, error_reason: str
) -> None:
    """Export the span of a request that started at `began_s` (Unix time) and ends now."""
    span = spans.begin(SCHEDULE, traceparent, at_s=began_s, is_server=True)
    if span is None:
        return
    attributes = {
        "roost.request_id": response.request_id,
        "roost.decision_id": response.decision_id,
        "roost.worker_id": response.worker_id,
        "roost.action": scheduler_pb2.Action.Name(response.action).removeprefix("ACTION_").lower(),
        "roost.reason": response.reason,
        "roost.policy": response.policy,
    }
    span.end(error_reason, {} if error_reason else attributes)
