"""`roost traffic --gateway` against a real gateway and cluster."""

import asyncio
import json

import pytest
from fork_server import run
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, clean_environment
from unique_ports import free_port

pytestmark = pytest.mark.slow
MODELS = '[models.sim-a]\nengine = "simulated"\nsource = "published"\nsize = "10MB"\noptions = { time_scale = 0.01 }\n'


def traffic(gateway, *options):
    """Run the command with a cluster address at which nothing listens, so that only the gateway can serve it."""
    return run(
        "roost.cli", "traffic", "--gateway", gateway, "--coordinator", f"127.0.0.1:{free_port()}", *options, environment=clean_environment()
    )


async def test_requests_and_rejections_through_a_gateway_are_counted(tmp_path):
    (tmp_path / "models.toml").write_text(MODELS)
    cluster = LocalCluster(tmp_path, tmp_path / "models.toml")
    options = ("--models", "sim-a,sim-b", "--rate", "20", "--duration", "1", "--seed", "3", "--zipf", "0", "--max-tokens", "3", "--json")
    try:
        cluster.start_coordinator()
        cluster.start_worker("worker-1")
        cluster.await_live(1)
        async with gateway_for(cluster.address, patience_s=HANG_TIMEOUT_S) as running:
            done = await asyncio.to_thread(traffic, f"127.0.0.1:{running.port}", *options)
    finally:
        cluster.stop()
    counts = json.loads(done.stdout)
    assert counts["failed_by_reason"] == {"UNKNOWN_MODEL": counts["sent"] - counts["ok"]}
    assert sum(counts["cache"].values()) == counts["ok"] > 0
    assert counts["tokens"] == 3 * counts["ok"]
    assert counts["ttft_p50_s"] > 0


def test_an_address_without_a_gateway_is_named():
    address = f"127.0.0.1:{free_port()}"
    done = traffic(address)
    assert done.returncode != 0
    assert address in done.stderr
    assert "Traceback" not in done.stderr
