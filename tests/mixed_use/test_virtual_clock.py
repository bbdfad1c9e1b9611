"""The real services on a virtual clock. `tests/support/virtual_cluster` has what a seed does, and how to read its log."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from engine_subjects import needs_xllamacpp

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.skipif(sys.platform != "linux", reason="it forks after imports")]
SUPPORT = Path(__file__).parents[1] / "support"


def play(first, last):
    paths = [str(SUPPORT), str(SUPPORT / "models"), *filter(None, [os.environ.get("PYTHONPATH")])]
    command = [sys.executable, "-m", "virtual_cluster", str(first), str(last)]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": os.pathsep.join(paths)}, capture_output=True, text=True, check=False)
    runs = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(runs) == last - first + 1, done.stderr
    return runs


@pytest.mark.parametrize("first", range(1, 101, 2))
@pytest.mark.sweep(1)
def test_no_seed_breaks_a_rule(first):
    runs = play(first, first + 1)
    assert {run["seed"]: run["violations"] for run in runs if run["violations"]} == {}
    assert all(run["calls"] > 20 for run in runs)


@pytest.mark.parametrize("seed", [1])
@pytest.mark.sweep(0)
def test_a_seed_repeats_exactly(seed):
    assert play(seed, seed) == play(seed, seed)


@pytest.mark.sweep(0)
def test_a_gateway_that_loses_its_hub_still_waits_for_those_that_were_away():
    """In this seed the others' links are reset, and during a lookup the gateway's own."""
    assert play(2232, 2232)[0]["violations"] == []
