"""A coordinator, one worker and a gateway that serve catalogues from examples/servers."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import httpx
import psutil
import pytest
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import descendants, eventually, is_alive, missing
from local_cluster import LocalCluster
from unique_ports import free_port

from roost.v1 import messages_pb2, records_pb2, records_pb2_grpc, worker_pb2

EXAMPLES = Path(__file__).parents[2] / "examples/servers"
WORKER = "worker-1"
# One group for all: concurrent servers would share pages, which changes the memory that each is measured to use.
ONE_AT_A_TIME = pytest.mark.xdist_group("real-servers")


def listens(server: psutil.Process) -> bool:
    """Return whether a process has opened a model server's socket."""
    return any(str(each.laddr).endswith("/api.sock") for each in server.net_connections("unix"))


def needs(*programs: str) -> pytest.MarkDecorator:
    absent = missing(*programs)
    return pytest.mark.skipif(bool(absent), reason=f"not installed: {', '.join(absent)}; see scripts/install_model_servers.sh")


def example(name: str, replacements: Mapping[str, object] | None = None) -> str:
    """Return an example catalogue with the test's own addresses and paths."""
    text = (EXAMPLES / f"{name}.toml").read_text("utf-8")
    for old, new in (replacements or {}).items():
        assert old in text, f"{name}.toml no longer contains {old}"
        text = text.replace(old, str(new))
    return text


def tensor(row: list[float]) -> dict[str, object]:
    """Return an Open Inference request for one row of features."""
    return {"inputs": [{"name": "features", "shape": [1, len(row)], "datatype": "FP64", "data": row}]}


@dataclass(frozen=True)
class ExampleCluster:
    """`http` sends requests to the gateway."""

    cluster: LocalCluster
    http: httpx.Client
    grpc_address: str = ""

    def start_worker(self, *flags: str) -> None:
        """Start the worker, and wait until the coordinator has its report."""
        self.cluster.start_worker(WORKER, *flags)
        epoch = self.report().epoch
        self.cluster.await_state(lambda state: any(worker.report.epoch == epoch for worker in state.workers))

    def stop_worker(self) -> None:
        self.cluster.workers[WORKER].terminate()
        self.cluster.workers[WORKER].wait(HANG_TIMEOUT_S)

    @property
    def worker_pid(self) -> int:
        return self.cluster.workers[WORKER].pid

    def report(self) -> messages_pb2.WorkerLoadReport:
        with self.cluster.worker(WORKER) as stub:
            return stub.GetState(worker_pb2.GetStateRequest(), timeout=HANG_TIMEOUT_S).report

    def loaded(self) -> set[str]:
        return set(self.report().loaded_models)

    def await_loaded(self, *models: str) -> None:
        """Wait until the coordinator sees exactly these models on the worker."""
        self.cluster.await_state(lambda state: [set(worker.report.loaded_models) for worker in state.workers] == [set(models)])

    def await_spare(self) -> psutil.Process:
        """Wait until a vLLM spare that the worker has logged as ready is idle, and return it."""

        def idle() -> list[psutil.Process]:
            ready = set(map(int, re.findall(r"vllm_spare_ready.* pid=(\d+)", self.cluster.log(WORKER))))
            with suppress(psutil.Error):
                started = [each for each in descendants(self.worker_pid) if each.ppid() in ready and is_alive(each)]
                return [each for each in started if not listens(each)]
            return []

        return eventually(idle)[0]

    def sizes(self) -> dict[str, int]:
        """Return the size of every model that the worker offers."""
        with self.cluster.worker(WORKER) as stub:
            return {
                model.name: model.size_bytes for model in stub.ListModels(worker_pb2.ListModelsRequest(), timeout=HANG_TIMEOUT_S).catalogue
            }

    def offered(self) -> set[str]:
        return {model["id"] for model in self.http.get("/v1/models").json()["data"]}

    def chat(self, model: str, text: str = "hello", max_tokens: int = 4) -> httpx.Response:
        body = {"model": model, "messages": [{"role": "user", "content": text}], "max_tokens": max_tokens, "temperature": 0}
        return self.http.post("/v1/chat/completions", json=body)

    def record(self, request_id: str) -> records_pb2.RecordedRequest:
        """Wait for a request's record to reach the database."""
        with grpc.insecure_channel(self.cluster.address) as channel:
            stub, query = records_pb2_grpc.RecordsStub(channel), records_pb2.ListRequestsRequest()
            [record] = eventually(lambda: [each for each in stub.ListRequests(query).requests if each.request_id == request_id])
        return record

    def assert_stream_is_counted(self, model: str) -> None:
        """Check that a stream whose client asks for no usage shows none, and that its record still has the server's counts."""
        usage = ok(self.chat(model))["usage"]
        body = {"model": model, "messages": [{"role": "user", "content": "hello"}], "max_tokens": 4, "temperature": 0, "stream": True}
        lines = self.http.post("/v1/chat/completions", json=body, headers={"x-request-id": "counted"}).text.splitlines()
        events = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]
        assert events
        assert [event for event in events if "usage" in event or not event["choices"]] == []
        record = self.record("counted")
        assert not record.is_estimate
        assert (record.prompt_tokens, record.output_tokens) == (usage["prompt_tokens"], usage["completion_tokens"])


def ok(response: httpx.Response) -> Any:
    assert response.status_code == 200, response.text
    return response.json()


@contextmanager
def example_cluster(folder: Path, catalogue: str, *flags: str) -> Iterator[ExampleCluster]:
    """Start a cluster whose worker has `flags`. An empty `catalogue` means none. Measured sizes are kept under `folder`."""
    worker_args: tuple[str, ...] = ("--models-dir", str(folder / "store"))
    if catalogue:
        (folder / "models.toml").write_text(catalogue)
        worker_args += ("--models", str(folder / "models.toml"))
    cluster, port = LocalCluster(folder, coordinator_args=("--database", str(folder / "roost.db")), worker_args=worker_args), free_port()
    grpc_port = free_port()
    try:
        cluster.start_coordinator()
        with (
            gateway(cluster, port, grpc_port),
            httpx.Client(
                base_url=f"http://127.0.0.1:{port}", timeout=HANG_TIMEOUT_S, trust_env=False, headers={"Connection": "close"}
            ) as http,
        ):
            started = ExampleCluster(cluster, http, f"127.0.0.1:{grpc_port}")
            started.start_worker(*flags)
            yield started
    finally:
        cluster.stop()
