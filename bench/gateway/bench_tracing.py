"""Measure the CPU cost of tracing per request, summed over a gateway, a coordinator and a worker.

`bench_tracing.py [--requests 300] [--rounds 7] [--json]`. Three clusters run at once and are called in interleaved rounds, so that other
load affects them equally. A request generates 1 simulated token. `off`: no exporter. `unsampled`: an exporter, but no request is sampled.
`sampled`: every request's spans are exported. Figures are medians over rounds; ratios are taken within a round.
"""

import argparse
import http.client
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/support", "tests/support"))
from gateway_process import gateway
from local_cluster import LocalCluster
from subprocesses import cpu_s
from unique_ports import free_port

MODELS: Final = """
[models.sim]
engine = "simulated"
source = "published"
size = "10MB"
options = { tier = "pinned-memory-pcie4", profile = "8b-h100", time_scale = 0.001 }
"""
BODY: Final = json.dumps({"model": "sim", "prompt": "Once", "max_tokens": 1})
SETTINGS: Final[Mapping[str, Mapping[str, str]]] = {
    "off": {},
    "unsampled": {"OTEL_TRACES_SAMPLER": "always_off"},
    "sampled": {"OTEL_TRACES_SAMPLER": "always_on"},
}


class Receiver(trace_service_pb2_grpc.TraceServiceServicer):
    """An OTLP collector that counts spans."""

    def __init__(self) -> None:
        self.spans = 0

    def Export(
        self, request: trace_service_pb2.ExportTraceServiceRequest, context: grpc.ServicerContext
    ) -> trace_service_pb2.ExportTraceServiceResponse:
        self.spans += sum(len(scope.spans) for resource in request.resource_spans for scope in resource.scope_spans)
        return trace_service_pb2.ExportTraceServiceResponse()


@contextmanager
def receiving() -> Iterator[tuple[Receiver, str]]:
    receiver, server = Receiver(), grpc.server(ThreadPoolExecutor(2))
    trace_service_pb2_grpc.add_TraceServiceServicer_to_server(receiver, server)  # type: ignore[no-untyped-call]
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield receiver, f"http://127.0.0.1:{port}"
    server.stop(None).wait()


class Subject:
    """A cluster with a gateway, started with the given tracing environment."""

    def __init__(self, folder: Path, settings: Mapping[str, str], stack: ExitStack) -> None:
        os.environ.update(settings)  # the processes inherit it
        folder.mkdir()
        (folder / "models.toml").write_text(MODELS)
        cluster = LocalCluster(folder, folder / "models.toml")
        stack.callback(cluster.stop)
        cluster.start_coordinator()
        cluster.start_worker("worker-1")
        cluster.await_live(1)
        self.port = free_port()
        gateway_process = stack.enter_context(gateway(cluster, self.port, free_port()))
        assert cluster.coordinator is not None
        self.pids = (gateway_process.pid, cluster.coordinator.pid, cluster.workers["worker-1"].pid)
        for name in settings:
            del os.environ[name]

    def send_requests(self, requests: int) -> float:
        """Send requests and return the CPU microseconds per request."""
        before = sum(map(cpu_s, self.pids))
        with closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            for _ in range(requests):
                connection.request("POST", "/v1/completions", BODY, {"Content-Type": "application/json"})
                response = connection.getresponse()
                body = response.read()
                assert response.status == 200, body
        return (sum(map(cpu_s, self.pids)) - before) / requests * 1e6


def measure(requests: int, rounds: int) -> tuple[dict[str, list[float]], float]:
    """Return each cluster's CPU µs per request for every round, and the number of spans per sampled request."""
    with ExitStack() as stack, tempfile.TemporaryDirectory() as folder, receiving() as (receiver, url):
        subjects = {
            name: Subject(Path(folder) / name, {**settings, "OTEL_EXPORTER_OTLP_ENDPOINT": url} if settings else {}, stack)
            for name, settings in SETTINGS.items()
        }
        for subject in subjects.values():
            subject.send_requests(requests)  # warm-up
        measured: dict[str, list[float]] = {name: [] for name in subjects}
        before = receiver.spans
        for _ in range(rounds):
            for name, subject in subjects.items():
                measured[name].append(subject.send_requests(requests))
        return measured, (receiver.spans - before) / (requests * rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--requests", type=int, default=300, help="requests per round")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    measured, spans = measure(options.requests, options.rounds)
    medians = {name: statistics.median(figures) for name, figures in measured.items()}
    ratios = {
        name: statistics.median(figure / off for figure, off in zip(figures, measured["off"], strict=True))
        for name, figures in measured.items()
    }
    if options.json:
        print(json.dumps({"us_per_request": medians, "ratio_to_off": ratios, "spans_per_sampled_request": spans}))
        return
    for name, median in medians.items():
        print(f"{name:10} {median:6.0f} µs of CPU per request, {ratios[name]:.2f} of `off`")
    print(f"{spans:.1f} spans per sampled request")


if __name__ == "__main__":
    main()
