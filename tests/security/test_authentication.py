"""A cluster with authentication: real processes, with certificates and tokens created as documented."""

import json
import re
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import grpc
import pytest
from fork_server import Program, run, start
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import await_port, clean_environment
from unique_ports import free_port

from roost.infra.errors import from_rpc_error
from roost.infra.rpc.channels import open_channel
from roost.infra.tls import TlsFiles
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, messages_pb2

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("security")]
MODELS = """
[models.small]
engine = "simulated"
source = "published"
size = "100MB"
options = { tier = "nvme-pcie4", profile = "small-l40s", time_scale = 0.05 }
"""
NOT_ALLOWED = "NOT_ALLOWED"
CLUSTER_UNREACHABLE = 3  # the command's exit code


@dataclass(frozen=True)
class Secured:
    """A coordinator that requires certificates and tokens, and a worker with its own certificate."""

    folder: Path
    port: int

    def roost(self, *words: str, shows: str = "") -> subprocess.CompletedProcess[str]:
        """Run a subcommand with the named certificate, or with none."""
        shown = (f"--tls-certificate={self.folder}/{shows}.pem", f"--tls-key={self.folder}/{shows}.key") if shows else ()
        options = ("--coordinator", f"localhost:{self.port}", "--tls-authority", f"{self.folder}/authority.pem", *shown)
        return roost(*words, *options)

    def files_of(self, name: str) -> tuple[str, ...]:
        return tuple(
            f"--tls-{kind}={self.folder}/{file}"
            for kind, file in (("certificate", f"{name}.pem"), ("key", f"{name}.key"), ("authority", "authority.pem"))
        )


def roost(*words: str) -> subprocess.CompletedProcess[str]:
    return run("roost.cli", *words, environment=clean_environment())


def begin(folder: Path, module: str, name: str, port: int, *words: str) -> Program:
    common = (f"--port={port}", "--metrics-port=0", f"--models={folder}/models.toml")
    with (folder / f"{name}.log").open("wb") as log:
        return start(module, *common, *words, log=log, environment=clean_environment())


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    folder = tmp_path_factory.mktemp("secured") / "certs"
    assert roost("certs", "init", str(folder)).returncode == 0
    for role, name in (("worker", "worker-1"), ("worker", "worker-2"), ("gateway", "front")):
        assert roost("certs", "add", str(folder), role, name).returncode == 0
    (folder / "models.toml").write_text(MODELS)
    made = Secured(folder, free_port())
    processes = []
    try:
        processes.append(
            begin(folder, "roost.coordinator", "coordinator", made.port, *made.files_of("coordinator"), f"--tokens={folder}/tokens")
        )
        to_coordinator = ("--coordinator-host=localhost", f"--coordinator-port={made.port}")
        for node_id, shows in (("worker-1", "worker-1"), ("worker-3", "worker-2")):  # the last one takes a name that is not its own
            port = free_port()
            options = (f"--node-id={node_id}", "--metrics-tls", *to_coordinator, *made.files_of(shows))
            processes.append(begin(folder, "roost.worker", node_id, port, *options))
        yield made
    finally:
        for process in processes:
            process.kill()
            process.wait()


@pytest.mark.e2e
def test_a_certificates_role_applies_across_the_whole_cluster(secured: Secured) -> None:
    response = secured.roost(
        "generate", "small", "Once upon a time", "--max-tokens", "4", "--timeout", "60", shows="client"
    )  # as soon as there is a worker
    assert response.returncode == 0, response.stderr
    for words in (("load", "small"), ("drain", "worker-1"), ("explain", "anything")):
        rejected = secured.roost(*words, shows="client")
        assert NOT_ALLOWED in rejected.stderr, rejected
    loaded = secured.roost("load", "small", shows="operator")
    assert loaded.returncode == 0, loaded.stderr
    by_token = secured.roost("load", "small", "--token-file", str(secured.folder / "operator.token"), shows="client")
    assert by_token.returncode == 0, by_token.stderr
    state = secured.roost("state", "--json", shows="client").stdout
    assert "worker-1" in state
    assert "worker-3" not in state  # its certificate is for worker-2
    log = (secured.folder / "coordinator.log").read_text()
    assert "operator_called" in log
    assert "call_refused" in log
    assert "Once upon" not in log


async def test_a_certificate_holder_cannot_report_under_another_workers_name(secured: Secured) -> None:
    response = secured.roost("generate", "small", "Hello", "--max-tokens", "1", "--timeout", "60", shows="client")  # as soon as it runs
    assert response.returncode == 0, response.stderr
    latest = 2**63 - 1  # an epoch that would lock the owner out for good
    for shows, names in (("worker-2", ["worker-1"]), ("client", [f"ghost-{number}" for number in range(50)])):
        files = TlsFiles(secured.folder / f"{shows}.pem", secured.folder / f"{shows}.key", secured.folder / "authority.pem")
        async with open_channel(f"localhost:{secured.port}", tls=files) as channel:
            for name in names:
                report = messages_pb2.WorkerLoadReport(node_id=name, address="192.0.2.7:1", epoch=latest, sequence=1, slots=64)
                with pytest.raises(grpc.aio.AioRpcError) as rejected:
                    await coordinator_pb2_grpc.CoordinatorStub(channel).ReportLoad(
                        coordinator_pb2.ReportLoadRequest(report=report), timeout=HANG_TIMEOUT_S
                    )
                assert from_rpc_error(rejected.value).reason == NOT_ALLOWED
    state = json.loads(secured.roost("state", "--json", shows="client").stdout)
    assert [worker["node_id"] for worker in state["workers"]] == ["worker-1"]
    again = secured.roost("generate", "small", "Hello", "--max-tokens", "1", "--timeout", "60", shows="client")
    assert again.returncode == 0, again.stderr


