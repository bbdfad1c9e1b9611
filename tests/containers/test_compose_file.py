"""The compose file's guarantees for every service, as Compose parses it."""

import json
import re
import tomllib
from collections.abc import Iterator
from typing import TypedDict, cast

import pytest

from roost.cli.traffic.conversations import SMALL_MODELS
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.prefix import MAX_KEEP_S
from roost.gateway.peers.links import REJOIN_S
from roost.gateway.peers.responses import HAND_OVER_S
from roost.gateway.settings import DEFAULT_DRAIN_TIMEOUT_S
from roost.infra.catalogue_file import read_catalogue
from roost.worker.settings import WorkerSettings
from tests.containers.stack import COORDINATORS, GOSSIP, HYBRID, INIT, JOIN, REPLICATED, SECURE, WORKSPACE, Stack, StackSpec, succeed

pytestmark = [pytest.mark.containers, pytest.mark.xdist_group("compose")]
ONE_SHOT = {"prepare-models", "open-clone", "check-settings", "gateway-metrics", "load"}


class Port(TypedDict):
    host_ip: str
    published: str
    target: int


class Build(TypedDict):
    args: dict[str, str]


class Logging(TypedDict):
    options: dict[str, str]


class Healthcheck(TypedDict):
    test: list[str]


class Wait(TypedDict):
    condition: str


class Volume(TypedDict):
    source: str
    target: str


class Service(TypedDict, total=False):
    """The fields of a Compose service that these tests use."""

    image: str
    command: list[str]
    network_mode: str
    build: Build
    environment: dict[str, str]
    healthcheck: Healthcheck
    ports: list[Port]
    depends_on: dict[str, Wait]
    volumes: list[Volume]
    restart: str
    stop_grace_period: str
    read_only: bool
    cap_drop: list[str]
    cap_add: list[str]
    privileged: bool
    security_opt: list[str]
    logging: Logging
    mem_limit: str
    cpus: float
    pids_limit: int


def read(stack: Stack) -> dict[str, Service]:
    config = json.loads(stack.compose("--profile", "load", "--profile", "observe", "--profile", "alert", "config", "--format", "json"))
    return cast("dict[str, Service]", config["services"])


@pytest.fixture(scope="module")
def hybrid(engine: str) -> dict[str, Service]:
    return read(Stack(HYBRID, "roost-config", [19000, 18001, 18002, 18003, 19090, 17846, 17847, 17848, 18080, 19080, 19180, 19100]))


@pytest.fixture(scope="module")
def gossip(engine: str) -> dict[str, Service]:
    return read(Stack(GOSSIP, "roost-config", [17846, 17847, 17848, 18001, 18002, 18003, 19090, 18080, 19080, 19180]))


@pytest.fixture(params=["hybrid", "gossip"])
def services(request: pytest.FixtureRequest) -> dict[str, Service]:
    """Return the services of each of the 2 compose files."""
    return cast("dict[str, Service]", request.getfixturevalue(request.param))


def published_ports(services: dict[str, Service]) -> dict[str, list[int]]:
    return {name: [int(port["published"]) for port in service["ports"]] for name, service in services.items() if service.get("ports")}


def published(services: dict[str, Service]) -> Iterator[tuple[str, Port]]:
    for name, service in services.items():
        for port in service.get("ports", []):
            yield name, port


GPU, OWN = "docker-compose.gpu.yml", "examples/own-models.compose.yml"


