"""Real processes: a worker that authenticates by token, and a worker whose certificate does not cover its advertised address."""

import json
from contextlib import ExitStack

import httpx
import pytest
from certificates import NEEDS_OPENSSL
from hang_timeout import HANG_TIMEOUT_S
from secured_cluster import Cluster, wait_until, write_private
from unique_ports import free_port

from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token

pytestmark = [pytest.mark.slow, NEEDS_OPENSSL]
COMPLETION = {"model": "small", "prompt": "Hello", "max_tokens": 2}


@pytest.fixture
def cluster(tmp_path):
    with ExitStack() as cleanup:
        yield Cluster(tmp_path, cleanup)


def start_gateway(cluster, *flags):
    """Start a plain-HTTP gateway, and return a function that sends it a completion request."""
    port = free_port()
    cluster.start("gateway", f"--http-port={port}", f"--cluster={cluster.address()}", "--patience=1", *flags)
    return lambda: httpx.post(f"http://127.0.0.1:{port}/v1/completions", json=COMPLETION, timeout=HANG_TIMEOUT_S, trust_env=False)


def test_a_cluster_with_tokens_and_no_client_certificates_serves_requests(cluster):
    lines = []
    for role in (Role.WORKER, Role.GATEWAY):
        write_private(cluster.folder / f"{role.value}.token", token := new_token())
        lines.append(line_for(token, role, role.value))
    cluster.write_tokens(extra="\n".join(lines))
    cluster.start("coordinator", "--models=models.toml", "--tokens=tokens", *cluster.tls_flags("coordinator")[:2])
    own = ("--tokens=tokens", *cluster.tls_flags("worker")[:2])
    cluster.start_worker(*own, "--token-file=worker.token", "--coordinator-tls-authority=authority.pem")
    complete = start_gateway(cluster, "--cluster-authority=authority.pem", "--cluster-token-file=gateway.token")
    wait_until(lambda: complete().status_code == 200)


def test_an_address_outside_the_workers_certificate_is_named_by_worker_gateway_and_doctor(cluster):
    def names_both(text):
        return "127.0.0.2" in text and "localhost, 127.0.0.1" in text

    cluster.start("coordinator", "--models=models.toml", *cluster.tls_flags("coordinator"))
    cluster.start_worker("--host=127.0.0.2", "--front=grpc", *cluster.tls_flags("worker"))  # which cannot dial out
    wait_until(lambda: "coordinator_connected" in cluster.log("worker"))
    assert any("certificate_mismatch" in line and names_both(line) for line in cluster.log("worker").splitlines())
    complete = start_gateway(cluster, *cluster.tls_flags("gateway", "cluster"))
    wait_until(lambda: names_both(complete().text))
    wait_until(lambda: any(names_both(finding["what"]) for finding in json.loads(cluster.roost("doctor", "--json").stdout)["findings"]))
