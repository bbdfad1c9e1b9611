"""A running cluster with a `.env`, a proxy, required keys, and containers that its user has added. The last tests change the cluster."""

import base64
import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import httpx
import psutil
import pytest
from hang_timeout import HANG_TIMEOUT_S

from tests.containers import outside_server
from tests.containers.stack import HYBRID, STACK_DEADLINE_S, WORKSPACE, Stack, eventually, run

pytestmark = [pytest.mark.containers, pytest.mark.timeout(STACK_DEADLINE_S), pytest.mark.xdist_group("stack")]

PROXY_LOGIN = "ada:proxy-secret"
SETTINGS = f"""
COMPOSE_PROFILES=alert
ROOST_WORKERS=1
ROOST_GATEWAY_REQUIRE_KEYS=true
ROOST_CATALOGUE=/my-models/models.toml
ROOST_COORDINATOR_POLICY=least-loaded
ROOST_GOSSIP_LOG_FORMAT=json
ROOST_WORKER_PORT=8500
ROOST_WORKER_DISK_BUGDET=20GB
HF_ENDPOINT=http://hub.example.test
HF_TOKEN=hub-secret
HF_HOME=/home/ada/.cache/huggingface
SSL_CERT_FILE=/home/ada/missing.pem
HTTP_PROXY=http://{PROXY_LOGIN}@outside:8000
https_proxy=http://{PROXY_LOGIN}@outside:8000
ALL_PROXY=http://{PROXY_LOGIN}@outside:8000
OTEL_EXPORTER_OTLP_ENDPOINT=http://outside:8000
OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf
"""
CATALOGUE = """
[models.theirs]
engine = "openai"
source = "http://outside:8000/v1#theirs"
size = 0
options = { api_key_env = "PROVIDER_KEY" }
"""
# Prints the HTTP status of each URL, or 0 if nothing answers.
FETCH = """
import http.client, json, sys
def status(url):
    address, _, path = url.removeprefix("http://").partition("/")
    try:
        (connection := http.client.HTTPConnection(address, timeout=10)).request("GET", f"/{path}")
        return connection.getresponse().status
    except OSError:
        return 0
print(json.dumps([status(url) for url in sys.argv[1:]]))
"""
# Prints the gRPC status of a call that every client may make.
CALL = """
import grpc, sys
try:
    grpc.insecure_channel(sys.argv[1]).unary_unary(sys.argv[2])(b"", timeout=60)
    print("OK")
except grpc.RpcError as error:
    print(error.code().name)
"""
METRICS = ("coordinator:9100/metrics", "worker-1:9101/metrics", "sidecar-1:9201/metrics", "gateway:9180/metrics")
CONSOLES = ("coordinator:9100/console/who", "gateway:9180/console/who")
MONITORS = ("prometheus:9090/api/v1/query?query=up", "alertmanager:9093/api/v2/alerts")
PUBLISHED_MONITORS = {"ROOST_PROMETHEUS_PORT": "/api/v1/query?query=up", "ROOST_ALERTMANAGER_PORT": "/api/v2/alerts"}


