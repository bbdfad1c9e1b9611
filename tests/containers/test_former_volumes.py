"""The volumes of earlier releases' Compose clusters open under today's, with their keys, models and usage."""

import csv
import subprocess
from dataclasses import replace
from functools import partial

import httpx
import pytest
from hang_timeout import HANG_TIMEOUT_S
from tiny_gguf import write_tiny_gguf

from tests.containers.stack import HYBRID, OVERRIDES, STACK_DEADLINE_S, WORKSPACE, Stack, eventually, run
from tests.containers.stack_client import FIRST_MODEL

pytestmark = [pytest.mark.containers, pytest.mark.theory, pytest.mark.timeout(STACK_DEADLINE_S), pytest.mark.xdist_group("stack")]
MODELS = (FIRST_MODEL, "uploaded")


def status_of(stack, model, key):
    url = f"http://127.0.0.1:{stack.port('ROOST_HTTP_PORT')}/v1/completions"
    body = {"model": model, "prompt": "The capital", "max_tokens": 2}
    return httpx.post(url, json=body, headers={"authorization": f"Bearer {key}"}, timeout=HANG_TIMEOUT_S, trust_env=False).status_code


def roost(stack, *arguments):
    done = stack.roost(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def wait_for_usage(run_command, requests):
    def has_all():
        rows = csv.DictReader(run_command("usage", "--key", "laptop", "--csv").splitlines())
        return [int(row["requests"]) for row in rows] == [requests] or None

    eventually(has_all, what=f"{requests} recorded requests")


@pytest.mark.sweep(0)
@pytest.mark.parametrize("release", ["35c4bdde", "564f949a", "cf0d782a"])
def test_keys_models_and_usage_outlive_the_upgrade_without_a_download(engine, tmp_path, release):
    archive = tmp_path / "release.tar"
    if run("git", "-C", str(WORKSPACE), "archive", "--output", str(archive), release).returncode:
        pytest.skip(f"this checkout lacks commit {release}")
    clone = tmp_path / "clone"
    clone.mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", clone], check=True)
    settings = {"ROOST_REQUIRE_KEYS": "true", "ROOST_WORKER_MEMORY": "500MB"}
    overrides = tuple(str(clone / each) for each in OVERRIDES if (clone / each).exists())
    former = Stack(replace(HYBRID, file=str(clone / HYBRID.file)), overrides=overrides, settings=settings)
    current = replace(former, spec=HYBRID, overrides=OVERRIDES, settings={**settings, "HF_ENDPOINT": "http://127.0.0.1:9"})
    try:
        former.build()
        former.start()
        key = roost(former, "api-keys", "create", "laptop").split()[0]
        roost(former, "models", "add", "uploaded", "--cluster", "--source", str(write_tiny_gguf(tmp_path / "uploaded.gguf")))
        assert [status_of(former, model, key) for model in MODELS] == [200, 200]
        wait_for_usage(partial(roost, former), 2)
        former.compose("down")

        current.build()
        current.start()
        assert [status_of(current, model, key) for model in MODELS] == [200, 200]
        assert status_of(current, FIRST_MODEL, "another") == 401
        wait_for_usage(current.execute, 4)
    finally:
        current.remove()
