"""Traces: which one a request belongs to, as W3C Trace Context writes it, and its spans, where they are exported.

The trace is carried from door to door always; it is a text of 55 characters. Spans are made of what is sampled alone, by the SDK of
OpenTelemetry, whose environment variables say where they go and which share of the requests begins a trace.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from roost.service.telemetry.logs import get_logger

if TYPE_CHECKING:
    from opentelemetry.context import Context as OtelContext
    from opentelemetry.trace import Span, Tracer

ENDPOINTS: Final = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
LAST_SPANS_S: Final = 2.0  # a process that stops waits no longer for whoever collects them
_TRACEPARENT: Final = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}")
_NS: Final = 1_000_000_000
log = get_logger()

traceparent: ContextVar[str] = ContextVar("traceparent", default="")  # of the request that came by the door
Facts = Mapping[str, str | int | float]


def enter_trace(headers: Iterable[tuple[str | bytes, str | bytes]]) -> None:
    """The request that is being answered belongs to the trace that its headers name, or to none. What makes no sense names none."""
    found = next((value for name, value in headers if name in {"traceparent", b"traceparent"}), "")
    text = found.decode("latin-1") if isinstance(found, bytes) else found
    traceparent.set(text if _TRACEPARENT.fullmatch(text) else "")


def trace_id(parent: str) -> str:
    """By which a log line and a trace find each other; empty where there is none."""
    return parent[3:35]


class OpenSpan:
    """What is under way. `traceparent` is for whatever is done below it."""

    def __init__(self, span: Span) -> None:
        self._span = span
        context = span.get_span_context()
        self.traceparent = f"00-{context.trace_id:032x}-{context.span_id:016x}-01"

    def note(self, event: str, facts: Facts) -> None:
        """It happened now."""
        self._span.add_event(event, facts)

    def end(self, problem: str = "", facts: Facts | None = None, *, at_s: float | None = None) -> None:
        """`problem`: why it came to no good end. `at_s` is in seconds since the Unix epoch; None: now."""
        from opentelemetry.trace import StatusCode  # noqa: PLC0415 - there is a span, so it is installed

        self._span.set_attributes(facts or {})
        if problem:
            self._span.set_status(StatusCode.ERROR, problem)
        self._span.end(None if at_s is None else int(at_s * _NS))


class Spans:
    """Makes spans; none without a `tracer`."""

    def __init__(self, tracer: Tracer | None = None) -> None:
        self._tracer = tracer

    def wants(self, parent: str) -> bool:
        """Whether what is done below `parent` is exported."""
        return self._tracer is not None and _TRACEPARENT.fullmatch(parent) is not None and int(parent[-2:], 16) & 1 == 1

    def begin(self, name: str, parent: str, *, at_s: float | None = None, is_served: bool = False) -> OpenSpan | None:
        """None where it is not exported. Without a `parent` a trace begins, if it is sampled. `is_served`: somebody else waits for it."""
        if self._tracer is None or (parent and not self.wants(parent)):
            return None
        from opentelemetry.trace import SpanKind  # noqa: PLC0415 - there is a tracer, so it is installed

        began = None if at_s is None else int(at_s * _NS)
        kind = SpanKind.SERVER if is_served else SpanKind.INTERNAL
        span = self._tracer.start_span(name, _context(parent), kind=kind, start_time=began)
        return OpenSpan(span) if span.is_recording() else None


def _context(parent: str) -> OtelContext:
    from opentelemetry.context import Context  # noqa: PLC0415 - as above
    from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, set_span_in_context  # noqa: PLC0415 - as above

    if not parent:
        return Context()
    above = SpanContext(int(parent[3:35], 16), int(parent[36:52], 16), is_remote=True, trace_flags=TraceFlags(TraceFlags.SAMPLED))
    return set_span_in_context(NonRecordingSpan(above), Context())


@contextmanager
def exporting(service: str) -> Iterator[Spans]:
    """Spans of `service` for as long as the block lasts, where an environment variable says where they go; else none."""
    if not any(os.environ.get(name) for name in ENDPOINTS):
        yield Spans()
        return
    try:
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter  # noqa: PLC0415 - an extra
        from opentelemetry.sdk.resources import Resource  # noqa: PLC0415 - an extra
        from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415 - an extra
        from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415 - an extra
    except ImportError:
        log.warning("traces_not_exported", why=f"{ENDPOINTS[1]} is set, and OpenTelemetry is not installed", fix="add the extra `traces`")
        yield Spans()
        return
    resource = Resource.create({"service.name": os.environ.get("OTEL_SERVICE_NAME", f"roost-{service}")})
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    try:
        yield Spans(provider.get_tracer("roost"))
    finally:
        closing = threading.Thread(target=provider.shutdown, name="last spans", daemon=True)
        closing.start()
        closing.join(LAST_SPANS_S)