def test_callers_without_credentials_with_a_foreign_certificate_or_in_plaintext_get_nothing(secured: Secured, tmp_path: Path) -> None:
    assert roost("certs", "init", str(tmp_path / "theirs")).returncode == 0
    trusting = ("--tls-authority", f"{secured.folder}/authority.pem")
    theirs = (f"--tls-certificate={tmp_path}/theirs/operator.pem", f"--tls-key={tmp_path}/theirs/operator.key")
    for shown in ((), trusting, (*trusting, *theirs)):
        rejected = roost("unload", "small", "--coordinator", f"localhost:{secured.port}", "--timeout", "3", *shown)
        assert (rejected.returncode, rejected.stdout) == (CLUSTER_UNREACHABLE, ""), rejected


def test_a_url_path_reaches_only_the_served_files(secured: Secured) -> None:
    started = re.search(r"metrics_port=(\d+)", (secured.folder / "coordinator.log").read_text())
    assert started is not None
    for path in ("/console/../../../../etc/passwd", "/console/%2e%2e/%2e%2e/etc/passwd", "/console//etc/passwd", "/console/..%2fpages.py"):
        with closing(HTTPConnection("127.0.0.1", int(started[1]), timeout=HANG_TIMEOUT_S)) as browser:
            browser.request("GET", path)
            response = browser.getresponse()
            assert (response.status in (401, 404), b"root:" in response.read()) == (True, False), path
    for name in ("../../../../etc/passwd", "/etc/passwd", "path:/etc/passwd"):
        loaded = secured.roost("load", name, shows="operator")
        assert loaded.returncode != 0, loaded
        assert "root:" not in loaded.stdout + loaded.stderr


def test_a_browser_uses_the_operators_token_while_other_callers_use_certificates(secured: Secured) -> None:
    response = secured.roost("generate", "small", "Hello", "--max-tokens", "1", "--timeout", "60", shows="client")  # as soon as it runs
    assert response.returncode == 0, response.stderr
    started = re.search(r"metrics_port=(\d+)", (secured.folder / "coordinator.log").read_text())
    assert started is not None
    token = (secured.folder / "operator.token").read_text().strip()
    for shown, status in ((token, 200), ("", 401)):
        with closing(HTTPConnection("127.0.0.1", int(started[1]), timeout=HANG_TIMEOUT_S)) as browser:
            browser.request("GET", "/console/events", headers={"Authorization": f"Bearer {shown}"})
            assert browser.getresponse().status == status


def test_metrics_are_served_over_tls_to_certificate_holders(secured: Secured) -> None:
    response = secured.roost("generate", "small", "Hello", "--max-tokens", "1", "--timeout", "60", shows="client")  # as soon as it runs
    assert response.returncode == 0, response.stderr
    started = re.search(r"metrics_port=(\d+)", (secured.folder / "worker-1.log").read_text())
    assert started is not None
    for shows, status in (("client", 200), ("", 401)):
        trusts = ssl.create_default_context(cafile=secured.folder / "authority.pem")
        if shows:
            trusts.load_cert_chain(secured.folder / f"{shows}.pem", secured.folder / f"{shows}.key")
        with closing(HTTPSConnection("localhost", int(started[1]), timeout=HANG_TIMEOUT_S, context=trusts)) as scraper:
            scraper.request("GET", "/metrics")
            scraped = scraper.getresponse()
            assert (scraped.status, b"roost_build_info" in scraped.read()) == (status, status == 200)


def test_a_gateway_authenticates_to_the_cluster_and_its_clients_need_no_credentials(secured: Secured) -> None:
    port, http_port, folder = free_port(), free_port(), secured.folder
    shown = (f"--cluster-certificate={folder}/gateway-front.pem", f"--cluster-key={folder}/gateway-front.key")
    ports = (f"--http-port={http_port}", f"--port={port}", "--metrics-port=0")
    cluster = (f"--cluster=localhost:{secured.port}", f"--cluster-authority={folder}/authority.pem")
    with (folder / "gateway.log").open("wb") as log:
        process = start("roost.gateway", *ports, *shown, *cluster, log=log, environment=clean_environment())
    try:
        await_port(port, process)
        body = json.dumps({"model": "small", "prompt": "Once upon a time", "max_tokens": 4}).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{http_port}/v1/completions", body, {"Content-Type": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=HANG_TIMEOUT_S) as response:
            assert json.loads(response.read())["usage"]["completion_tokens"] == 4
    finally:
        process.kill()
        process.wait()
