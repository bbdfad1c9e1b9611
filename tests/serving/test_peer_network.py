"""A client inside the workers' private network, where their advertised addresses lead nowhere."""

import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from unique_ports import free_port

from roost.client.gossip import GossipClient
from roost.gateway.text_client import TextClient
from roost.infra.peer_network import VARIABLE

pytestmark = [pytest.mark.slow, pytest.mark.e2e]
MODELS = """
[models.m]
engine = "simulated"
source = "published"
size = "10MB"
options = { time_scale = 0.01 }
"""


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "models.toml").write_text(MODELS)
    cluster = LocalCluster(tmp_path, tmp_path / "models.toml")
    yield cluster
    cluster.stop()


async def test_only_a_client_on_the_peer_network_calls_peer_addresses(cluster, monkeypatch):
    port = cluster.worker_ports["a"] = free_port()
    advertised, sidecar_peer = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    cluster.start_coordinator()
    sidecar = cluster.start_sidecar("a", "--grpc-peer-address", sidecar_peer)
    cluster.start_worker("a", "--sidecar", sidecar, "--advertise", advertised, "--peer-address", f"127.0.0.1:{port}")
    cluster.await_live(1)
    async with TextClient(cluster.address, timeout_s=HANG_TIMEOUT_S) as outside:
        assert (await outside.schedule("m", dry_run=True)).worker_address == advertised

    monkeypatch.setenv(VARIABLE, "true")
    for scheduler in (cluster.address, sidecar):
        async with TextClient(scheduler, timeout_s=HANG_TIMEOUT_S) as inside:
            assert (await inside.generate_text("m", "Hi", max_tokens=2)).text
            assert [each.address for each in inside.known_workers()] == [f"127.0.0.1:{port}"]
    async with GossipClient(f"roost://{cluster.address}/{sidecar}", timeout_s=HANG_TIMEOUT_S) as gossip:
        assert [each.grpc_address for each in (await gossip.members()).members] == [sidecar_peer]
