"""Tenants share a worker fairly without a coordinator: a sidecar, a worker and a gateway as real processes. Checks order, not time."""

import asyncio
from contextlib import ExitStack, aclosing
from dataclasses import replace

import pytest
from certificates import NEEDS_OPENSSL, identity_certificate
from hang_timeout import HANG_TIMEOUT_S
from secured_cluster import Cluster, wait_until
from unique_ports import free_port

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.client import NoWorkerTookIt
from roost.flow.stream_events import Accepted
from roost.gateway.text_client import TextClient, Token
from roost.infra.rpc.channels import open_channel

pytestmark = [pytest.mark.slow, NEEDS_OPENSSL]
QUEUE = 6
ENDLESS = 50_000  # tokens; each request keeps the only slot until the test cancels it


@pytest.fixture
def cluster(tmp_path):
    """Only the gateway has the tenants file, in which `research` has weight 2."""
    with ExitStack() as cleanup:
        cluster = Cluster(tmp_path, cleanup)
        (tmp_path / "models.toml").write_text((tmp_path / "models.toml").read_text().replace("options = {", "options = { time_scale = 50,"))
        identity_certificate(tmp_path, "sidecar", "spiffe://roost/sidecar/worker")
        shared, port = ("--host=127.0.0.1", "--node-id=worker", "--models=models.toml", "--tokens=tokens"), free_port()
        cluster.start("gossip", *shared, f"--grpc-port={port}", *cluster.tls_flags("sidecar"))
        sizes = ("--slots=1", f"--queue-capacity={QUEUE}")
        cluster.start("worker", *shared, *sizes, "--coordinator-host=", f"--sidecar=localhost:{port}", *cluster.tls_flags("worker"))
        wait_until(lambda: "sidecar_connected" in cluster.log("worker"))
        cluster.ports["coordinator"] = port  # the scheduler that clients and the gateway call
        cluster.start_gateway("--tokens=tokens", "--tenants=tenants", *cluster.tls_flags("gateway")[:2])
        yield cluster


@pytest.mark.e2e
async def test_a_flood_that_fills_the_queue_neither_locks_out_nor_delays_another_tenant(cluster):
    accepted, rejected, started = asyncio.Queue(), asyncio.Queue(), asyncio.Queue()

    async def flood(client, number):
        """Call the worker directly with the token of tenant `shop`, claiming the other tenant's name and a large weight."""
        generation = client.generate("small", "Hello", max_tokens=ENDLESS, max_attempts=1, tenant="research", tenant_weight=1_000.0)
        try:
            async with aclosing(generation) as events:
                async for event in events:
                    if isinstance(event, Accepted):
                        accepted.put_nowait(number)
                    elif isinstance(event, Token) and event.index == 0:
                        started.put_nowait(("shop", asyncio.current_task()))
        except NoWorkerTookIt:
            rejected.put_nowait(number)

    async def quiet(stub):
        sampling = inference_pb2.Sampling(max_tokens=ENDLESS)
        has_started = False
        async for response in stub.StreamComplete(inference_pb2.CompleteRequest(model="small", prompt="Hello", sampling=sampling)):
            if response.HasField("delta") and not has_started:
                has_started = True
                started.put_nowait(("research", asyncio.current_task()))

    gateway_tls = replace(cluster.tls(user="rita"), certificate=None, key=None)
    async with (
        asyncio.timeout(HANG_TIMEOUT_S),
        TextClient(cluster.address(), tls=cluster.tls(user="sam")) as client,
        open_channel(cluster.address("gateway"), tls=gateway_tls) as channel,
        asyncio.TaskGroup() as group,
    ):
        tasks = [group.create_task(flood(client, 0))]
        _, running = await started.get()
        await accepted.get()
        for number in range(1, QUEUE + 1):
            tasks.append(group.create_task(flood(client, number)))
            await accepted.get()
        await flood(client, QUEUE + 1)
        assert await rejected.get() == QUEUE + 1, "the queue is full"

        for newest in (6, 5, 4, 3):  # weight 2 against 1 is worth 4 of the 6 entries
            tasks.append(group.create_task(quiet(inference_pb2_grpc.InferenceStub(channel))))
            assert await rejected.get() == newest

        order = []
        for _ in range(2):
            running.cancel()
            tenant, running = await started.get()
            order.append(tenant)
        assert order == ["shop", "research"], "arrival order would serve both of the flood's older requests first"
        for task in tasks:
            task.cancel()
