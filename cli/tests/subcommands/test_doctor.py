"""`roost doctor` reports each injected fault, and nothing on a healthy cluster."""

import json
import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc
import pytest
from client_peers import Roost, StandInCluster
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from grpc_health.v1 import health, health_pb2_grpc
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry

from roost.cli.certificates import CertificateSubject, make_authority, sign
from roost.cli.connection import Connection
from roost.cli.doctor.findings import (
    Finding,
    FindingSeverity,
    check_agreement,
    check_engines,
    check_keys,
    check_metrics,
    check_overcommit,
    check_state,
    check_versions,
)
from roost.cli.doctor.monitoring import check_grafana
from roost.cli.doctor.probes import check_reachability, fetch_fingerprints, fetch_versions
from roost.cli.output.tables import residents_text
from roost.client.results import ClusterState, ModelSnapshot, PassedOverWorker, Plane, WorkerSnapshot
from roost.cluster.memory.pools import HOST, MemoryPool
from roost.cluster.worker_state import CacheCounters, CatalogueModel, Liveness, ModelPhase, ModelStatus, WorkerState
from roost.infra.auth.roles import Role
from roost.infra.rpc.server import rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.version import installed_version

NOW = 1_800_000_000.0
GB = 1_000_000_000


def worker(
    name: str = "worker-1",
    *,
    address: str = "10.0.0.1:8001",
    liveness: Liveness = Liveness.LIVE,
    age_s: float = 0.5,
    clock_s: float = 0.0,
    queue: int = 0,
    is_draining: bool = False,
    cache: CacheCounters | None = None,
    ready: str = "",
) -> WorkerSnapshot:
    state = WorkerState(
        name,
        {ready: ModelStatus(ready, ModelPhase.READY)} if ready else {},
        timestamp=NOW - age_s + clock_s,
        address=address,
        slots=4,
        queue_depth=queue,
        is_draining=is_draining,
        memory_capacity_bytes=8 * GB,
        cache=cache,
    )
    return WorkerSnapshot(state, liveness, age_s, 0)


def cluster_of(*workers: WorkerSnapshot, models: tuple[ModelSnapshot, ...] = ()) -> ClusterState:
    active = sum(each.liveness is Liveness.LIVE and not each.state.is_draining for each in workers)
    return ClusterState(0.0, 0, active, 0.0, 0, workers, models, 0, 0, 0, "expected-wait", Plane.CENTRAL, 1)


def model(size: int, *passed_over: PassedOverWorker) -> ModelSnapshot:
    return ModelSnapshot(CatalogueModel("gemma", "llama-server", size), (), (), passed_over)


def assert_problems(found: Iterable[Finding], patterns: list[str]) -> None:
    for finding, pattern in zip(found, patterns, strict=True):
        assert re.search(pattern, finding.problem)


def test_a_healthy_cluster_has_no_findings() -> None:
    healthy = cluster_of(worker(), worker("worker-2", address="10.0.0.2:8001"), models=(model(2 * GB), model(0)))
    assert list(check_state(healthy, NOW)) == []
    assert list(check_agreement({"a": healthy, "b": healthy})) == []
    assert list(check_overcommit(healthy, frozenset({"127.0.0.1"}), 4 * GB)) == []


SECOND = worker("worker-2", address="10.0.0.2:8001")


