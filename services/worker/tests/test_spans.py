"""The order and the lengths of a generation's phases in a trace."""

from types import SimpleNamespace

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from roost.cluster.worker_state import CacheResult
from roost.infra.telemetry.tracing import Spans
from roost.worker.engines.interface import FinishReason
from roost.worker.requests.generation import CompletedEvent
from roost.worker.requests.progress import RequestProgress
from roost.worker.rpc.codec import generation_event_to_wire
from roost.worker.rpc.spans import generation_spans

SAMPLED = f"00-{'1' * 32}-{'2' * 16}-01"


async def phases_of(progress, now):
    async def write(response):
        pass

    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    request = SimpleNamespace(model="m", request_id="r")
    with generation_spans(Spans(provider.get_tracer("test")), request, SAMPLED, write) as send:
        await send(generation_event_to_wire(CompletedEvent(FinishReason.STOP, 1, 1, progress.times(now), CacheResult.HIT)))
    spans = sorted((span for span in exporter.get_finished_spans() if span.name != "generate"), key=lambda span: span.start_time)
    return [(span.name, round((span.end_time - span.start_time) / 1e9, 3)) for span in spans]


@pytest.mark.parametrize(
    ("loads", "expected"),
    [
        ([(100.0, 104.0)], [("load", 4), ("prefill", 1)]),
        ([(0.0, 100.0), (129.0, 131.0)], [("queue", 29), ("load", 2), ("prefill", 1)]),
        ([(100.0, 104.0), (129.0, 131.0)], [("load", 4), ("queue", 25), ("load", 2), ("prefill", 1)]),
    ],
    ids=["cold start", "restart", "both"],
)
async def test_a_trace_has_the_loads_and_the_wait_in_the_order_in_which_they_came(loads, expected):
    progress, job = RequestProgress(), SimpleNamespace(accepted_at=100.0, granted_at=None)
    progress.accepted(job, 0)
    for started_at, ready_at in loads:
        job.granted_at = ready_at
        progress.granted(ready_at, started_at, ready_at)
    assert await phases_of(progress, job.granted_at + 1) == expected
