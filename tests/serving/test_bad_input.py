"""Every bad input gets its documented response, and everything else keeps running."""

import socket
from collections.abc import Callable, Iterator
from typing import cast

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_status import rpc_status
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from one_call import forward_request

from roost.v1 import scheduler_pb2

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("bad input")]

CORRUPT_MODELS = """
[models.sim-a]
engine = "simulated"
source = "published"
size = "100MB"
limits = { context_tokens = 2048 }
options = { time_scale = 0.02 }

[models.corrupt]
engine = "llamacpp"
source = "path:FOLDER/corrupt.gguf"
size = "1MB"
limits = { context_tokens = 128 }

[models.missing]
engine = "llamacpp"
source = "path:FOLDER/no-such-file.gguf"
size = "1MB"
limits = { context_tokens = 128 }
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One cluster shared by all tests, to show that no input harms it."""
    folder = tmp_path_factory.mktemp("bad")
    (folder / "corrupt.gguf").write_bytes(b"GGUF" + bytes(range(256)) * 64)
    models = folder / "models.toml"
    models.write_text(CORRUPT_MODELS.replace("FOLDER", str(folder)))
    # /dev/full takes the open and fails every write: a full disk on the log path.
    full = ("--log-file", "/dev/full")
    cluster = LocalCluster(folder, models, worker_args=full, coordinator_args=full)
    try:
        cluster.start_coordinator()
        cluster.start_worker("worker-1")
        cluster.await_live(1)
        yield cluster
    finally:
        cluster.stop()


def rejection(call: Callable[[], object]) -> tuple[grpc.StatusCode, str, str]:
    """Return the status code, ErrorInfo reason and message of a rejected call."""
    with pytest.raises(grpc.RpcError) as caught:
        call()
    reason = ""
    status = rpc_status.from_call(cast("grpc.Call", caught.value))
    for detail in status.details if status is not None else ():
        info = error_details_pb2.ErrorInfo()
        if detail.Unpack(info):
            reason = info.reason
    return caught.value.code(), reason, caught.value.details() or ""


def test_every_bad_request_gets_its_documented_response_and_the_cluster_survives(cluster: LocalCluster) -> None:
    code = grpc.StatusCode
    with cluster.scheduler() as scheduler, cluster.worker("worker-1") as worker:

        def schedule(timeout: float = 5, **fields: object) -> tuple[grpc.StatusCode, str, str]:
            return rejection(lambda: scheduler.Schedule(scheduler_pb2.ScheduleRequest(**fields), timeout=timeout))  # type: ignore[arg-type]

        def generate(**fields: object) -> tuple[grpc.StatusCode, str, str]:
            request = forward_request(**{"model": "sim-a", "prompt": "hello", **fields})  # type: ignore[arg-type]
            return rejection(lambda: list(worker.Forward(request, timeout=HANG_TIMEOUT_S)))

        rejections = {
            "empty model": schedule(model_required=""),
            "priority 11": schedule(model_required="sim-a", priority=11),
            "unknown model": schedule(model_required="sim-b"),
            "negative tokens": schedule(model_required="sim-a", max_tokens=-1),
            "expired deadline": schedule(model_required="sim-a", timeout=-1),
            "worker: empty model": generate(model=""),
            "worker: unknown model": generate(model="sim-z"),
            "worker: priority 11": generate(priority=11),
            "worker: negative tokens": generate(max_tokens=-5),
            "worker: empty prompt": generate(prompt=""),
            "worker: 81 MiB prompt": generate(prompt="x" * (81 << 20)),
            "worker: 9 MiB prompt": generate(prompt="x" * (9 << 20)),
            "worker: corrupt file": generate(model="corrupt"),
            "worker: missing file": generate(model="missing"),
        }
    assert {name: (status, reason) for name, (status, reason, _) in rejections.items()} == {
        "empty model": (code.INVALID_ARGUMENT, "INVALID_FIELD"),
        "priority 11": (code.INVALID_ARGUMENT, "INVALID_FIELD"),
        "unknown model": (code.NOT_FOUND, "UNKNOWN_MODEL"),
        "negative tokens": (code.INVALID_ARGUMENT, "INVALID_FIELD"),
        "expired deadline": (code.DEADLINE_EXCEEDED, ""),
        "worker: empty model": (code.INVALID_ARGUMENT, "INVALID_FIELD"),
        "worker: unknown model": (code.NOT_FOUND, "UNKNOWN_MODEL"),
        "worker: priority 11": (code.INVALID_ARGUMENT, "INVALID_FIELD"),
        "worker: negative tokens": (code.INVALID_ARGUMENT, "INVALID_FIELD"),
        "worker: empty prompt": (code.INVALID_ARGUMENT, "INVALID_FIELD"),
        "worker: 81 MiB prompt": (code.RESOURCE_EXHAUSTED, ""),
        "worker: 9 MiB prompt": (code.INVALID_ARGUMENT, "INVALID_FIELD"),
        "worker: corrupt file": (code.FAILED_PRECONDITION, "MODEL_LOAD_FAILED"),
        "worker: missing file": (code.FAILED_PRECONDITION, "MODEL_LOAD_FAILED"),
    }
    assert "sim-a" in rejections["unknown model"][2]
    assert "priority" in rejections["priority 11"][2]
    assert "no-such-file.gguf" in rejections["worker: missing file"][2]
    assert cluster.generate("sim-a")[1].usage.completion_tokens > 0


def test_garbage_on_a_port_affects_no_other_client(cluster: LocalCluster) -> None:
    for port in (cluster.port, cluster.worker_ports["worker-1"]):
        for garbage in (b"\x00" * 4096, b"GET / HTTP/1.1\r\n\r\n", bytes(range(256)) * 64):
            with socket.create_connection(("127.0.0.1", port), timeout=HANG_TIMEOUT_S) as connection:
                connection.sendall(garbage)
    assert cluster.generate("sim-a")[1].usage.completion_tokens > 0


def test_the_logs_report_a_full_disk_and_the_processes_keep_running(cluster: LocalCluster) -> None:
    cluster.generate("sim-a")
    assert cluster.coordinator is not None
    assert cluster.coordinator.poll() is None
    assert "No space left" in cluster.log("worker-1") + cluster.log("coordinator")