@pytest.mark.parametrize(
    ("state", "severity", "pattern"),
    [
        (cluster_of(), FindingSeverity.BROKEN, "no worker"),
        (cluster_of(worker(liveness=Liveness.DEAD, age_s=40), SECOND), FindingSeverity.BROKEN, "worker-1 .*dead.* 40 s"),
        (
            cluster_of(replace(worker(), namesake_address="10.0.0.3:8001")),
            FindingSeverity.BROKEN,
            "worker-1.* 10.0.0.3:8001",
        ),
        (cluster_of(worker(is_draining=True), SECOND), FindingSeverity.WARNING, "worker-1 .*drain"),
        (cluster_of(worker(age_s=7)), FindingSeverity.WARNING, "worker-1 .*7.0 s"),
        (cluster_of(worker(clock_s=-3600)), FindingSeverity.WARNING, "worker-1 .*3600 s behind"),
        (cluster_of(worker(address="")), FindingSeverity.BROKEN, "worker-1 .*no address"),
        (cluster_of(worker(), worker("worker-2")), FindingSeverity.BROKEN, "worker-1 and worker-2 .*10.0.0.1:8001"),
        (cluster_of(worker(queue=17)), FindingSeverity.WARNING, "17 .*worker-1.* 4 "),
        (
            cluster_of(worker(), models=(model(9 * GB),)),
            FindingSeverity.BROKEN,
            "gemma.* 9.0 GB.* 8.0 GB",
        ),
        (
            cluster_of(worker(), models=(model(GB, PassedOverWorker("worker-1", "2 loads in a row failed", 3.0)),)),
            FindingSeverity.BROKEN,
            "gemma fails: 2 loads in a row failed",
        ),
        (
            cluster_of(worker(cache=CacheCounters(hits=20, cold_starts=80, evictions=70))),
            FindingSeverity.WARNING,
            "70 .* 100 ",
        ),
    ],
)
def test_each_injected_fault_is_the_only_finding(state: ClusterState, severity: FindingSeverity, pattern: str) -> None:
    [found] = check_state(state, NOW)
    assert found.severity is severity
    assert re.search(pattern, found.problem)
    assert found.fix


def test_workers_that_overcommit_their_machines_memory_are_reported() -> None:
    here = [worker(f"worker-{number}", address=f"127.0.0.1:{number}") for number in range(1, 4)]
    [found] = check_overcommit(cluster_of(*here), frozenset({"127.0.0.1"}), 16 * GB)
    assert re.search("3 workers .* 24.0 GB.* 16.0 GB", found.problem)
    simulated = ModelSnapshot(CatalogueModel("gemma", "simulated", GB, is_simulated=True), (), ())
    assert list(check_overcommit(cluster_of(*here, models=(simulated,)), frozenset({"127.0.0.1"}), 16 * GB)) == []


def test_gpu_memory_is_not_counted_as_overcommitted_ram() -> None:
    here = worker(address="127.0.0.1:1")
    state = replace(here.state, memory_capacity_bytes=90 * GB, pools=(MemoryPool(HOST, 10 * GB), MemoryPool("gpu0", 80 * GB)))
    cluster = cluster_of(replace(here, state=state))
    assert [len(list(check_overcommit(cluster, frozenset({"127.0.0.1"}), ram * GB))) for ram in (16, 8)] == [0, 1]


@pytest.mark.parametrize(
    ("versions", "firing", "patterns"),
    [
        (("1", "1"), (), []),
        (("1",), (), ["Prometheus .* 1 of 2 "]),
        (("1", "1", "2"), (), ["2 of 1, 1 of 2"]),
        (("1", "1"), ("RoostWorkerDead",), ["RoostWorkerDead"]),
    ],
)
def test_missing_metrics_mixed_versions_and_firing_alerts_are_reported(
    versions: tuple[str, ...], firing: tuple[str, ...], patterns: list[str]
) -> None:
    running = [{"service": "worker", "version": version} for version in versions]
    assert_problems(check_metrics(running, firing, 2), patterns)


def test_sidecars_with_different_keys_are_named() -> None:
    assert list(check_keys({"worker-1": "0a", "worker-2": "0a"})) == []
    [found] = check_keys({"worker-2": "0b", "worker-1": "0a"})
    assert "worker-1 0a, worker-2 0b" in found.problem


def test_schedulers_that_disagree_about_workers_are_reported() -> None:
    [found] = check_agreement({"a:1": cluster_of(worker(), SECOND), "b:2": cluster_of(worker())})
    assert re.match("b:2 .*worker-2", found.problem)


