"""Models that share GPUs leave each other alone. `tests/support/neighbours` has what a seed does, and the rules that it checks.

`make test` plays a few seeds. For others: `ROOST_TEST_SEEDS=1000-1499 make test ARGS=tests/mixed_use/test_neighbours.py`.
"""

import json
import os
import subprocess
import sys
from itertools import batched
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.skipif(sys.platform != "linux", reason="it forks after imports")]
SUPPORT = Path(__file__).parents[1] / "support"
FIRST, _, LAST = os.environ.get("ROOST_TEST_SEEDS", "1-10").partition("-")
BATCHES = [(seeds[0], seeds[-1]) for seeds in batched(range(int(FIRST), int(LAST or FIRST) + 1), 20, strict=False)]  # imports take 2 s
if "ROOST_TEST_SEEDS" not in os.environ:  # each of these has found another fault
    BATCHES += [(seed, seed) for seed in (104, 325, 1002, 1193, 3050, 3274, 3280, 3367, 3416, 4045, 4226, 4455, 4457, 5039, 5447, 6278)]


@pytest.mark.parametrize(("first", "last"), BATCHES)
def test_no_seed_breaks_a_rule(first, last):
    paths = os.pathsep.join(filter(None, [str(SUPPORT), os.environ.get("PYTHONPATH")]))
    command = [sys.executable, "-m", "neighbours", str(first), str(last)]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": paths}, capture_output=True, text=True, check=False)
    runs = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(runs) == last - first + 1, done.stderr
    failed = ["\n".join([f"seed {run['seed']}:", *run["events"], *run["violations"]]) for run in runs if run["violations"]]
    assert not failed, "\n\n".join(failed)