@pytest.mark.parametrize("more", [(), (OWN,), (GPU,), (OWN, GPU), (GPU, "examples/gpu-vllm.compose.yml")], ids="+".join)
@pytest.mark.parametrize("spec", [GOSSIP, HYBRID, REPLICATED, SECURE, INIT, JOIN], ids=lambda spec: spec.file)
@pytest.mark.sweep(3)
def test_the_files_combine_on_an_ordinary_network_with_the_users_folder(engine: str, spec: StackSpec, more: tuple[str, ...]) -> None:
    settings = {"ROOST_ADVERTISE_HOST": "first.test", "ROOST_MODELS_FOLDER": "/data/my models", "ROOST_TAG": ""}
    services = read(Stack(spec, ports=list(range(19000, 19015)), overrides=more, settings=settings))
    [folder] = [volume for volume in services["worker-1"]["volumes"] if volume["target"] == "/my-models"]
    assert (folder["source"], folder["read_only"]) == ("/data/my models", True)
    version = tomllib.loads((WORKSPACE / "pyproject.toml").read_text())["project"]["version"]
    built = {service["image"] for service in services.values() if "build" in service}
    for name, service in services.items():
        assert service.get("network_mode") != "host", name
        if service["image"].startswith("roost-"):
            assert service["pull_policy"] == "never", name
            assert service["image"] in built, name
            assert f":{version}" in service["image"], f"{name} would keep the previous release's image"


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("spec", [GOSSIP, HYBRID], ids=lambda spec: spec.file)
@pytest.mark.sweep(2)
def test_the_chosen_number_of_workers_share_the_machine(engine: str, spec: StackSpec, count: int) -> None:
    services = read(Stack(spec, settings={"ROOST_WORKERS": str(count), "ROOST_WORKER_MEMORY": ""}))
    running = [name for name, service in services.items() if service.get("deploy", {}).get("replicas", 1)]
    assert sum(name.startswith("worker") for name in running) == sum(name.startswith("sidecar") for name in running) == count
    worker = services["worker-1"]
    assert worker["environment"]["ROOST_WORKER_MEMORY"] == "shared"
    assert not worker["environment"].get("ROOST_WORKER_LOCAL_WORKERS")
    assert not {"cpus", "mem_limit"} & worker.keys()


@pytest.mark.parametrize(("more", "count"), [((), 1), ((), 2), ((), 3), ((GPU,), 3)])
@pytest.mark.parametrize("spec", [GOSSIP, HYBRID, REPLICATED], ids=lambda spec: spec.file)
@pytest.mark.sweep(2)
def test_no_pod_is_idle_and_the_gateway_names_only_running_sidecars(
    engine: str, spec: StackSpec, more: tuple[str, ...], count: int
) -> None:
    services = read(Stack(spec, overrides=more, settings={"ROOST_WORKERS": str(count)}))
    running = {name for name, service in services.items() if service.get("deploy", {}).get("replicas", 1)}
    gateway = services["gateway"]
    named = set(re.findall(r"sidecar-\d", f"{gateway['environment']['ROOST_GATEWAY_CLUSTER']} {gateway.get('command')}"))
    sidecars = {name for name in running if name.startswith("sidecar")}
    assert named == (sidecars if spec is GOSSIP else {"sidecar-1"})
    assert {name.replace("pod", "sidecar") for name in running if name.startswith("pod")} <= sidecars
    networks = {service.get("network_mode", "") for service in services.values()}
    assert {mode.removeprefix("service:") for mode in networks if mode.startswith("service:")} <= running


@pytest.mark.parametrize("spec", [HYBRID, REPLICATED], ids=lambda spec: spec.file)
def test_the_example_settings_apply_and_open_only_the_apis(engine: str, spec: StackSpec) -> None:
    example = dict(re.findall(r"^#(\w+)=(.*)$", (WORKSPACE / ".env.example").read_text(), re.MULTILINE))
    del example["COMPOSE_FILE"]
    stack = Stack(spec, settings=example | {"ROOST_REQUIRE_KEYS": "", "ROOST_WORKER_LIMIT": "9g"})
    services = read(stack)
    worker = services["worker-1"]
    assert (worker["environment"]["ROOST_WORKER_MEMORY"], int(worker["mem_limit"])) == ("shared:12GB", 9 << 30)
    assert worker["cpus"] == 2
    opened = {int(port["published"]) for _, port in published(services) if port["host_ip"] != "127.0.0.1"}
    assert opened == {stack.port("ROOST_HTTP_PORT"), stack.port("ROOST_GRPC_PORT")}
    assert services["gateway"]["environment"]["ROOST_GATEWAY_REQUIRE_KEYS"] == "true"