async def findings(roost: Roost, *arguments: str) -> tuple[int, list[Finding]]:
    done = await roost("doctor", "--json", *arguments)
    found = json.loads(done.out)["findings"]
    return done.code, [Finding(FindingSeverity(each["weight"]), each["what"], each["do"]) for each in found]


async def test_an_unreachable_scheduler_is_reported_and_the_others_are_checked(
    cluster: StandInCluster, roost: Roost, dead_address: str
) -> None:
    code, found = await findings(roost, "--coordinator", dead_address, "--coordinator", cluster.scheduler.address)
    problems = [each.problem for each in found]
    assert code == 1
    assert any(problem.startswith(f"{dead_address}: ") for problem in problems), problems
    assert any("worker-1 is suspect" in problem for problem in problems), problems


async def test_an_invalid_address_is_a_usage_error_and_not_a_finding(roost: Roost) -> None:
    done = await roost("doctor", "-c", "::1:9000")
    assert (done.code, "[ADDRESS]:PORT for IPv6" in done.err) == (2, True)


async def test_an_unreachable_prometheus_is_reported(cluster: StandInCluster, roost: Roost, dead_address: str) -> None:
    _, found = await findings(roost, "--prometheus", f"http://{dead_address}", "--coordinator", cluster.scheduler.address)
    assert any(f"Prometheus at http://{dead_address}" in each.problem for each in found), found


@contextmanager
def grafana(sources: Mapping[str, object], proxied: Mapping[str, object], token: str = "") -> Iterator[str]:
    """A stand-in for the 2 Grafana API calls that doctor makes: the frontend's data source list, and proxied queries."""
    responses: dict[str, object] = {"/api/frontend/settings": {"datasources": sources}}
    responses |= {f"/api/datasources/proxy/uid/{uid}/api/v1/query": response for uid, response in proxied.items()}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            response = responses.get(self.path.partition("?")[0])
            if token and self.headers["Authorization"] != f"Bearer {token}":
                self.send_error(401)
            elif response is None:
                self.send_error(502)
            else:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps(response).encode())

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002  # the base class's parameter name
            del format, args

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        serving = threading.Thread(target=server.serve_forever, args=(0.05,))
        serving.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            serving.join()


def source(name: str, kind: str = "prometheus", *, is_default: bool = False) -> dict[str, object]:
    return {"uid": f"uid of {name}", "name": name, "type": kind, "isDefault": is_default}


def scraped(workers: int) -> dict[str, object]:
    return {"status": "success", "data": {"result": [{"metric": {"service": "worker"}, "value": [0, "1"]}] * workers}}


LOKI, OTHER, CHOSEN = source("Loki", "loki"), source("A"), source("Prometheus", is_default=True)


@pytest.mark.parametrize(
    ("sources", "proxied", "patterns"),
    [
        ([LOKI, OTHER, CHOSEN], {"uid%20of%20Prometheus": scraped(2)}, []),
        ([LOKI, OTHER, CHOSEN], {"uid%20of%20Prometheus": scraped(0)}, ["source Prometheus .* 0 of 2 "]),
        ([OTHER], {}, ["source A .*502"]),
        ([LOKI], {}, ["URL .*Prometheus"]),
    ],
)
def test_a_broken_grafana_data_source_is_reported(
    sources: list[dict[str, object]], proxied: Mapping[str, object], patterns: list[str]
) -> None:
    with grafana({str(each["name"]): each for each in sources}, proxied) as url:
        assert_problems(check_grafana(url, 2, 5.0), [pattern.replace("URL", url) for pattern in patterns])


def test_a_grafana_that_requires_login_is_sent_a_token() -> None:
    with grafana({"Prometheus": CHOSEN}, {"uid%20of%20Prometheus": scraped(2)}, "secret") as url:
        [found] = check_grafana(url, 2, 5.0)
        assert "GRAFANA_SERVICE_ACCOUNT_TOKEN" in found.fix
        assert check_grafana(url, 2, 5.0, "secret") == []


