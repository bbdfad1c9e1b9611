"""Both planes take a preset's start time as a guess, and a load time from before a worker's restart as a measurement."""

import json
import sys
import time

import pytest
from fork_server import run
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from server_worker import STAND_IN

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("plane", ["coordinator", "gossip"])
@pytest.mark.sweep(1)
def test_a_scheduler_uses_the_presets_start_time_until_one_is_measured_even_before_a_restart(make_cluster, tmp_path, plane):
    models, command = tmp_path / "models.toml", json.dumps([sys.executable, "-I", "-S", STAND_IN, "{port}"])
    models.write_text(f'[models.a]\npreset = "vllm"\ncommand = {command}\nsize = "100MB"\n')
    cluster, flags = make_cluster(models_file=models, policy="expected-wait"), ["--models-dir", str(tmp_path / "files")]
    if plane == "gossip":
        flags += ["--coordinator-host", "", "--sidecar", cluster.start_sidecar("w")]

    def roost(*words):
        return json.loads(run("roost.cli", *words, "--json", "--coordinator", scheduler, environment=clean_environment()).stdout or "{}")

    def start_and_explain(name):
        """Start the worker and a scheduler that has learned nothing. Return the wait that it expects."""
        nonlocal scheduler
        if plane == "gossip":
            scheduler = cluster.start_sidecar(name)
        else:
            cluster.start_coordinator()
        cluster.start_worker("w", *flags)
        until = time.monotonic() + HANG_TIMEOUT_S
        while "estimated_wait_time" not in (decision := roost("schedule", "a")):
            assert time.monotonic() < until, decision
        (explained,) = roost("explain", decision["request_id"])["decisions"]
        return explained["decision"]["estimated_wait_time"]

    scheduler = cluster.address
    assert 50 <= start_and_explain("first") <= 120
    assert "DEADLINE_IMPOSSIBLE" in json.dumps(roost("generate", "a", "Hello", "--timeout", "10"))
    assert "DEADLINE_IMPOSSIBLE" not in json.dumps(roost("generate", "a", "Hello", "--timeout", "45"))
    until = time.monotonic() + HANG_TIMEOUT_S
    while not list(tmp_path.glob("files/measured/loads/*.json")):
        assert time.monotonic() < until
        time.sleep(0.05)
    cluster.workers["w"].terminate()
    cluster.workers["w"].wait(HANG_TIMEOUT_S)
    if plane == "coordinator":
        cluster.kill("coordinator")
    assert 0 < start_and_explain("second") < 30
