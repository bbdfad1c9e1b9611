"""The manual's variables and a stored .env reach Compose's services. No test needs Docker's engine."""

import json
import os
import shutil
import subprocess

import pytest
from hang_timeout import HANG_TIMEOUT_S
from stored_releases import FIXTURES, ROOT

DEFAULT = ("docker-compose.yml",)
JOIN = ("docker-compose.join.yml",)
VLLM = (*DEFAULT, "docker-compose.gpu.yml", "examples/gpu-vllm.compose.yml")
# The variables that reach a service under their own names: the files, the service, and the variable.
PASSED_ON = [
    *((DEFAULT, service, name) for service in ("worker-1", "worker", "prepare-models") for name in ("HF_ENDPOINT", "HF_TOKEN")),
    *((JOIN, "worker-1", name) for name in ("HF_ENDPOINT", "HF_TOKEN", "ROOST_WORKER_KEEP_CONVERSATIONS")),
    (DEFAULT, "worker-1", "ROOST_WORKER_KEEP_CONVERSATIONS"),
    (DEFAULT, "worker-1", "ROOST_WORKER_MEMORY"),
    (DEFAULT, "load", "ROOST_API_KEY"),
    (JOIN, "join", "ROOST_JOIN"),
    (VLLM, "worker-1", "VLLM_TAG"),
]


@pytest.fixture
def clone(tmp_path):
    """Copy what Compose reads, so that a test can write its own .env."""
    if not shutil.which("docker") or subprocess.run(["docker", "compose", "version"], capture_output=True, check=False).returncode:
        pytest.skip("docker compose is not installed")
    for folder in ("deploy/docker", "examples"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    for path in ROOT.glob("docker-compose*.yml"):
        shutil.copy(path, tmp_path)
    return tmp_path


def services_of(clone, *options, **variables):
    environment = {name: os.environ[name] for name in ("PATH", "HOME", "DOCKER_CONFIG") if name in os.environ} | variables
    command = ["docker", "compose", *options, "config", "--format=json"]
    done = subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["services"]


@pytest.mark.slow
@pytest.mark.parametrize("place", [".env", "shell"])
@pytest.mark.parametrize(("files", "service", "name"), PASSED_ON, ids=lambda value: value if isinstance(value, str) else value[-1])
@pytest.mark.sweep(4)
def test_a_variable_reaches_its_service(clone, place, files, service, name):
    variables = {"ROOST_ADVERTISE_HOST": "192.0.2.11", name: "7GB"}
    if place == ".env":
        (clone / ".env").write_text("".join(f"{key}={value}\n" for key, value in variables.items()))
        variables = {}
    found = services_of(clone, "--profile=load", *(f"--file={file}" for file in files), **variables)[service]
    received = found.get("environment", {}) | found.get("build", {}).get("args", {})
    assert received.get(name) == "7GB"


@pytest.mark.slow
def test_a_first_machines_env_file_keeps_its_effect(clone):
    shutil.copyfile(FIXTURES / "564f949a/compose/first.env", clone / ".env")
    services = services_of(clone)
    workers = [name for name, each in services.items() if name.startswith("worker") and each.get("deploy", {}).get("replicas", 1)]
    assert workers == ["worker-1"]
    worker = services["worker-1"]
    assert (worker["environment"]["ROOST_WORKER_MEMORY"], worker["cpus"]) == ("8GB", 2)
    assert "/data/models" in [each["source"] for each in worker["volumes"]]
    ports = [port for each in services.values() for port in each.get("ports", ())]
    assert {"8080", "9080", "9443"} <= {port["published"] for port in ports if port.get("host_ip") != "127.0.0.1"}
