"""Follow the manual's Compose pages as they are printed, in clones with a `.env` of their own. The tests run in this order.

Only the project's name, its ports and the first machine's address differ, and Grafana is left out.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest
from example_cluster import needs
from installed_servers import SEARCH_PATH
from manual_pages import DOCS, blocks_of
from tiny_gguf import write_tiny_gguf

from tests.containers.stack import BUILD_DEADLINE_S, INIT, JOIN, OVERRIDES, STACK_DEADLINE_S, WORKSPACE, Stack, eventually, succeed
from tests.containers.stack_client import status_outside

pytestmark = [pytest.mark.containers, pytest.mark.timeout(STACK_DEADLINE_S), pytest.mark.xdist_group("stack")]
GUIDE = "deploy/compose.md"
PORTS = {"8080": "ROOST_HTTP_PORT", "9080": "ROOST_GRPC_PORT", "9180": "ROOST_GATEWAY_CONSOLE_PORT", "9090": "ROOST_PROMETHEUS_PORT"}


class Clone:
    """A copy of the checkout, in which a reader types commands."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self._settings = folder, stack, {}
        for name in succeed("git", "ls-files").splitlines():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(WORKSPACE / name, folder / name, follow_symlinks=False)
        own = ("COMPOSE_FILE", "COMPOSE_ENV_FILES", "ROOST_WORKER_MEMORY")
        self.environment = {name: value for name, value in stack.environment.items() if name not in own} | {"PATH": SEARCH_PATH}

    def put_in_env(self, lines):
        self._settings |= dict(line.split("=", 1) for line in lines.splitlines())
        settings = dict(self._settings)
        if "COMPOSE_FILE" in settings:
            settings["COMPOSE_FILE"] = os.pathsep.join((settings["COMPOSE_FILE"], *OVERRIDES))
        (self.folder / ".env").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))

    def with_own_ports(self, text):
        return re.sub(rf"(?<=127.0.0.1:)({'|'.join(PORTS)})", lambda found: str(self.stack.port(PORTS[found[1]])), text)

    def run(self, commands):
        done = subprocess.run(
            ["bash", "-ec", self.with_own_ports(commands)],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=BUILD_DEADLINE_S,
            check=False,
        )
        assert done.returncode == 0, f"{commands}\n{done.stdout}\n{done.stderr}"
        return done.stdout


def texts_of(page, section):
    return [text for _, text in blocks_of(page, section)]


@pytest.fixture(scope="module")
def clone(engine, models_archive, tmp_path_factory):
    stack = Stack(INIT, overrides=OVERRIDES, settings={"ROOST_ADVERTISE_HOST": "127.0.0.1"})
    clone = Clone(tmp_path_factory.mktemp("clone"), replace(stack, settings={}))
    clone.put_in_env("COMPOSE_FILE=docker-compose.yml")
    try:
        stack.build()
        stack.share_models(models_archive)
        yield clone
    finally:
        stack.remove()


def test_the_first_command_prints_the_message_that_the_guide_shows(clone):
    (_, command), (_, message) = blocks_of(GUIDE)[:2]
    lines = [line.removesuffix("TOKEN") for line in clone.with_own_ports(message).splitlines() if "Grafana" not in line]
    log = clone.folder.parent / f"{clone.stack.project}.log"
    with log.open("wb") as output:
        up = subprocess.Popen(
            ["bash", "-c", command], cwd=clone.folder, env=clone.environment, stdout=output, stderr=output, start_new_session=True
        )
    with up:
        try:
            eventually(lambda: lines[-1] in log.read_text() or up.poll(), what="the ready message")
            assert [line for line in lines if line not in log.read_text()] == [], log.read_text()[-4000:]
        finally:
            with suppress(ProcessLookupError):
                os.killpg(up.pid, signal.SIGKILL)  # unlike Ctrl-C, this leaves the cluster for the next tests


