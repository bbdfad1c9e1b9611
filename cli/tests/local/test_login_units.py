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


def test_a_login_keeps_the_variables_of_gpus_and_proxies_unless_they_hold_a_secret():
    kept = dict.fromkeys(("GGML_VK_VISIBLE_DEVICES", "HSA_OVERRIDE_GFX_VERSION", "VK_DRIVER_FILES", "LD_LIBRARY_PATH", "https_proxy"), "1")
    secrets = {"NVIDIA_API_KEY": "secret", "HTTP_PROXY": "http://u:secret@proxy"}
    agent = plistlib.loads(launchd_agent(["/bin/roost"], kept | secrets, "/Users/u/Documents/a", "/Users/u").encode())
    assert (agent["EnvironmentVariables"], agent["WorkingDirectory"]) == (kept, "/Users/u")