@pytest.fixture(scope="module")
def stack(engine: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    """The cluster, in a copy of the clone that has the user's files."""
    clone = tmp_path_factory.mktemp("clone")
    shutil.copy(WORKSPACE / HYBRID.file, clone)
    for folder in ("deploy", "examples", "my-models"):
        shutil.copytree(WORKSPACE / folder, clone / folder, ignore=shutil.ignore_patterns("*.gguf"))
    shutil.copy(outside_server.__file__, clone / "my-models")
    (clone / "my-models/models.toml").write_text(CATALOGUE)
    (clone / ".env.workers").write_text(f"PROVIDER_KEY={outside_server.KEY}\n")
    (clone / ".env").write_text(SETTINGS)
    (clone / ".env").chmod(0o600)

    built = Stack()
    spec = replace(HYBRID, file=str(clone / HYBRID.file), ports=(*HYBRID.ports, "ROOST_ALERTMANAGER_PORT"))
    overrides = ("tests/containers/added_containers.yml", "tests/containers/without_grafana.yml")
    stack = replace(built, spec=spec, overrides=overrides, settings={"COMPOSE_ENV_FILES": str(clone / ".env")})
    try:
        built.build()
        stack.start()
        yield stack
    except AssertionError as failure:
        failure.add_note(stack.logs())
        raise
    finally:
        stack.remove()


@pytest.fixture(scope="module")
def key(stack: Stack) -> str:
    return stack.execute("api-keys", "create", "laptop").split()[0]


def from_host(stack: Stack, port: str, path: str, **headers: str) -> httpx.Response:
    return httpx.get(f"http://127.0.0.1:{stack.port(port)}{path}", headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False)


def complete(stack: Stack, key: str) -> httpx.Response:
    url = f"http://127.0.0.1:{stack.port('ROOST_HTTP_PORT')}/v1/completions"
    headers = {"authorization": f"Bearer {key}"} if key else {}
    return httpx.post(url, json={"model": "theirs", "prompt": "Hi"}, headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False)


def in_neighbour(stack: Stack, *command: str) -> subprocess.CompletedProcess[str]:
    return run("docker", "exec", stack.container("neighbour"), *command)


def neighbours_statuses(stack: Stack, *addresses: str) -> list[int]:
    return json.loads(in_neighbour(stack, "python", "-c", FETCH, *(f"http://{each}" for each in addresses)).stdout)


def neighbours_call(stack: Stack, address: str, method: str) -> str:
    return in_neighbour(stack, "python", "-c", CALL, address, method).stdout.strip()


def neighbour_makes_key(stack: Stack, name: str) -> bool:
    return in_neighbour(stack, "roost", "api-keys", "create", name, "--role=operator", "--coordinator=coordinator:9000").returncode == 0


def state_of(stack: Stack) -> dict:
    return json.loads(stack.execute("state", "--json"))


def log_of(stack: Stack, service: str) -> str:
    return stack.compose("logs", "--no-log-prefix", service)


def test_settings_of_every_service_apply(stack: Stack, key: str) -> None:
    assert (complete(stack, "").status_code, complete(stack, key).status_code) == (401, 200)
    assert state_of(stack)["policy"] == "least-loaded"
    assert all(json.loads(line) for line in log_of(stack, "sidecar-1").splitlines())


def test_the_start_names_the_device_and_the_lines_that_have_no_effect(stack: Stack) -> None:
    message = eventually(lambda: ("ROOST_WORKER_DISK_BUDGET" in (log := log_of(stack, "ready")) and log) or None, what="the warnings")
    assert all(word in message for word in ("CPU", "COMPOSE_FILE=docker-compose.nvidia.yml", "roost serve", "ROOST_WORKER_1_PORT"))
    assert message.count(" in .env ") == 2
    assert "secret" not in message


def test_downloads_use_the_proxy_and_nothing_else_does(stack: Stack, key: str) -> None:
    assert complete(stack, key).status_code == 200
    run("docker", "compose", "run", "--rm", "--no-deps", "prepare-models", environment=stack.environment)
    doctor = run("docker", "exec", stack.container("gateway"), "roost", "doctor", "--prometheus=http://prometheus-proxy:9090")
    assert "cannot query" not in doctor.stdout + doctor.stderr
    eventually(lambda: "direct /v1/traces" in log_of(stack, "outside") or None, what="a trace")
    proxied = [line for line in log_of(stack, "outside").splitlines() if line.startswith("proxied")]
    assert proxied
    assert all("hub.example.test" in line and base64.b64encode(PROXY_LOGIN.encode()).decode() in line for line in proxied)


def test_a_neighbour_needs_a_key_for_everything(stack: Stack, key: str) -> None:
    assert not neighbour_makes_key(stack, "intruder")
    assert neighbours_call(stack, "coordinator:9000", "/roost.v1.Scheduler/GetClusterState") == "PERMISSION_DENIED"
    assert neighbours_call(stack, "worker-1:8001", "/roost.v1.Worker/ListModels") == "PERMISSION_DENIED"
    assert neighbours_call(stack, "gateway:9080", "/roost.api.v1.Inference/ListModels") == "UNAUTHENTICATED"
    assert neighbours_call(stack, "sidecar-1:7846", "/roost.v1.Scheduler/GetClusterState") == "UNAVAILABLE"
    assert set(neighbours_statuses(stack, *METRICS, *CONSOLES, *MONITORS)) <= {0, 401, 403}
    url = f"http://gateway:{stack.port('ROOST_HTTP_PORT')}/v1/models"
    with_key = f"from urllib.request import Request, urlopen; urlopen(Request('{url}', headers={{'x-api-key': '{key}'}}))"
    assert in_neighbour(stack, "python", "-c", with_key).returncode == 0


def test_a_neighbour_reaches_no_published_port_and_no_address_of_the_cluster_network(stack: Stack) -> None:
    router = stack.inspect("neighbour", "{{range .NetworkSettings.Networks}}{{.Gateway}}{{end}}")
    published = [f"{router}:{stack.port(name)}/metrics" for name in ("ROOST_CONSOLE_PORT", "ROOST_PROMETHEUS_PORT")]
    proxy = stack.inspect("prometheus-proxy", f'{{{{(index .NetworkSettings.Networks "0-{stack.project}-cluster").IPAddress}}}}')
    assert neighbours_statuses(stack, *published, f"{proxy}:9090/metrics") == [0, 0, 0]


def test_prometheus_reaches_every_service_and_the_host_none_but_the_gateway(stack: Stack) -> None:
    assert stack.roost("state").returncode != 0
    assert from_host(stack, "ROOST_CONSOLE_PORT", "/metrics").status_code == 403
    eventually(lambda: stack.value('sum(up{job=~"roost-.+"})') == len(METRICS) or None, what="a scrape of every service")


@pytest.mark.parametrize("port", PUBLISHED_MONITORS)
def test_the_monitors_take_a_password_and_no_web_page_reads_them(stack: Stack, key: str, port: str) -> None:
    path, password = PUBLISHED_MONITORS[port], {"authorization": f"Bearer {stack.metrics_token}"}
    assert from_host(stack, port, path, **password).status_code == 200
    assert from_host(stack, port, path).status_code == from_host(stack, port, path, authorization=f"Bearer {key}").status_code == 401
    assert from_host(stack, port, path, **password, origin="https://page.example.test").status_code == 403
    assert from_host(stack, port, path, **password, host=f"rebound.example.test:{stack.port(port)}").status_code == 403


@pytest.mark.parametrize(("service", "port"), [("prometheus", 9090), ("alertmanager", 9093), ("prometheus-proxy", 9090)])
def test_the_host_cannot_go_around_the_password(stack: Stack, service: str, port: int) -> None:
    networks = json.loads(stack.inspect(service, "{{json .NetworkSettings.Networks}}"))
    [closed] = [name for name in networks if name.endswith("_monitoring")]
    bridge = "br-" + networks.pop(closed)["NetworkID"][:12]
    assert socket.AF_INET not in {each.family for each in psutil.net_if_addrs().get(bridge, ())}
    for network in networks.values():
        with suppress(httpx.ConnectError):
            assert httpx.get(f"http://{network['IPAddress']}:{port}/metrics", timeout=HANG_TIMEOUT_S, trust_env=False).status_code == 401


def test_prometheus_finds_alertmanager(stack: Stack) -> None:
    [found] = eventually(lambda: stack.prometheus("alertmanagers")["activeAlertmanagers"] or None, what="Alertmanager")
    stack.compose("exec", "-T", "prometheus", "promtool", "check", "healthy", f"--url={found['url'].partition('/api')[0]}")


def test_an_extra_worker_joins_under_the_name_that_prometheus_gives_it(stack: Stack) -> None:
    stack.compose("up", "--detach", "--no-deps", "--no-build", "--scale", "worker=1", "worker")
    [name] = eventually(lambda: {each["node_id"] for each in state_of(stack)["workers"]} - {"worker-1"} or None, what="the extra worker")
    eventually(lambda: stack.value(f'up{{job="roost-worker", instance="{name}"}}') or None, what="a scrape of it")
    stack.compose("rm", "--stop", "--force", "worker")


def test_without_keys_a_neighbour_reaches_every_service_and_manages_none(stack: Stack) -> None:
    settings = Path(stack.environment["COMPOSE_ENV_FILES"])
    settings.write_text(SETTINGS.replace("REQUIRE_KEYS=true", "REQUIRE_KEYS=false"))
    stack.start()
    assert not neighbour_makes_key(stack, "intruder")
    assert neighbours_call(stack, "worker-1:8001", "/roost.v1.Worker/ListModels") == "OK"
    assert set(neighbours_statuses(stack, *METRICS, *CONSOLES, *MONITORS)) == {200}
    assert complete(stack, "").status_code == 200
    assert from_host(stack, "ROOST_CONSOLE_PORT", "/console/who").json()["role"] == "client"
    for path in ("/console/who", "/metrics"):
        assert from_host(stack, "ROOST_CONSOLE_PORT", path, **{"host": "rebound.example.test", "user-agent": "Gecko"}).status_code == 403