async def test_an_unreachable_grafana_is_reported(cluster: StandInCluster, roost: Roost, dead_address: str) -> None:
    _, found = await findings(roost, "--grafana", f"http://{dead_address}", "--coordinator", cluster.scheduler.address)
    assert any(f"Grafana at http://{dead_address}" in each.problem for each in found), found


def test_workers_that_run_one_model_differently_are_reported_regardless_of_hardware() -> None:
    def runs(ggml: str, cpu: str) -> dict[str, str]:
        return dict.fromkeys(("gemma", "llama"), f"engine=llamacpp;ggml={ggml};processor={cpu};model=3fa2")

    fingerprints = {"worker-1": runs("0.9.4", "zen4"), "worker-2": runs("0.9.4", "icelake"), "worker-4": {}}
    assert list(check_engines(fingerprints)) == []
    [found] = check_engines({**fingerprints, "worker-3": runs("0.9.5", "zen4")})
    assert re.search(r"gemma, llama .*ggml .*0\.9\.4 .*worker-1 .*worker-2, 0\.9\.5 .*worker-3$", found.problem)


async def test_workers_are_queried_about_the_models_that_they_share_with_others(cluster: StandInCluster, dead_address: str) -> None:
    queried = await cluster.add_worker("worker-1")
    queried.fingerprints = {"gemma": "engine=llamacpp"}
    shares = [worker("worker-1", address=queried.address, ready="gemma"), worker("worker-2", address=dead_address, ready="gemma")]
    others = [worker("worker-3", address=dead_address, ready="llama"), worker("worker-4", address=dead_address)]
    assert await fetch_fingerprints([*shares, *others], None, 5.0) == {"worker-1": queried.fingerprints, "worker-2": {}}


async def test_a_worker_unreachable_from_the_cli_is_reported(dead_address: str) -> None:
    [found] = await check_reachability([worker(address=dead_address)], None, 2.0)
    assert re.fullmatch(f"worker-1 .*{dead_address}: UNAVAILABLE", found.problem)


@pytest.mark.parametrize(
    ("has_moved", "liveness", "count"), [(True, Liveness.LIVE, 0), (False, Liveness.LIVE, 1), (True, Liveness.DEAD, 1)]
)
async def test_a_worker_that_moves_during_the_check_is_not_reported(dead_address, has_moved, liveness, count):
    async def fetch_workers():
        return [worker(address="10.0.0.2:8001" if has_moved else dead_address, liveness=liveness)]

    assert len(await check_reachability([worker(address=dead_address)], None, 2.0, fetch_workers)) == count


def redate(folder: Path, name: str, *, age: timedelta, left: timedelta) -> None:
    """Sign a certificate again, as if it had been issued `age` ago."""
    old, now = x509.load_pem_x509_certificate((folder / f"{name}.pem").read_bytes()), datetime.now(UTC)
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, extensions=list(old.extensions))
    key = serialization.load_pem_private_key((folder / "authority.key").read_bytes(), None)
    new = builder.not_valid_before(now - age).not_valid_after(now + left).sign(key, hashes.SHA256())
    (folder / f"{name}.pem").write_bytes(new.public_bytes(serialization.Encoding.PEM))


@pytest.mark.parametrize(("age_h", "is_reported"), [(8, False), (20, True)], ids=["due for renewal", "overdue"])
async def test_a_one_day_certificate_is_reported_only_if_its_renewal_is_overdue(roost, tmp_path, dead_address, age_h, is_reported) -> None:
    make_authority(tmp_path, "test")
    sign(tmp_path, "test", CertificateSubject(Role.OPERATOR, "anna"), days=1)
    redate(tmp_path, "operator-anna", age=timedelta(hours=age_h), left=timedelta(hours=24 - age_h))
    files = {"authority": "authority.pem", "certificate": "operator-anna.pem", "key": "operator-anna.key"}
    _, found = await findings(roost, *(f"--tls-{flag}={tmp_path / name}" for flag, name in files.items()), "--coordinator", dead_address)
    assert any("operator-anna.pem" in each.problem for each in found) == is_reported


