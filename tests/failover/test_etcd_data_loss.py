"""Leader election against a real etcd that loses its data, that two clusters share, or that grants few rights."""

import asyncio
import base64
import shutil
import subprocess
import time

import httpx
import pytest
from certificates import NEEDS_OPENSSL, files_of, make_certificates
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, await_port
from unique_ports import free_port

from roost.client import ClusterUnreachable, RoostClient
from roost.coordinator.lease.election import KEY, Election
from roost.coordinator.lease.leadership import Leadership

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")]


class Etcd:
    def __init__(self, folder):
        self.folder, self.port, self.peer_port = folder, free_port(), free_port()
        self.address = f"127.0.0.1:{self.port}"

    def start(self, data, *more):
        flags = ["--data-dir", str(self.folder / data), "--listen-peer-urls", f"http://127.0.0.1:{self.peer_port}"]
        flags += ["--listen-client-urls", f"http://{self.address}", "--advertise-client-urls", f"http://{self.address}"]
        self.process = subprocess.Popen(["etcd", *flags, *more], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        await_port(self.port, self.process)

    def stop(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def etcd(tmp_path):
    server = Etcd(tmp_path)
    server.start("data")
    yield server
    server.stop()


async def load(cluster, model):
    """Load a model as soon as the coordinator leads. A rejection by the worker is raised."""
    cluster.await_live(1)
    deadline = time.monotonic() + HANG_TIMEOUT_S
    async with RoostClient(cluster.address) as client:
        while True:
            try:
                return await client.load_model(model)
            except ClusterUnreachable:
                assert time.monotonic() < deadline
                time.sleep(0.1)  # noqa: ASYNC251 - nothing else runs


def restart_coordinator(cluster):
    cluster.coordinator.terminate()
    cluster.coordinator.wait(timeout=HANG_TIMEOUT_S)
    cluster.start_coordinator()


@pytest.mark.parametrize("comes_back_with", ["nothing", "backup"])
@pytest.mark.sweep(1)
async def test_the_first_command_works_when_only_workers_remember_the_last_term(etcd, make_cluster, simulated_models, comes_back_with):
    etcd.stop()
    shutil.copytree(etcd.folder / "data", etcd.folder / "backup")
    etcd.start("data")
    cluster = make_cluster(models_file=simulated_models, coordinator_args=("--etcd", etcd.address))
    cluster.start_coordinator()
    cluster.start_worker("worker-1")
    await load(cluster, "sim-a")
    restart_coordinator(cluster)
    await load(cluster, "sim-b")
    cluster.kill("coordinator")
    etcd.stop()
    etcd.start(comes_back_with)
    cluster.start_coordinator()
    assert await load(cluster, "sim-c")
    restart_coordinator(cluster)
    assert await load(cluster, "sim-d")


async def test_clusters_with_different_keys_share_an_etcd(etcd, simulated_models, tmp_path):
    clusters = []
    try:
        for name, flags in (("default", ()), ("other", ("--etcd-key", "/other/leader"))):
            (tmp_path / name).mkdir()
            cluster = LocalCluster(tmp_path / name, simulated_models, coordinator_args=("--etcd", etcd.address, *flags))
            clusters.append(cluster)
            cluster.start_coordinator()
            cluster.start_worker("worker-1")
        for cluster in clusters:
            assert await load(cluster, "sim-a")
    finally:
        for cluster in clusters:
            cluster.stop()


@NEEDS_OPENSSL
async def test_an_account_that_may_use_only_the_leader_key_leads_and_raises_its_term(etcd, tmp_path):
    make_certificates(tmp_path / "certs")
    server, secure = files_of(tmp_path / "certs", "server"), f"127.0.0.1:{free_port()}"
    etcd.stop()
    tls = ["--cert-file", server.certificate, "--key-file", server.key, "--trusted-ca-file", server.authority, "--client-cert-auth"]
    etcd.start("restricted", *tls, "--listen-client-urls", f"http://{etcd.address},https://{secure}")
    async with httpx.AsyncClient(base_url=f"http://{etcd.address}/v3/auth/", trust_env=False, timeout=HANG_TIMEOUT_S) as http:
        for path, body in (
            *[("user/add", {"name": user, "password": "unused"}) for user in ("root", "client")],  # a certificate's CN is the user
            *[("role/add", {"name": role}) for role in ("root", "leader")],
            ("role/grant", {"name": "leader", "perm": {"permType": "READWRITE", "key": base64.b64encode(KEY).decode()}}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("user/grant", {"user": "client", "role": "leader"}),
            ("enable", {}),
        ):
            (await http.post(path, json=body)).raise_for_status()
    leadership = Leadership(time.monotonic, is_alone=False)
    election = asyncio.create_task(
        Election([secure], leadership, "c", tls=files_of(tmp_path / "certs", "client"), clock=time.monotonic).run()
    )
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            for highest_term in (0, 1000):  # as workers report it after etcd has lost its data
                leadership.observe(highest_term)
                while not leadership.is_leading or leadership.highest_term == highest_term:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
    finally:
        election.cancel()
        await asyncio.wait([election])