@needs("grpcurl")
def test_the_readers_own_model_answers(clone):
    commands, call = texts_of(GUIDE, "Add your model")
    write_tiny_gguf(clone.folder / "my-models/mine.gguf").chmod(0o644)
    eventually(lambda: "mine" in clone.run(commands.splitlines()[-1]) or None, what="the file is listed")
    [repository] = re.findall(r"hf:(\S+)", commands)
    clone.run(f"docker compose exec gateway roost models set mine aliases={repository}")  # so that the pull needs no hub
    assert "mine" in clone.run(commands)
    assert '"content"' in clone.run(call)


def test_the_references_commands_leave_a_backup_that_can_be_copied_in(clone):
    [commands] = texts_of("reference/compose.md", "Commands and files")
    clone.run(commands)
    [copy_in] = re.findall(r"`(tar -cf .+?)`", (DOCS / "reference/compose.md").read_text())
    clone.run(f"cp roost.backup first.backup; docker compose exec -T gateway rm state/roost.backup; {copy_in}")
    clone.run(f"rm roost.backup; {commands.splitlines()[-1]}; test -s roost.backup; cmp first.backup roost.backup")


def test_the_line_for_a_gpu_gives_one_worker_all_gpus(clone):
    [line] = texts_of(GUIDE, "Use the GPU")
    clone.put_in_env(line)
    try:
        assert "nvidia" in clone.run("docker compose config worker-1")
        assert "worker-2" not in clone.run("docker compose config --services").split()
    finally:
        clone.put_in_env("COMPOSE_FILE=docker-compose.yml")


@pytest.mark.sweep(0)
def test_an_opened_cluster_takes_its_key_sends_test_traffic_and_is_upgraded(clone):
    [memory], [opening] = texts_of(GUIDE, "Memory"), texts_of(GUIDE, "Open it to your network")
    [listen] = re.findall("Put `(.+?)` in `.env`, which", (DOCS / GUIDE).read_text())
    clone.put_in_env(memory + listen)
    key = clone.run(opening).split()[0]
    assert status_outside(clone.stack, "ROOST_HTTP_PORT", "/v1/models") == 401
    assert "12.0 GB" in clone.run("docker compose exec -e COLUMNS=200 gateway roost state")

    [load], [upgrade] = texts_of(GUIDE, "Watch it"), texts_of(GUIDE, "Upgrade")
    clone.put_in_env(f"ROOST_API_KEY={key}\nROOST_LOAD_DURATION=3")
    clone.run(load)
    eventually(lambda: "laptop" in clone.run("docker compose exec gateway roost usage --by key") or None, what="the traffic's usage")
    clone.run(upgrade)
    assert status_outside(clone.stack, "ROOST_HTTP_PORT", "/v1/models", authorization=f"Bearer {key}") == 200


@pytest.mark.skipif(sys.platform != "linux", reason="needs an engine whose bridges belong to this machine")
@pytest.mark.sweep(0)
def test_a_second_machine_without_an_open_port_joins(clone, tmp_path):
    """The second machine is another project with a network of its own. The host's address in a bridge is the first's in a LAN."""
    first_env, start, second_env, join, check = texts_of("deploy/machines.md", "With Compose")
    [example] = re.findall("ROOST_ADVERTISE_HOST=(.+)", first_env)
    network = f"{clone.stack.project}_default"
    address = succeed("docker", "network", "inspect", "--format", "{{(index .IPAM.Config 0).Gateway}}", network).strip()
    clone.put_in_env(first_env.replace(example, address))
    line = clone.run(start).splitlines()[-1]
    shown = second_env.strip().replace(f"{example}:9443", f"{address}:{clone.stack.port('ROOST_JOIN_PORT')}")
    assert f"ROOST_JOIN={line}" == shown.replace("TOKEN", line.split()[-1])

    second = Clone(tmp_path / "second", Stack(JOIN))
    second.put_in_env(f"ROOST_JOIN={line}\nROOST_JOIN_METRICS_PORT={clone.stack.port('ROOST_JOIN_METRICS_PORT')}")
    write_tiny_gguf(second.folder / "my-models/remote.gguf").chmod(0o644)
    with ExitStack() as cleanup:
        cleanup.callback(replace(second.stack, settings={"ROOST_JOIN": line}).remove)
        second.run(join)
        eventually(lambda: '"remote"' in clone.run(check) or None, what="the second machine's model")