async def test_a_model_file_too_deep_to_be_served_is_reported(roost: Roost, tmp_path: Path, dead_address: str) -> None:
    for name in ("a/b/c/d/served.gguf", "a/b/c/d/e/f/missed.gguf"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_bytes(b"GGUF")
    _, found = await findings(roost, "--models", str(tmp_path), "--coordinator", dead_address)
    assert [name for name in ("served.gguf", "missed.gguf") if any(name in each.problem for each in found)] == ["missed.gguf"]


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_a_worker_of_an_earlier_release_is_reported_without_prometheus(front) -> None:
    earlier = grpc.aio.server()  # a stand-in for release 0.1.0, whose health service sent no version
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), earlier)
    old_worker = worker("old", address=f"127.0.0.1:{earlier.add_insecure_port('127.0.0.1:0')}")
    await earlier.start()
    try:
        async with rpc_server(host="127.0.0.1", port=0, services=[], metrics=GrpcMetrics(CollectorRegistry()), front=front) as server:
            versions = await fetch_versions(Connection([f"127.0.0.1:{server.port}"], None), [old_worker], (), HANG_TIMEOUT_S)
    finally:
        await earlier.stop(None)
    assert list(versions.values()) == [installed_version(), installed_version(), "0.1.0"]
    assert ["0.1.0 on old" in each.problem for each in check_versions(versions)] == [True]
    assert not list(check_versions({"a": "0.2.0", "b": "0.2.0"}))


async def test_expiring_certificates_and_missing_files_are_reported(cluster: StandInCluster, roost: Roost, tmp_path: Path) -> None:
    make_authority(tmp_path / "ca", "test")
    sign(tmp_path / "ca", "test", CertificateSubject(Role.OPERATOR, "anna"), days=3)
    redate(tmp_path / "ca", "operator-anna", age=timedelta(days=87), left=timedelta(days=3))
    (tmp_path / "models.toml").write_text('[models.mine]\nsource = "path:/nowhere/mine.gguf"\nsize = "1GB"\n')
    files = ("--tls-authority", str(tmp_path / "ca/authority.pem"), "--tls-certificate", str(tmp_path / "ca/operator-anna.pem"))
    key = ("--tls-key", str(tmp_path / "ca/operator-anna.key"))
    models = ("--models", str(tmp_path / "models.toml"))
    _, found = await findings(roost, *files, *key, *models, "--coordinator", cluster.scheduler.address)
    problems = [each.problem for each in found]
    assert any("operator-anna.pem" in problem for problem in problems), problems
    assert any(re.search("mine .*/nowhere/mine.gguf", problem) for problem in problems), problems


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (ModelStatus("gemma", ModelPhase.LOADING, GB, ready_in_s=5.0), []),
        (ModelStatus("gemma", ModelPhase.LOADING, GB, ready_in_s=40.0, overdue_s=40.0), []),  # a first load
        (ModelStatus("gemma", ModelPhase.LOADING, GB, ready_in_s=400.0, overdue_s=400.0), ["gemma on worker-1.* 400 s"]),
        (ModelStatus("gemma", ModelPhase.READY, GB, in_flight=4, queued=1, overdue_s=40.0), ["gemma on worker-1"]),
        (ModelStatus("gemma", ModelPhase.READY, GB, in_flight=4, overdue_s=40.0), []),
    ],
)
def test_an_overdue_load_is_reported_and_so_is_a_request_that_holds_up_others(status, expected):
    snapshot = worker()
    snapshot = replace(snapshot, state=replace(snapshot.state, models={"gemma": status}))
    assert_problems(check_state(cluster_of(snapshot), NOW), expected)


@pytest.mark.parametrize("overdue_s", [0.0, 40.0])
def test_the_state_marks_a_silent_replica(overdue_s):
    snapshot, status = worker(), ModelStatus("gemma", ModelPhase.READY, GB, in_flight=4, overdue_s=overdue_s)
    snapshot = replace(snapshot, state=replace(snapshot.state, models={"gemma": status}))
    assert ("overdue" in residents_text(snapshot)) == bool(overdue_s)
