"""Shadow decisions: a coordinator compares its choice with a sidecar's and exports the regret. Real servers run in this process."""

import asyncio
import contextlib
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from coordinator_peers import Cluster, catalogue, report, running_cluster
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_port

from roost.client import RoostClient
from roost.cluster.errors import UnknownRequest
from roost.gossip.app import sidecar
from roost.gossip.settings import GossipSettings
from roost.service.rpc.channels import open_channel
from roost.v1 import gossip_pb2, gossip_pb2_grpc
from roost.worker.app import worker
from roost.worker.settings import WorkerSettings

CAPACITY = 100_000_000_000
SIZES = {"sim-a": 27_000_000_000}
LOAD_S = 10.0  # the default estimate for a load from disk


async def metric(cluster: Cluster, name: str) -> float:
    """The metric's value on the coordinator's page."""

    def read() -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{cluster.running.metrics_port}/metrics", timeout=HANG_TIMEOUT_S) as page:
            return str(page.read(), "utf-8")

    [line] = [line for line in (await asyncio.to_thread(read)).splitlines() if line.startswith(f"{name} ")]
    return float(line.rpartition(" ")[2])


async def until_compared(cluster: Cluster, result: str) -> None:
    """Send one request and wait until its comparison has the given result."""
    await cluster.schedule()
    await until_counted(cluster, result)


async def until_counted(cluster: Cluster, result: str) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not await metric(cluster, f'roost_decisions_compared_total{{result="{result}"}}'):  # noqa: ASYNC110  # there is no event to wait on
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def sidecar_that_knows(*workers: str) -> AsyncIterator[str]:
    """Start a sidecar and yield its address. Its worker, if it has one, can load sim-a."""
    settings = GossipSettings(node_id="worker-2", port=0, grpc_port=0, metrics_port=0)
    async with sidecar(settings) as running, open_channel(address := f"127.0.0.1:{running.grpc_port}") as channel:
        call = gossip_pb2_grpc.GossipStub(channel).Publish(timeout=HANG_TIMEOUT_S)
        for name in workers:
            own = report(name, epoch=1, sequence=1, memory_capacity_bytes=CAPACITY, catalogue=catalogue(**SIZES))
            await call.write(gossip_pb2.PublishRequest(report=own))
            assert isinstance(await call.read(), gossip_pb2.PublishResponse)
        yield address
        call.cancel()


async def test_a_sidecar_that_does_not_know_where_the_model_is_has_the_regret_of_a_load() -> None:
    async with (
        running_cluster() as cluster,
        sidecar_that_knows("worker-2") as address,
        cluster.worker("worker-1", ready=["sim-a"], memory_capacity_bytes=CAPACITY) as holder,
        cluster.worker("worker-2", memory_capacity_bytes=CAPACITY) as other,
    ):
        for each, ready in ((holder, ["sim-a"]), (other, [])):
            await each.report(catalogue=catalogue(**SIZES), ready=ready, memory_capacity_bytes=CAPACITY)
        await cluster.await_state(lambda state: all(worker.report.sequence == 2 for worker in state.workers))
        assert await metric(cluster, "roost_decision_regret_seconds_count") == 0
        await holder.report(address, ready=["sim-a"], memory_capacity_bytes=CAPACITY)
        await until_compared(cluster, "priced")
        assert await metric(cluster, "roost_decision_regret_seconds_count") == 1
        assert await metric(cluster, "roost_decision_regret_seconds_sum") == pytest.approx(LOAD_S)


async def test_a_sidecar_is_called_at_its_internal_and_not_its_client_address(tmp_path: Path) -> None:
    models = tmp_path / "models.toml"
    models.write_text('[models.sim-a]\nengine = "simulated"\nsource = "published"\nsize = "1MB"\n')
    port = free_port()
    own = f"127.0.0.1:{port}"
    beside = GossipSettings(node_id="worker-1", port=0, metrics_port=0, grpc_port=port, grpc_advertise="127.0.0.1:1", grpc_peer_address=own)
    async with running_cluster() as cluster, sidecar(beside):
        there = cluster.running.port
        settings = WorkerSettings(node_id="worker-1", port=0, metrics_port=0, coordinator_port=there, sidecar=own, models=models)
        async with worker(settings):
            await cluster.await_state(lambda state: bool(state.workers))
            await until_compared(cluster, "priced")


async def test_a_sidecar_that_would_choose_a_draining_worker_has_no_regret_value() -> None:
    async with (
        running_cluster() as cluster,
        sidecar_that_knows("worker-2") as address,
        cluster.worker("worker-1", ready=["sim-a"]),
        cluster.worker("worker-2") as other,
    ):
        await other.report(address, draining=True)
        await until_compared(cluster, "unusable")
        assert await metric(cluster, "roost_decision_regret_seconds_count") == 0


async def test_a_sidecar_that_knows_no_worker_is_counted_and_affects_no_request() -> None:
    async with running_cluster() as cluster, sidecar_that_knows() as address, cluster.worker("worker-1", ready=["sim-a"]) as holder:
        await holder.report(address, ready=["sim-a"])
        await until_compared(cluster, "unanswered")
        assert (await cluster.schedule()).worker_id == "worker-1"


async def test_a_comparison_is_not_explained_as_one_of_the_requests_decisions() -> None:
    async with (
        running_cluster() as cluster,
        sidecar_that_knows("worker-2") as address,
        cluster.worker("worker-1", ready=["sim-a"]) as holder,
        cluster.worker("worker-2"),
        RoostClient(address) as client,
    ):
        await holder.report(address, ready=["sim-a"])
        request_id = (await cluster.schedule(request_id="mine")).request_id
        await until_counted(cluster, "priced")
        with pytest.raises(UnknownRequest):
            await client.explain(request_id)


async def test_a_sidecars_decision_is_explained_to_a_client_that_knows_only_the_coordinator() -> None:
    async with (
        running_cluster() as cluster,
        sidecar_that_knows("worker-2") as address,
        cluster.worker("worker-1") as worker,
        RoostClient(address) as of_sidecar,
        RoostClient(f"127.0.0.1:{cluster.running.port}") as client,
    ):
        await worker.report(address)
        await of_sidecar.schedule("sim-a", request_id="mine")
        [explained] = await client.explain("mine")
        assert explained.decision.worker_id == "worker-2"
