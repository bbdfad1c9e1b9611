"""A worker that is told to stop while it drains for a restart does not start again."""

import asyncio
import signal

import pytest
from hang_timeout import HANG_TIMEOUT_S
from one_call import forward_request

from roost.client import RoostClient

pytestmark = pytest.mark.slow
ENDLESS = '[models.m]\nengine = "simulated"\nsource = "published"\nsize = "100MB"\noptions = { time_scale = 1000.0 }\n'


async def test_a_signal_during_the_drain_ends_the_worker(make_cluster, tmp_path):
    (tmp_path / "endless.toml").write_text(ENDLESS)
    cluster = make_cluster(models_file=tmp_path / "endless.toml")
    cluster.start_coordinator()
    cluster.start_workers("worker-1", "worker-2")
    cluster.await_live(2)
    with cluster.worker("worker-1") as stub:
        call = stub.Forward(forward_request(model="m", prompt="Once", max_tokens=1000))  # without an id, it cannot migrate
        next(call)
        async with RoostClient(cluster.address) as client:
            await client.drain_worker("worker-1", grace_s=0.1, restart=True)
        cluster.await_state(lambda _: "timeout_s" in cluster.log("worker-1"))
        process = cluster.workers["worker-1"]
        process.send_signal(signal.SIGTERM)
        assert not call.done()
        call.cancel()
    assert await asyncio.to_thread(process.wait, HANG_TIMEOUT_S) == 0
