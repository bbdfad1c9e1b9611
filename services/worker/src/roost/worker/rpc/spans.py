"""Tracing spans for a generation: one overall span and a child per phase, built from the timings in its completion message."""

import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from roost.cluster.errors import RoostError
from roost.infra.telemetry.tracing import Spans
from roost.v1 import worker_pb2
from roost.worker.requests.generation import GenerationRequest

Write = Callable[[worker_pb2.ForwardResponse], Awaitable[None]]


@contextmanager
def generation_spans(spans: Spans, request: GenerationRequest, parent: str, write: Write) -> Iterator[Write]:
    """Record tracing spans for a generation request, and yield the function with which to send its responses.

    For a sampled trace, that function wraps `write` to capture the timings in the final response. Otherwise it is `write` itself.
    """
    span = spans.begin("generate", parent, is_server=True) if spans.is_sampled(parent) else None
    if span is None:
        yield write
        return
    began_s, last = time.time(), worker_pb2.Completion()

    def capturing_write(response: worker_pb2.ForwardResponse) -> Awaitable[None]:
        if response.HasField("completion"):
            last.CopyFrom(response.completion)
        return write(response)

    problem = "cancelled"
    try:
        yield capturing_write
        problem = ""
    except RoostError as error:
        problem = error.reason
        raise
    finally:
        _emit_phase_spans(spans, span.traceparent, began_s, last.timings)
        usage = {"gen_ai.usage.input_tokens": last.usage.prompt_tokens, "gen_ai.usage.output_tokens": last.usage.completion_tokens}
        span.end(problem, {"gen_ai.request.model": request.model, "roost.request_id": request.request_id, **usage})


def _emit_phase_spans(spans: Spans, parent: str, began_s: float, times: worker_pb2.Timings) -> None:
    """Emit consecutive spans for the phases, skipping those that took no time. A restart is a load after the queue."""
    parts = (
        ("load", times.load_s - times.restart_s),
        ("queue", times.queued_s),
        ("load", times.restart_s),
        ("prefill", times.prefill_s),
        ("decode", times.decode_s),
    )
    for name, seconds in parts:
        span = spans.begin(name, parent, at_s=began_s) if seconds else None
        began_s += seconds
        if span is not None:
            span.end(at_s=began_s)
