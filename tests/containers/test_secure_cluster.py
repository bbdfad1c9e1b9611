"""The compose cluster with authentication: its user has access and anonymous callers do not. The tests run in this order."""

import json
import re
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
from hang_timeout import HANG_TIMEOUT_S
from tiny_gguf import write_tiny_gguf

from roost.cluster.reach import NO_ADDRESS
from roost.infra.tls import TlsFiles
from tests.containers.stack import (
    BUILD_DEADLINE_S,
    COMMAND_DEADLINE_S,
    INIT,
    JOIN,
    ROOST,
    SIDECARS,
    STACK_DEADLINE_S,
    WORKERS,
    Stack,
    eventually,
    run,
    succeed,
)
from tests.containers.stack_client import MODEL, OWN_MODEL, drain, load_on

pytestmark = [
    pytest.mark.sweep(0),
    pytest.mark.containers,
    pytest.mark.theory,  # processes with certificates and tokens are among the slow tests
    pytest.mark.timeout(STACK_DEADLINE_S),
    pytest.mark.xdist_group("stack"),
]  # the first test builds and starts the stack
SECRETS = {
    "coordinator": {"own.key", "tokens"},
    **dict.fromkeys(WORKERS, frozenset({"own.key"})),
    **dict.fromkeys(SIDECARS, frozenset({"own.key", "gossip.keys"})),
}
GENERATE = ("generate", MODEL, "The capital of France is", "--max-tokens", "8", "--timeout", "120", "--json")


