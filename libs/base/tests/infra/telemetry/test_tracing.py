import pytest
from unique_ports import free_port

from roost.infra.telemetry.tracing import Spans, enter_trace, export_spans, trace_id, traceparent

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
HEADER = f"00-{TRACE}-00f067aa0ba902b7-01"


@pytest.mark.parametrize("headers", [[("traceparent", HEADER)], [(b"host", b"x"), (b"traceparent", HEADER.encode())]])
def test_a_request_belongs_to_the_trace_that_its_headers_name(headers: list[tuple[str | bytes, str | bytes]]) -> None:
    enter_trace(headers)
    assert (traceparent.get(), trace_id(traceparent.get())) == (HEADER, TRACE)
    enter_trace([])
    assert (traceparent.get(), trace_id(traceparent.get())) == ("", "")


@pytest.mark.parametrize("header", ["", "00-1-2-01", HEADER.upper(), HEADER.replace(TRACE, "0" * 32), f"ff{HEADER[2:]}", f"{HEADER}\n"])
def test_an_invalid_trace_header_is_ignored(header: str) -> None:
    enter_trace([("traceparent", header)])
    assert traceparent.get() == ""


def test_nothing_is_exported_without_an_endpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT", raising=False)
    with export_spans("test") as spans:
        assert not spans.is_sampled(HEADER)
        assert spans.begin("request", "") is None


def test_an_unreachable_collector_does_not_delay_shutdown(monkeypatch: pytest.MonkeyPatch, dead_address: str) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://{dead_address}")
    with export_spans("test") as spans:
        assert spans.is_sampled(HEADER)
        assert not spans.is_sampled(f"{HEADER[:-2]}00")
        assert not spans.is_sampled("nonsense")
        span = spans.begin("request", HEADER)
        assert span is not None
        assert trace_id(span.traceparent) == TRACE
        span.end("broke")


def test_spans_without_a_tracer_are_no_ops() -> None:
    assert not Spans().is_sampled(HEADER)


@pytest.mark.parametrize("compression", ["none", "", "gzip"])
def test_a_service_starts_with_each_standard_compression(compression: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{free_port()}")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_COMPRESSION", compression)
    with export_spans("test") as spans:
        assert spans.is_sampled(HEADER)