def test_workers_report_to_every_coordinator_and_all_agree_through_the_same_etcd(engine: str) -> None:
    services = read(Stack(REPLICATED, "roost-config"))
    assert len({services[name]["environment"]["ROOST_COORDINATOR_ETCD"] for name in COORDINATORS}) == 1
    for worker in ("worker", "worker-1", "worker-2", "worker-3"):
        environment = services[worker]["environment"]
        further = environment["ROOST_WORKER_FURTHER_COORDINATORS"].split(",")
        assert [environment["ROOST_WORKER_COORDINATOR_HOST"], *(address.removesuffix(":9000") for address in further)] == list(COORDINATORS)
    assert {port["host_ip"] for _, port in published(services)} == {"127.0.0.1"}


def test_every_server_in_the_secure_cluster_presents_its_own_certificate(engine: str) -> None:
    services = {name: service for name, service in read(Stack(SECURE, "roost-config")).items() if name not in {*ONE_SHOT, "ready"}}
    services = {name: service for name, service in services.items() if not name.endswith("-proxy")}
    listening = {name: service for name, service in services.items() if service["image"].startswith(("roost-coordinator", "roost-worker"))}
    listening |= {name: service for name, service in services.items() if service["image"].startswith(("roost-gossip", "roost-gateway"))}
    keys = set()
    for name, service in listening.items():
        assert service["environment"]["ROOST_TLS_AUTHORITY"], name
        assert "true" not in {value for key, value in service["environment"].items() if key.endswith("_INSECURE")}, name
        assert "true" in {value for key, value in service["environment"].items() if key.endswith("_METRICS_TLS")}, name
        assert service["depends_on"]["certificates"]["condition"] == "service_completed_successfully", name
        keys |= {volume["source"] for volume in service["volumes"] if volume["target"] == "/certs"}
    assert len(listening) == len(keys) == 8


def test_every_published_port_can_be_moved(hybrid: dict[str, Service], gossip: dict[str, Service]) -> None:
    workers = {f"worker-{number}": [18000 + number] for number in (1, 2, 3)}
    pods = {f"pod-{number}": [18000 + number, 17845 + number] for number in (1, 2, 3)}
    watching = {"gateway": [18080, 19080, 19180], "prometheus-proxy": [19090], "grafana-proxy": [3000], "alertmanager-proxy": [9093]}
    sidecars = {f"sidecar-{number}": [17845 + number] for number in (1, 2, 3)}
    assert published_ports(hybrid) == {"coordinator": [19000, 19100]} | workers | sidecars | watching
    assert published_ports(gossip) == pods | watching


def test_every_published_port_is_on_loopback(services: dict[str, Service]) -> None:
    assert {port["host_ip"] for _, port in published(services)} == {"127.0.0.1"}


def test_without_a_coordinator_a_worker_and_its_sidecar_share_a_network_and_their_name(gossip: dict[str, Service]) -> None:
    assert "coordinator" not in gossip
    for number in (1, 2, 3):
        worker, sidecar, pod = (gossip[f"{kind}-{number}"] for kind in ("worker", "sidecar", "pod"))
        assert worker["network_mode"] == sidecar["network_mode"] == f"service:pod-{number}"
        assert worker["environment"]["ROOST_WORKER_NODE_ID"] == sidecar["environment"]["ROOST_GOSSIP_NODE_ID"] == f"worker-{number}"
        assert worker["environment"]["ROOST_WORKER_COORDINATOR_HOST"] == ""
        advertised = {worker["environment"]["ROOST_WORKER_ADVERTISE"], sidecar["environment"]["ROOST_GOSSIP_GRPC_ADVERTISE"]}
        assert advertised == {f"127.0.0.1:{port['published']}" for port in pod["ports"]}
        within = {worker["environment"]["ROOST_WORKER_PEER_ADDRESS"], sidecar["environment"]["ROOST_GOSSIP_GRPC_PEER_ADDRESS"]}
        assert within == {
            f"{name}:{port['target']}" for name, port in zip(pod["networks"]["default"]["aliases"], pod["ports"], strict=True)
        }