@pytest.fixture(scope="module")
def certs(secure_stack: Stack, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The certificates that the documented command gives the user."""
    folder = tmp_path_factory.mktemp("secure") / "certs"
    secure_stack.compose("cp", "certificates:/issued/user/.", str(folder))
    return folder


def credentials_of(certs: Path, role: str) -> dict[str, str]:
    """Return the environment variables of a caller with a certificate."""
    return {
        "ROOST_TLS_AUTHORITY": f"{certs}/authority.pem",
        "ROOST_TLS_CERTIFICATE": f"{certs}/{role}.pem",
        "ROOST_TLS_KEY": f"{certs}/{role}.key",
    }


def roost(stack: Stack, credentials: Mapping[str, str], *words: str) -> subprocess.CompletedProcess[str]:
    return run(ROOST, *words, deadline_s=COMMAND_DEADLINE_S * 2, environment={**stack.client_environment, **credentials})


READ = """
import os, ssl, urllib.request
trusts = ssl.create_default_context(cafile="/certs/authority.pem")
trusts.load_cert_chain("/certs/own.pem", "/certs/own.key")
port = os.environ.get("ROOST_WORKER_METRICS_PORT", 9100)
print(urllib.request.urlopen(f"https://localhost:{port}/metrics", context=trusts).read().decode())
"""


def read_metric(stack: Stack, service: str, series: str) -> float:
    """Read a metric from inside the service's own container. Return 0 if it is absent."""
    page = stack.compose("exec", service, "python", "-c", READ)
    return sum(float(line.rpartition(" ")[2]) for line in page.splitlines() if line.startswith(series))


def test_only_callers_with_certificates_are_served(secure_stack: Stack, certs: Path) -> None:
    response = roost(secure_stack, credentials_of(certs, "client"), *GENERATE)
    assert response.returncode == 0, response.stderr
    assert json.loads(response.stdout)["usage"]["completion_tokens"] == 8
    for target in [*secure_stack.targets, *(f"127.0.0.1:{secure_stack.port(f'ROOST_SIDECAR_{number}_PORT')}" for number in (1, 2, 3))]:
        for credentials in ({}, {"ROOST_TLS_AUTHORITY": f"{certs}/authority.pem"}):
            rejected = roost(secure_stack, credentials, "state", "--coordinator", target, "--timeout", "5")
            assert rejected.returncode != 0, rejected.stdout


def test_operators_operate_and_clients_do_not(secure_stack: Stack, certs: Path) -> None:
    rejected = roost(secure_stack, credentials_of(certs, "client"), "load", MODEL)
    assert "NOT_ALLOWED" in rejected.stderr
    loaded = roost(secure_stack, credentials_of(certs, "operator"), "load", MODEL)
    assert loaded.returncode == 0, loaded.stderr
    sidecar = f"127.0.0.1:{secure_stack.port('ROOST_SIDECAR_1_PORT')}"
    keys = roost(secure_stack, credentials_of(certs, "operator"), "keys", "list", "--here", "--coordinator", sidecar)
    assert "in use" in keys.stdout, keys

    def are_all_alive() -> bool | None:
        done = roost(secure_stack, credentials_of(certs, "client"), "members", "--json", "--coordinator", sidecar)
        return {member["node_id"]: member["status"] for member in json.loads(done.stdout)["members"]} == dict.fromkeys(
            WORKERS, "alive"
        ) or None

    eventually(are_all_alive, what="three sidecars with the same key")


def test_migration_transfers_the_kv_cache(secure_stack: Stack, certs: Path) -> None:
    """Services call each other by the names in their certificates. A late KV cache is skipped, and the migration is then repeated."""
    words = [ROOST, "generate", MODEL, "Once upon a time", "--max-tokens", "96", "--verbose"]
    client, target = {**secure_stack.client_environment, **credentials_of(certs, "client")}, secure_stack.targets[0]
    operator = TlsFiles(certs / "operator.pem", certs / "operator.key", certs / "authority.pem")

    def kv_cache_was_transferred() -> bool | None:
        with subprocess.Popen(words, env=client, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as command:
            assert command.stdout is not None
            assert command.stderr is not None
            chosen = re.search(r"→ (\S+)", command.stderr.readline())
            assert chosen
            assert command.stdout.read(8), "the stream did not start"
            drain(chosen[1], target, tls=operator)
            command.communicate()
        drain(chosen[1], target, tls=operator, resume=True)
        return any(read_metric(secure_stack, worker, 'roost_state_fetches_total{result="fetched"}') for worker in WORKERS) or None

    eventually(kv_cache_was_transferred, what="a stream resumed from its KV cache")


def test_no_service_can_read_anothers_key(secure_stack: Stack) -> None:
    for service, secrets in SECRETS.items():
        listed = secure_stack.compose("exec", service, "find", "/certs", "-type", "f", "-printf", "%f %m %U\\n").splitlines()
        assert sorted(listed) == sorted(f"{name} 600 10001" for name in {"authority.pem", "own.pem", *secrets}), service


def test_the_gateway_requires_a_token(secure_stack: Stack, certs: Path) -> None:
    url = f"https://127.0.0.1:{secure_stack.port('ROOST_HTTP_PORT')}/v1/completions"
    body = json.dumps({"model": MODEL, "prompt": "Once upon a time", "max_tokens": 4, "temperature": 0}).encode()
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=certs / "authority.pem"))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
    headers = {"Content-Type": "application/json"}
    with pytest.raises(urllib.error.HTTPError) as rejected:
        opener.open(urllib.request.Request(url, body, headers), timeout=HANG_TIMEOUT_S)
    with rejected.value:
        assert rejected.value.code == 401
    headers["Authorization"] = f"Bearer {(certs / 'client.token').read_text().strip()}"
    with opener.open(urllib.request.Request(url, body, headers), timeout=HANG_TIMEOUT_S) as response:
        assert json.loads(response.read())["usage"]["completion_tokens"] == 4


def test_prometheus_authenticates_and_anonymous_callers_read_no_metrics(secure_stack: Stack) -> None:
    reads = 'count(roost_build_info{job=~"roost-(coordinator|worker|gossip)"}) == 7 and count(roost_build_info{job="roost-gateway"}) == 1'
    eventually(lambda: secure_stack.value(reads), what="metrics of every process")
    anonymous_read = (
        "import ssl, urllib.request as r; r.urlopen('https://localhost:9100/metrics', context=ssl._create_unverified_context())"
    )
    with pytest.raises(AssertionError, match="401"):
        secure_stack.compose("exec", "coordinator", "python", "-c", anonymous_read)


def test_certificates_are_renewed_under_load_and_nothing_fails(secure_stack: Stack) -> None:
    port = secure_stack.port("ROOST_PORT")
    before = ssl.get_server_certificate(("127.0.0.1", port))
    with load_on(secure_stack):
        secure_stack.compose("up", "--no-build", "--no-deps", "certificates", deadline_s=COMMAND_DEADLINE_S * 2)
        eventually(lambda: ssl.get_server_certificate(("127.0.0.1", port)) != before or None, what="another certificate")
    assert {secure_stack.inspect(service, "{{.State.Health.Status}}") for service in SECRETS} == {"healthy"}


