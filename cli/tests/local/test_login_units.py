import plistlib
import shutil
import subprocess

import pytest
from local_cluster import clean_environment
from serve_process import ROOST

from roost.cli.local.login_units import launchd_agent

VARIABLES = {"OLLAMA_MODELS": "/disk 2/models", "HF_TOKEN": "secret", "ROOST_COORDINATOR_DATABASE": "postgresql://u:secret@db/roost"}


@pytest.fixture
def unit(tmp_path):
    (tmp_path / "my 100% $models").mkdir()
    command = [*ROOST, "serve", "my 100% $models", "hf:o/r:Q8_0", "--port=0", "--idle-unload=never", "--allow-pull", "--print-unit"]
    return subprocess.run(
        command,
        cwd=tmp_path,
        env=clean_environment() | VARIABLES | {"ROOST_GATEWAY_REQUIRE_KEYS": "1"},
        capture_output=True,
        text=True,
        check=True,
    ).stdout


def test_the_unit_has_the_arguments_and_the_stores_but_no_secret(unit, tmp_path):
    [start] = [line for line in unit.splitlines() if line.startswith("ExecStart=")]
    assert start.endswith(f'serve "{tmp_path}/my 100%% $$models" hf:o/r:Q8_0 --port=0 --idle-unload=never --allow-pull')
    assert 'Environment="OLLAMA_MODELS=/disk 2/models"' in unit
    assert {"Environment=ROOST_GATEWAY_REQUIRE_KEYS=1", f"WorkingDirectory=-{tmp_path}"} <= set(unit.splitlines())
    assert "secret@" not in unit
    assert "HF_TOKEN=" not in unit


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="not installed: systemd-analyze")
def test_systemd_accepts_the_unit(unit, tmp_path):
    (tmp_path / "roost.service").write_text(unit)
    verify = ["systemd-analyze", "--user", "verify", tmp_path / "roost.service"]
    done = subprocess.run(verify, env=clean_environment() | {"XDG_RUNTIME_DIR": str(tmp_path)}, capture_output=True, text=True, check=False)
    assert (done.returncode, "roost.service" in done.stderr) == (0, False), done.stderr


def test_the_launchd_agent_starts_at_login():
    agent = plistlib.loads(launchd_agent(["/bin/roost", "serve", "<a & b>"], VARIABLES, "/work", "/Users/u").encode())
    assert (agent["ProgramArguments"][-1], agent["RunAtLoad"]) == ("<a & b>", True)
    assert agent["EnvironmentVariables"] == {"OLLAMA_MODELS": "/disk 2/models"}
