"""Trace one request across its processes with OpenTelemetry. A receiver in this process stands in for the collector."""

import http.client
import http.server
import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import grpc
import openai
import pytest
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, State
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc
from unique_ports import free_port

from roost.infra.telemetry.tracing import export_spans
from roost.v1 import worker_pb2

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("traces")]
TRACE, CALLER = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
MODELS = """
[models.sim]
engine = "simulated"
source = "published"
size = "500MB"
limits = { parallel = 4, context_tokens = 10000 }
options = { tier = "pinned-memory-pcie4", profile = "8b-h100", time_scale = 60 }
"""  # some 20 ms a token, and a load of about a second


class Exported(NamedTuple):
    service: str
    name: str
    span_id: str
    parent: str
    events: tuple[str, ...]
    attributes: dict[str, object]


def value_of(value):
    found = getattr(value, value.WhichOneof("value"))
    return [value_of(each) for each in found.values] if value.HasField("array_value") else found


class Receiver(trace_service_pb2_grpc.TraceServiceServicer):
    """Holds the received spans of TRACE."""

    def __init__(self) -> None:
        self._coming: queue.Queue[Exported] = queue.Queue()
        self.spans: list[Exported] = []

    def Export(
        self, request: trace_service_pb2.ExportTraceServiceRequest, context: grpc.ServicerContext
    ) -> trace_service_pb2.ExportTraceServiceResponse:
        for resource in request.resource_spans:
            service = next(each.value.string_value for each in resource.resource.attributes if each.key == "service.name")
            for span in (span for scope in resource.scope_spans for span in scope.spans if span.trace_id.hex() == TRACE):
                events = tuple(event.name for event in span.events)
                self._coming.put(
                    Exported(
                        service,
                        span.name,
                        span.span_id.hex(),
                        span.parent_span_id.hex(),
                        events,
                        {each.key: value_of(each.value) for each in span.attributes},
                    )
                )
        return trace_service_pb2.ExportTraceServiceResponse()

    def find(self, service: str, name: str, span_id: str = "") -> Exported:
        """Wait for the first span with this name, or the span with this id."""
        while True:
            named = (span for span in self.spans if (span.service, span.name) == (service, name))
            found = next((span for span in named if span_id in {"", span.span_id}), None)
            if found is not None:
                return found
            self.spans.append(self._coming.get(timeout=HANG_TIMEOUT_S))


@pytest.fixture
def receiver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    """Processes that are started from now on export to it."""
    receiver, server = Receiver(), grpc.server(ThreadPoolExecutor(2))
    trace_service_pb2_grpc.add_TraceServiceServicer_to_server(receiver, server)  # type: ignore[no-untyped-call]
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "100")
    yield receiver
    server.stop(None).wait()


@contextmanager
def two_workers(folder: Path) -> Iterator[LocalCluster]:
    (folder / "models.toml").write_text(MODELS)
    cluster = LocalCluster(folder, folder / "models.toml")
    try:
        cluster.start_coordinator()
        cluster.start_workers("worker-1", "worker-2")
        cluster.await_live(2)
        yield cluster
    finally:
        cluster.stop()


def open_metrics(port: int) -> list[str]:
    """Fetch the metrics in OpenMetrics format, as Prometheus does."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_TIMEOUT_S)
    with closing(connection):
        connection.request("GET", "/metrics", headers={"Accept": "application/openmetrics-text; version=1.0.0"})
        return str(connection.getresponse().read(), "utf-8").splitlines()


def busy_worker(state: State) -> str:
    """Return the worker that is running a request, or an empty string."""
    return next((worker.report.node_id for worker in state.workers if worker.report.busy_slots), "")


def test_a_request_is_one_trace_across_its_processes_even_after_a_migration_and_a_crash(receiver: Receiver, tmp_path: Path) -> None:
    port, metrics_port = free_port(), free_port()
    with two_workers(tmp_path) as cluster, gateway(cluster, port, free_port(), metrics_port):
        client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="any", max_retries=0, timeout=HANG_TIMEOUT_S)
        headers = {"traceparent": f"00-{TRACE}-{CALLER}-01"}
        with client, client.completions.create(model="sim", prompt="Once", max_tokens=400, stream=True, extra_headers=headers) as stream:
            next(iter(stream))
            first = busy_worker(cluster.await_state(lambda state: bool(busy_worker(state))))
            cluster.drain(first)
            second = busy_worker(cluster.await_state(lambda state: busy_worker(state) not in {"", first}))
            with cluster.worker(first) as stub:
                stub.UnloadModel(worker_pb2.WorkerUnloadModelRequest(model="sim"), timeout=HANG_TIMEOUT_S)
            cluster.drain(first, resume=True)
            cluster.kill(second)
            assert len(list(stream)) > 1
        request = receiver.find("roost-gateway", "request")
        assert (request.parent, request.events) == (CALLER, ("resumed", "resumed"))
        call = receiver.find("roost-gateway", "text_completion sim")
        assert call.parent == request.span_id
        assert call.attributes.pop("gen_ai.usage.input_tokens") > 0
        assert call.attributes == {
            "gen_ai.operation.name": "text_completion",
            "gen_ai.provider.name": "roost",
            "gen_ai.request.model": "sim",
            "gen_ai.request.max_tokens": 400,
            "gen_ai.usage.output_tokens": 400,
            "gen_ai.response.finish_reasons": ["length"],
            **{name: value for name, value in call.attributes.items() if name in {"gen_ai.request.temperature", "gen_ai.request.top_p"}},
        }
        assert receiver.find("roost-coordinator", "schedule").parent == request.span_id
        assert receiver.find("roost-worker", "generate").parent == request.span_id
        [last] = {receiver.find("roost-worker", part).parent for part in ("load", "prefill", "decode")}  # of the one that ended
        assert receiver.find("roost-worker", "generate", last).parent == request.span_id
        for name in ("roost_gateway_first_token_seconds", "roost_gateway_request_seconds"):
            assert any(line.startswith(f"{name}_bucket") and f'trace_id="{TRACE}"' in line for line in open_metrics(metrics_port)), name


def test_processes_that_export_nothing_still_propagate_the_trace(
    receiver: Receiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    with two_workers(tmp_path) as cluster:
        monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT")
        with gateway(cluster, port, free_port()):
            client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="any", max_retries=0, timeout=HANG_TIMEOUT_S)
            with client:
                client.completions.create(
                    model="sim", prompt="Once", max_tokens=2, extra_headers={"traceparent": f"00-{TRACE}-{CALLER}-00"}
                )
                client.completions.create(
                    model="sim", prompt="Once", max_tokens=2, extra_headers={"traceparent": f"00-{TRACE}-{CALLER}-01"}
                )
            assert receiver.find("roost-worker", "generate").parent == CALLER
            assert [span.name for span in receiver.spans].count("generate") == 1  # the other one was not sampled


def test_spans_are_exported_over_http_if_the_environment_says_so(monkeypatch):
    receiver, paths = Receiver(), []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            paths.append(self.path)
            receiver.Export(
                trace_service_pb2.ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"]))), None
            )
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as server:
        server.timeout = HANG_TIMEOUT_S
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        with export_spans("test") as spans:
            spans.begin("request", f"00-{TRACE}-{CALLER}-01").end("no_capacity")
            server.handle_request()
    assert paths == ["/v1/traces"]
    assert receiver.find("roost-test", "request").attributes == {"error.type": "no_capacity"}