def test_commands_in_the_gateways_container_have_its_rights_and_no_more(secure_stack: Stack) -> None:
    secure_stack.execute("api-keys", "create", "laptop")
    secure_stack.execute("load", OWN_MODEL)
    with pytest.raises(AssertionError, match="NOT_ALLOWED"):
        secure_stack.execute("database", "backup", "/var/lib/roost/state/backup")
    assert secure_stack.compose("run", "--rm", "operator", "logs", OWN_MODEL)
    secure_stack.compose("run", "--rm", "operator", "database", "backup", "/var/lib/roost/state/backup")
    secure_stack.compose("exec", "coordinator", "test", "-s", "/var/lib/roost/state/backup")


def address_of_host(network: str) -> str:
    """Return this machine's address in a Docker network. It stands in for a machine's address in a LAN."""
    return succeed("docker", "network", "inspect", "--format", "{{(index .IPAM.Config 0).Gateway}}", network).strip()


@pytest.mark.skipif(sys.platform != "linux", reason="needs an engine whose bridges belong to this machine")
def test_a_second_project_joins_from_its_own_network_and_serves(secure_stack: Stack, certs: Path, tmp_path: Path) -> None:
    address = address_of_host(f"{secure_stack.project}_default")
    first = replace(secure_stack, spec=INIT, settings={**secure_stack.settings, "ROOST_ADVERTISE_HOST": address, "ROOST_WORKERS": "1"})
    first.start()
    line = first.execute("join-token", "create", service="enrolment").strip()
    tmp_path.chmod(0o755)
    write_tiny_gguf(tmp_path / "remote.gguf").chmod(0o644)
    settings = {
        "ROOST_JOIN": line,
        "ROOST_NODE_ID": "second",
        "ROOST_JOIN_METRICS_PORT": str(first.port("ROOST_JOIN_METRICS_PORT")),
        "ROOST_MODELS_FOLDER": str(tmp_path),
        "ROOST_ADVERTISE_HOST": "not-known-yet",
        "HF_ENDPOINT": "http://127.0.0.1:9",  # it must get the built-in model from the first machine
    }
    second = Stack(JOIN, settings=settings)

    def worker_that_answers() -> str | None:
        response = httpx.post(
            f"https://127.0.0.1:{first.port('ROOST_HTTP_PORT')}/v1/completions",
            json={"model": "remote", "prompt": "Hi", "max_tokens": 4},
            headers={"authorization": f"Bearer {(certs / 'client.token').read_text().strip()}"},
            verify=ssl.create_default_context(cafile=certs / "authority.pem"),
            timeout=HANG_TIMEOUT_S,
            trust_env=False,
        )
        return response.headers["x-roost-worker"] if response.is_success else None

    try:
        second.compose("create", deadline_s=BUILD_DEADLINE_S)
        settings["ROOST_ADVERTISE_HOST"] = address_of_host(f"{second.project}_default")
        second.start()
        assert eventually(worker_that_answers, what="the second machine's model") == "second"
        first.execute("load", MODEL, "--worker", "second")
        eventually(lambda: first.value('up{job="roost-worker", instance="second"}') or None, what="its metrics")
        assert "worker_started" in second.compose("logs", "worker-1")

        first.execute("join-token", "revoke", line.split()[-1], service="enrolment")
        second.start()  # while its worker runs
        second.compose("rm", "--stop", "--force")
        second.start()
        assert eventually(worker_that_answers, what="a restart without a valid token") == "second"

        second.compose("down")
        restarted_at = time.time()
        settings["ROOST_JOIN"] = first.execute("join-token", "create", service="enrolment").strip()
        del settings["ROOST_ADVERTISE_HOST"], settings["ROOST_NODE_ID"]
        second.start()
        assert eventually(worker_that_answers, what="a worker without an address") == "second"  # its volume has kept the name
        assert NO_ADDRESS in second.compose("logs", "worker-1")
        running_s = f'time() - process_start_time_seconds{{job="roost-worker", instance="second"}} < time() - {restarted_at}'
        eventually(lambda: first.value(running_s), what="its metrics through the gateway")

        first.execute("nodes", "remove", "second", service="enrolment")
        for service in ("coordinator", "gateway", "worker-1"):
            printing = ("exec", service, "sh", "-c", "cat /certs/authority.revoked || true")
            eventually(lambda words=printing: "worker/second" in first.compose(*words) or None, what=f"the revocation in {service}")
    except AssertionError as failure:
        failure.add_note(second.logs())
        raise
    finally:
        second.remove()
