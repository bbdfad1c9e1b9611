"""Propagate W3C Trace Context, and export spans with OpenTelemetry.

The 55-character `traceparent` is always propagated. Spans are created only for sampled requests. OpenTelemetry's standard environment
variables set the exporter endpoint, its protocol and the sampling rate.
"""

import os
import re
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

lazy import grpc  # slow to import
lazy from opentelemetry.context import Context
lazy from opentelemetry.exporter.otlp.proto.grpc import trace_exporter as over_grpc  # an extra
lazy from opentelemetry.exporter.otlp.proto.http import trace_exporter as over_http
lazy from opentelemetry.sdk.resources import Resource
lazy from opentelemetry.sdk.trace import TracerProvider
lazy from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
lazy from opentelemetry.trace import NonRecordingSpan, Span, SpanContext, SpanKind, StatusCode, TraceFlags, Tracer, set_span_in_context

from roost.infra.telemetry.logs import get_logger

ENDPOINTS: Final = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
PROTOCOLS: Final = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")  # the first that is set applies
COMPRESSIONS: Final = ("OTEL_EXPORTER_OTLP_TRACES_COMPRESSION", "OTEL_EXPORTER_OTLP_COMPRESSION")
FLUSH_TIMEOUT_S: Final = 2.0  # how long shutdown waits for the last spans to be exported
_TRACEPARENT: Final = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}")
_NS: Final = 1_000_000_000
log = get_logger()

traceparent: ContextVar[str] = ContextVar("traceparent", default="")  # of the request being handled
SpanAttributes = Mapping[str, str | int | float | Sequence[str]]


def enter_trace(headers: Iterable[tuple[str | bytes, str | bytes]]) -> None:
    """Set the current request's `traceparent` from its headers. A missing or invalid header means no trace."""
    found = next((value for name, value in headers if name in {"traceparent", b"traceparent"}), "")
    text = found.decode("latin-1") if isinstance(found, bytes) else found
    traceparent.set(text if _TRACEPARENT.fullmatch(text) else "")


def trace_id(parent: str) -> str:
    """Return the trace id in a `traceparent`, for correlating logs with traces. Empty if there is no trace."""
    return parent[3:35]


class OpenSpan:
    """A span in progress. Its child spans use `traceparent` as their parent."""

    def __init__(self, span: Span) -> None:
        self._span = span
        context = span.get_span_context()
        self.traceparent = f"00-{context.trace_id:032x}-{context.span_id:016x}-01"

    def add_event(self, event: str, attributes: SpanAttributes) -> None:
        """Add an event to the span at the current time."""
        self._span.add_event(event, attributes)

    def end(self, problem: str = "", attributes: SpanAttributes | None = None, *, at_s: float | None = None) -> None:
        """End the span. A non-empty `problem` marks it as failed. `at_s` is Unix time in seconds, and defaults to now."""
        self._span.set_attributes(attributes or {})
        if problem:
            self._span.set_status(StatusCode.ERROR, problem)
            self._span.set_attribute("error.type", problem)
        self._span.end(None if at_s is None else int(at_s * _NS))


class Spans:
    """Creates spans. Does nothing without a `tracer`."""

    def __init__(self, tracer: Tracer | None = None) -> None:
        self._tracer = tracer

    def is_sampled(self, parent: str) -> bool:
        """Return whether the request with the W3C `traceparent` value `parent` should be traced."""
        return self._tracer is not None and _TRACEPARENT.fullmatch(parent) is not None and int(parent[-2:], 16) & 1 == 1

    def begin(
        self, name: str, parent: str, *, at_s: float | None = None, is_server: bool = False, is_client: bool = False
    ) -> OpenSpan | None:
        """Start a span, or return None if it is not sampled. An empty `parent` starts a new trace. The flags set the SpanKind."""
        if self._tracer is None or (parent and not self.is_sampled(parent)):
            return None
        began = None if at_s is None else int(at_s * _NS)
        if is_server:
            kind = SpanKind.SERVER
        elif is_client:
            kind = SpanKind.CLIENT
        else:
            kind = SpanKind.INTERNAL
        span = self._tracer.start_span(name, _context(parent), kind=kind, start_time=began)
        return OpenSpan(span) if span.is_recording() else None


def _context(parent: str) -> Context:
    if not parent:
        return Context()
    parent_context = SpanContext(int(parent[3:35], 16), int(parent[36:52], 16), is_remote=True, trace_flags=TraceFlags(TraceFlags.SAMPLED))
    return set_span_in_context(NonRecordingSpan(parent_context), Context())


def _exporter() -> SpanExporter | None:
    """Create the OTLP exporter for the protocol in the environment; gRPC by default. Log a warning and return None for an unknown one."""
    protocol = next(filter(None, (os.environ.get(name, "").strip().lower() for name in PROTOCOLS)), "grpc")
    if protocol == "grpc":
        # Given no argument, this exporter raises for any compression in the environment but gzip, even for the standard's "none".
        wanted = next(filter(None, (os.environ.get(name, "").strip().lower() for name in COMPRESSIONS)), "none")
        return over_grpc.OTLPSpanExporter(compression=grpc.Compression.Gzip if wanted == "gzip" else grpc.Compression.NoCompression)
    if protocol == "http/protobuf":
        return over_http.OTLPSpanExporter()
    log.warning(
        "traces_not_exported", why=f"the protocol {protocol!r} is not supported", fix=f"set {PROTOCOLS[1]} to grpc or http/protobuf"
    )
    return None


@contextmanager
def export_spans(service: str) -> Iterator[Spans]:
    """Export the spans of `service` for the duration of the block, if an OTLP endpoint is set in the environment."""
    if not any(os.environ.get(name) for name in ENDPOINTS):
        yield Spans()
        return
    try:
        exporter = _exporter()
    except ImportError:
        log.warning("traces_not_exported", why=f"{ENDPOINTS[1]} is set, and OpenTelemetry is not installed", fix="add the extra `traces`")
        yield Spans()
        return
    if exporter is None:
        yield Spans()
        return
    resource = Resource.create({"service.name": os.environ.get("OTEL_SERVICE_NAME", f"roost-{service}")})
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(exporter))
    try:
        yield Spans(provider.get_tracer("roost"))
    finally:
        closing = threading.Thread(target=provider.shutdown, name="last spans", daemon=True)
        closing.start()
        closing.join(FLUSH_TIMEOUT_S)