def test_each_worker_reports_to_the_coordinator_and_to_a_sidecar_and_clients_know_both(hybrid: dict[str, Service]) -> None:
    for number in (1, 2, 3):
        worker, sidecar = hybrid[f"worker-{number}"], hybrid[f"sidecar-{number}"]
        assert worker["environment"]["ROOST_WORKER_COORDINATOR_HOST"] == "coordinator"
        assert worker["environment"]["ROOST_WORKER_SIDECAR"] == f"sidecar-{number}:7846"
        assert worker["environment"]["ROOST_WORKER_NODE_ID"] == sidecar["environment"]["ROOST_GOSSIP_NODE_ID"]
        assert sidecar["environment"]["ROOST_GOSSIP_GRPC_ADVERTISE"] == f"127.0.0.1:{sidecar['ports'][0]['published']}"
        assert sidecar["environment"]["ROOST_GOSSIP_GRPC_PEER_ADDRESS"] == worker["environment"]["ROOST_WORKER_SIDECAR"]
    assert hybrid["gateway"]["environment"]["ROOST_GATEWAY_CLUSTER"].startswith("roost://coordinator:9000/sidecar-1:7846")


def test_the_demo_load_goes_through_the_gateway(services: dict[str, Service]) -> None:
    assert f"--gateway=http://gateway:{services['gateway']['ports'][0]['target']}" in services["load"]["command"]
    assert services["load"]["depends_on"]["gateway"]["condition"] == "service_healthy"


def test_a_worker_advertises_the_port_that_is_published(hybrid: dict[str, Service]) -> None:
    for number in (1, 2, 3):
        worker = hybrid[f"worker-{number}"]
        assert worker["environment"]["ROOST_WORKER_ADVERTISE"] == f"127.0.0.1:{worker['ports'][0]['published']}"
        assert worker["environment"]["ROOST_WORKER_PORT"] == str(worker["ports"][0]["target"])
        assert worker["environment"]["ROOST_WORKER_PEER_ADDRESS"] == f"worker-{number}:{worker['ports'][0]['target']}"
        assert worker["healthcheck"]["test"][-1] == f"127.0.0.1:{worker['ports'][0]['target']}"


def test_plain_up_includes_the_dashboards(engine: str) -> None:
    assert {"prometheus", "grafana"} <= set(Stack().compose("config", "--services").split())


def test_extra_workers_need_no_port_and_no_number(hybrid: dict[str, Service]) -> None:
    assert not hybrid["worker"].get("ports")
    assert not {"ROOST_WORKER_NODE_ID", "ROOST_WORKER_ADVERTISE"} & hybrid["worker"]["environment"].keys()


def test_user_models_replace_the_default_ones(engine: str) -> None:
    files = ("--file", "docker-compose.yml", "--file", "examples/own-models.compose.yml")
    services = json.loads(succeed("docker", "compose", *files, "config", "--format", "json"))["services"]
    assert "prepare-models" not in services
    for name in ("worker", "worker-1", "worker-2", "worker-3"):
        assert services[name]["environment"]["ROOST_WORKER_MODELS"] == "/my-models/models.toml"
        assert "/my-models" in {volume["target"] for volume in services[name]["volumes"]}


@pytest.mark.parametrize(("more", "catalogue"), [((), "gpu.toml"), (("--file", "examples/gpu-vllm.compose.yml"), "gpu-vllm.toml")])
def test_one_worker_gets_all_gpus_and_no_total_memory_limit(engine: str, more: tuple[str, ...], catalogue: str) -> None:
    files = ("--file", "docker-compose.yml", "--file", "docker-compose.gpu.yml", *more)
    services = json.loads(succeed("docker", "compose", *files, "config", "--format", "json"))["services"]
    assert {name for name in services if name.startswith(("worker", "sidecar"))} == {"sidecar-1", "worker-1"}
    worker = services["worker-1"]
    assert worker["deploy"]["resources"]["reservations"]["devices"] == [{"driver": "nvidia", "count": -1, "capabilities": ["gpu"]}]
    assert worker["environment"]["ROOST_WORKER_MEMORY"] == "0"
    assert not any(volume.get("read_only") for volume in worker["volumes"] if volume["source"] == "models")
    for name in ("coordinator", "sidecar-1", "worker-1"):
        assert str(WORKSPACE / "examples" / catalogue) in {volume["source"] for volume in services[name]["volumes"]}


