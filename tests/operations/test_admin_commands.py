"""Operators can cancel what they start, on real processes through the coordinator."""

import contextlib
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from fork_server import run
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, State, clean_environment
from one_call import forward_request

from roost.v1 import worker_pb2

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("operating")]
MODELS = """
[models.small]
engine = "simulated"
source = "published"
size = "100MB"
options = { tier = "nvme-pcie4", profile = "small-l40s" }

[models.slow-to-write]
engine = "simulated"
source = "published"
size = "100MB"
limits = { context_tokens = 4096, max_tokens = 4000 }
options = { tier = "nvme-pcie4", profile = "small-l40s", time_scale = 20.0 }

[models.huge]
engine = "simulated"
source = "published"
size = "400GB"
options = { tier = "nvme-pcie4", profile = "small-l40s" }
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("operating")
    models = folder / "models.toml"
    models.write_text(MODELS)
    made = LocalCluster(folder, models, worker_args=("--memory", "500GB"))
    try:
        made.start_coordinator()
        made.start_worker("worker-1")
        made.await_live(1)
        yield made
    finally:
        made.stop()


def roost(cluster: LocalCluster, *words: str) -> subprocess.CompletedProcess[str]:
    return run("roost.cli", *words, "--coordinator", cluster.address, environment=clean_environment())


def begin(cluster: LocalCluster, *words: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "roost.cli", *words, "--coordinator", cluster.address],
        env=clean_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


def resident_models(state: State) -> dict[str, tuple[bool, int]]:
    """Return each of the worker's models with its pin state and request count."""
    return {model.name: (model.pinned, model.in_flight) for worker in state.workers for model in worker.report.models}


def test_ctrl_c_cancels_the_load_that_the_command_started(cluster: LocalCluster) -> None:
    loading = begin(cluster, "load", "huge")
    cluster.await_state(lambda state: "huge" in resident_models(state))
    loading.send_signal(signal.SIGINT)
    loading.communicate()
    assert loading.returncode == 130
    cluster.await_state(
        lambda state: "huge" not in resident_models(state) and state.workers[0].report.memory_used_bytes == 0, deadline_s=HANG_TIMEOUT_S
    )


def test_a_load_that_is_not_ready_in_time_is_stopped_too(cluster: LocalCluster) -> None:
    done = roost(cluster, "load", "huge", "--timeout", "0.5")
    assert done.returncode != 0
    cluster.await_state(lambda state: "huge" not in resident_models(state), deadline_s=HANG_TIMEOUT_S)


def test_unpinning_keeps_the_model_and_makes_it_evictable(cluster: LocalCluster) -> None:
    assert roost(cluster, "load", "small", "--pin").returncode == 0
    cluster.await_state(lambda state: resident_models(state).get("small") == (True, 0))
    assert "unpinned" in roost(cluster, "unpin", "small").stdout
    cluster.await_state(lambda state: resident_models(state).get("small") == (False, 0))
    assert "was not pinned" in roost(cluster, "unpin", "small").stdout


@contextlib.contextmanager
def streaming(cluster: LocalCluster, model: str) -> Iterator[grpc.Call]:
    """Keep a generation streaming in process, because `roost generate` would retry after a machine stall."""

    def read(words: Iterator[worker_pb2.ForwardResponse]) -> None:
        with contextlib.suppress(grpc.RpcError):
            deque(words, maxlen=0)

    request = forward_request(model=model, prompt="Once", max_tokens=2000)
    with cluster.worker("worker-1") as worker, ThreadPoolExecutor(1) as reader:
        call = worker.Forward(request, timeout=HANG_TIMEOUT_S)
        try:
            next(call)
            reader.submit(read, call)  # a client that does not read loses its slot
            yield call
        finally:
            call.cancel()


def test_an_unload_when_free_waits_for_the_request_that_runs(cluster: LocalCluster) -> None:
    is_unbroken = False
    while not is_unbroken:  # a machine that stands still for seconds breaks the call, and then the model is free
        assert roost(cluster, "load", "slow-to-write").returncode == 0
        with streaming(cluster, "slow-to-write") as call:
            at_once = roost(cluster, "unload", "slow-to-write")
            timed_out = roost(cluster, "unload", "slow-to-write", "--when-free", "--timeout", "0.5")
            unloading = begin(cluster, "unload", "slow-to-write", "--when-free")
            with contextlib.suppress(subprocess.TimeoutExpired):
                unloading.wait(1.5)
            has_ended, is_unbroken = unloading.poll() is not None, call.is_active()
        out, _ = unloading.communicate(timeout=HANG_TIMEOUT_S)
    assert "in use" in at_once.stderr
    assert (timed_out.returncode != 0, has_ended) == (True, False)
    assert (unloading.returncode, "unloaded" in out) == (0, True)
    cluster.await_state(lambda state: "slow-to-write" not in resident_models(state), deadline_s=HANG_TIMEOUT_S)
