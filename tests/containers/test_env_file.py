"""What each service of each cluster gets from `.env`, as Compose parses it."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from roost.cli.compose.fixed_settings import FIXED_SETTINGS
from tests.containers.stack import GOSSIP, HYBRID, INIT, JOIN, NVIDIA, REPLICATED, SECURE, WORKSPACE, Stack, StackSpec, run

pytestmark = [pytest.mark.containers, pytest.mark.xdist_group("compose"), pytest.mark.usefixtures("engine")]

GPU = "docker-compose.gpu.yml"
every_cluster = pytest.mark.parametrize("spec", [HYBRID, GOSSIP, REPLICATED, SECURE, INIT, JOIN], ids=lambda spec: spec.file)
with_and_without_gpu = pytest.mark.parametrize("more", [(), (GPU,)], ids=["cpu", "gpu"])
DOCUMENTED = set(re.findall(r"\| `(ROOST_\w+)` \|", (WORKSPACE / "docs/reference/configuration.md").read_text()))
SERVICES = {"COORDINATOR": r"coordinator(-\d)?", "GATEWAY": "gateway", "GOSSIP": r"sidecar-\d", "WORKER": r"worker(-\d)?"}


def environment_with(folder: Path, spec: StackSpec, settings: dict[str, str], more: tuple[str, ...] = ()) -> dict[str, str]:
    """Return an environment in which Compose reads `settings` from a file, and not from the shell."""
    settings = {"ROOST_ADVERTISE_HOST": "first.test", **settings}
    (folder / ".env").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    environment = Stack(spec, overrides=more, settings={"COMPOSE_ENV_FILES": str(folder / ".env")}).environment
    return {name: value for name, value in environment.items() if name not in settings}


def services_with(folder: Path, spec: StackSpec, settings: dict[str, str], more: tuple[str, ...] = ()) -> dict[str, Any]:
    command = ("docker", "compose", "--profile=load", "--profile=alert", "config", "--format=json")
    done = run(*command, environment=environment_with(folder, spec, settings, more))
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout)["services"]


def named(services: dict[str, Any], pattern: str) -> set[str]:
    return {name for name in services if re.fullmatch(pattern, name)}


@with_and_without_gpu
@every_cluster
@pytest.mark.sweep(2)
def test_every_documented_setting_reaches_its_service_unless_the_start_explains_it(
    tmp_path: Path, spec: StackSpec, more: tuple[str, ...]
) -> None:
    settings = {name: f"value-of-{name}" for name in DOCUMENTED} | {"ROOST_GATEWAY_REQUIRE_KEYS": "yes"}
    services = services_with(tmp_path, spec, settings, more)
    derived = {"ROOST_WORKER_MEMORY"} if more else set()  # the GPU file makes it the budget for RAM
    for variable in DOCUMENTED - derived:
        for name in named(services, SERVICES.get(variable.split("_")[1], SERVICES["WORKER"])):
            is_passed_on = settings[variable] in (services[name]["environment"].get(variable) or "")
            assert is_passed_on != (variable in FIXED_SETTINGS), (name, variable)


@with_and_without_gpu
@every_cluster
@pytest.mark.sweep(5)
def test_a_secret_reaches_only_the_services_that_need_it(tmp_path: Path, spec: StackSpec, more: tuple[str, ...]) -> None:
    downloaders = r"worker(-\d)?|prepare-models"
    needs = {
        **dict.fromkeys(("HF_TOKEN", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "http_proxy", "https_proxy", "all_proxy"), downloaders),
        "ROOST_DATABASE": SERVICES["COORDINATOR"],
        "OTEL_EXPORTER_OTLP_HEADERS": "|".join(SERVICES.values()),
        "ROOST_JOIN": "join",
        "GRAFANA_ADMIN_PASSWORD": "grafana",
        "ROOST_API_KEY": "load",
        "POSTGRES_PASSWORD": "",
    }
    services = services_with(tmp_path, spec, {name: f"<{name}>" for name in needs}, more)
    for variable, pattern in needs.items():
        holders = {name for name, service in services.items() if f"<{variable}>" in json.dumps(service | {"build": None})}
        assert holders == named(services, pattern), variable


def test_builds_get_the_proxy_and_unset_variables_are_not_passed_on_as_empty(tmp_path: Path) -> None:
    """An empty variable would hide the proxy of Docker's own config.json, and is a value for settings such as --plans."""
    services = services_with(tmp_path, SECURE, {"HTTPS_PROXY": "http://proxy.test"})
    builds = [service["build"]["args"] for service in services.values() if "build" in service]
    assert {(args["HTTPS_PROXY"], args.get("ALL_PROXY")) for args in builds} == {("http://proxy.test", None)}
    assert "ALL_PROXY" not in services["worker-1"]["environment"]
    assert "ROOST_COORDINATOR_PLANS" not in services["coordinator"]["environment"]