def test_the_gpu_catalogue_has_the_built_in_models_that_the_readme_and_the_load_generator_call() -> None:
    offered = read_catalogue(WORKSPACE / "examples/gpu.toml", "ROOST_GPU_MODELS")
    assert [offered.get(name).source for name in SMALL_MODELS] == [builtin_catalogue().get(name).source for name in SMALL_MODELS]
    assert {"qwen3-small", "qwen3-4b", "qwen3-8b"} <= set(offered.names)


def test_nothing_runs_with_more_privileges_than_it_needs(services: dict[str, Service]) -> None:
    for name, service in services.items():
        assert service.get("read_only") is True, name
        assert service.get("cap_drop") == ["ALL"], name
        assert "cap_add" not in service or (name in {"open-clone", "check-settings"} and service["network_mode"] == "none"), name
        assert "privileged" not in service, name
        assert service.get("security_opt") == ["no-new-privileges:true"], name


def test_every_service_but_the_workers_has_resource_limits(services: dict[str, Service]) -> None:
    for name, service in services.items():
        if name.startswith("worker"):
            continue
        assert int(service["mem_limit"]) <= 4 << 30, name
        assert 0 < float(service["cpus"]) <= 1, f"{name}: Docker rejects more CPUs than the machine has"
        assert 0 < int(service["pids_limit"]) <= 256, name
        assert service["logging"]["options"]["max-size"], name


def test_services_restart_and_one_shots_do_not(services: dict[str, Service]) -> None:
    assert {name for name, service in services.items() if service["restart"] == "no"} == ONE_SHOT
    assert all(service["restart"] == "unless-stopped" for name, service in services.items() if name not in ONE_SHOT)


def waits_of(services: dict[str, Service]) -> dict[str, dict[str, str]]:
    return {name: {other: how["condition"] for other, how in service.get("depends_on", {}).items()} for name, service in services.items()}


def test_only_the_announcement_waits_for_the_download_and_it_does_not_wait_for_the_dashboards(services: dict[str, Service]) -> None:
    waits = waits_of(services)
    assert [name for name, others in waits.items() if "prepare-models" in others] == ["ready"]
    assert waits["ready"].keys() - {"coordinator", "alertmanager"} == {"gateway", "worker-1", "prepare-models", "check-settings"}


def grace_period_s(service: Service) -> int:
    parts = re.findall(r"(\d+)([hms])", service["stop_grace_period"])
    return sum(int(number) * {"h": 3600, "m": 60, "s": 1}[unit] for number, unit in parts)


def test_a_gateway_is_not_killed_before_its_drain_timeout(services: dict[str, Service]) -> None:
    assert grace_period_s(services["gateway"]) > DEFAULT_DRAIN_TIMEOUT_S + REJOIN_S + HAND_OVER_S


def test_a_worker_is_not_killed_before_it_has_kept_its_conversations(services: dict[str, Service]) -> None:
    assert grace_period_s(services["worker-1"]) > WorkerSettings().finish_timeout_s + MAX_KEEP_S


def test_third_party_images_are_pinned(services: dict[str, Service]) -> None:
    for name, service in services.items():
        if not service["image"].startswith("roost-"):
            assert re.search(r":v?\d+\.\d+\.\d+$", service["image"]), name
    bases = set(re.findall(r"^FROM (python\S*)", (WORKSPACE / "Dockerfile").read_text(), re.MULTILINE))
    assert bases == {"python:3.15-slim-trixie"}


def test_no_image_is_built_with_a_model(services: dict[str, Service]) -> None:
    extras = {name: service["build"]["args"].get("EXTRAS", "") for name, service in services.items() if "build" in service}
    assert not {name for name, wanted in extras.items() if "demo" in wanted.split(",")}
    assert len({service["image"] for name, service in services.items() if name.startswith("worker-")}) == 1
