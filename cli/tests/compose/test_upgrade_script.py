"""deploy/upgrade.sh, with a stand-in for Docker. tests/containers upgrades a real cluster."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "deploy/upgrade.sh"
# The running cluster is one of 0.6.0.
DOCKER = """#!/bin/sh
case "$*" in
"inspect "*) echo "ROOST_WORKER_INSECURE=true" ;;
"compose ps --services") printf '%s\\n' $RUNNING ;;
"compose ps --quiet worker") printf '%s\\n' first second ;;
*" up "*) echo "$*" ;;
esac
"""


@pytest.mark.parametrize("has_more", [False, True])
def test_a_move_to_another_network_keeps_alertmanager_and_the_extra_workers(tmp_path: Path, *, has_more: bool) -> None:
    (tmp_path / "docker").write_text(DOCKER)
    (tmp_path / "docker").chmod(0o755)
    environment = {
        "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}",
        "COMPOSE_FILE": "docker-compose.yml",
        "RUNNING": "worker-1 alertmanager worker" if has_more else "worker-1",
    }
    printed = subprocess.run([SCRIPT], env=environment, capture_output=True, text=True, check=True).stdout
    assert "up --detach" in printed
    assert ("--profile alert" in printed) == has_more
    assert ("--scale worker=2" in printed) == has_more


def test_a_rolling_upgrade_replaces_the_gateway_before_the_workers(tmp_path: Path) -> None:
    (tmp_path / "docker").write_text(DOCKER.replace("INSECURE=true", "INSECURE=false"))
    (tmp_path / "docker").chmod(0o755)
    services = ["coordinator", "gateway", "worker-1"]
    environment = {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}", "COMPOSE_FILE": "secure.yml", "RUNNING": " ".join(services)}
    printed = subprocess.run([SCRIPT], env=environment, capture_output=True, text=True, check=True).stdout
    assert [word for word in printed.split() if word in services] == services