@pytest.mark.parametrize(
    ("settings", "has_keys"),
    [
        ({}, False),
        ({"ROOST_GATEWAY_REQUIRE_KEYS": "True"}, True),
        ({"ROOST_REQUIRE_KEYS": "1"}, True),
        ({"ROOST_LISTEN": "[::]"}, True),
        ({"ROOST_LISTEN": "0.0.0.0", "ROOST_REQUIRE_KEYS": "false"}, False),
    ],
)
@pytest.mark.parametrize("spec", [HYBRID, GOSSIP, REPLICATED, NVIDIA], ids=lambda spec: spec.file)
@pytest.mark.sweep(5)
def test_every_server_checks_its_callers_or_is_out_of_reach(
    tmp_path: Path, spec: StackSpec, settings: dict[str, str], *, has_keys: bool
) -> None:
    services = services_with(tmp_path, spec, settings)
    assert (services["gateway"]["environment"]["ROOST_GATEWAY_REQUIRE_KEYS"].lower() in {"true", "1"}) == has_keys
    for name in named(services, "|".join(SERVICES.values())):
        environment = services[name]["environment"]
        assert environment["ROOST_TRUSTED_NETWORK"], name
        assert not any(variable.endswith("_INSECURE") and value for variable, value in environment.items()), name
        assert any(variable.endswith("_OWNER_ONLY") for variable in environment) != has_keys, name
    for name in named(services, "(prometheus|grafana|alertmanager)(-proxy)?"):
        closed = {"monitoring"} if name == "grafana" else {"cluster", "monitoring"}
        assert set(services[name]["networks"]) == (closed if has_keys else {"cluster", "default", "monitoring"}), name
    for name in named(services, "prometheus|alertmanager"):
        assert any(word.startswith(f"--web.listen-address={name}-private:") for word in services[name]["command"]), name
        assert ("extra_hosts" in services[name]) != has_keys, name
    for name in named(services, r"etcd-\d"):
        assert set(services[name]["networks"]) == {"etcd"}, name


@pytest.mark.parametrize("password", ["", "chosen"])
def test_grafana_takes_no_password_but_one_that_the_user_chose(tmp_path: Path, password: str) -> None:
    environment = services_with(tmp_path, HYBRID, {"GRAFANA_ADMIN_PASSWORD": password})["grafana"]["environment"]
    assert environment["GF_SECURITY_ADMIN_PASSWORD"] == password
    for switch in ("GF_AUTH_DISABLE_LOGIN", "GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION"):
        assert environment.get(switch) == (None if password else "true")


@pytest.mark.parametrize("spec", [SECURE, INIT], ids=lambda spec: spec.file)
def test_the_secure_clusters_monitors_are_always_out_of_reach(tmp_path: Path, spec: StackSpec) -> None:
    services = services_with(tmp_path, spec, {"ROOST_REQUIRE_KEYS": "false"})
    assert set(services["grafana"]["networks"]) == {"monitoring"}
    assert "--web.listen-address=prometheus-private:9090" in services["prometheus"]["command"]
    assert "extra_hosts" not in services["prometheus"]


def test_an_overrides_own_env_file_still_applies(tmp_path: Path) -> None:
    (tmp_path / "mine.env").write_text("ROOST_WORKER_SLOTS=2\n")
    (tmp_path / "override.yml").write_text(f"services: {{worker-1: {{env_file: [{tmp_path / 'mine.env'}]}}}}")
    assert services_with(tmp_path, HYBRID, {}, (str(tmp_path / "override.yml"),))["worker-1"]["environment"]["ROOST_WORKER_SLOTS"] == "2"


@pytest.mark.parametrize(
    ("variable", "value", "fix"),
    [("ROOST_WORKERS", "4", "1-2-or-3"), ("ROOST_LISTEN", "localhost", "127.0.0.1"), ("ROOST_REQUIRE_KEYS", "ja", "true")],
)
def test_a_value_that_compose_cannot_use_fails_with_its_name_and_the_fix(tmp_path: Path, variable: str, value: str, fix: str) -> None:
    done = run("docker", "compose", "config", environment=environment_with(tmp_path, HYBRID, {variable: value}))
    assert done.returncode != 0
    assert variable in done.stderr
    assert fix in done.stderr


@with_and_without_gpu
@every_cluster
@pytest.mark.sweep(2)
def test_one_variable_makes_every_service_pull_its_image(tmp_path: Path, spec: StackSpec, more: tuple[str, ...]) -> None:
    services = services_with(tmp_path, spec, {"ROOST_REGISTRY": "registry.test/team"}, more)
    for name, service in services.items():
        assert service["pull_policy"] == "missing", name
        assert "roost-" not in service["image"] or service["image"].startswith("registry.test/team/roost-"), name


def test_the_gpu_line_is_one_file_name_that_keeps_the_load_generator(tmp_path: Path) -> None:
    alone, overlaid = services_with(tmp_path, NVIDIA, {}), services_with(tmp_path, HYBRID, {}, (GPU,))
    assert alone.keys() == overlaid.keys() >= {"load"}
    assert alone["worker-1"]["deploy"] == overlaid["worker-1"]["deploy"]
    assert alone["worker-1"]["volumes"] == overlaid["worker-1"]["volumes"]
    assert alone["sidecar-1"]["environment"]["ROOST_GOSSIP_SEEDS"] == ""
