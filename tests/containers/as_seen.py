"""The text and the colour that Grafana would show for a panel's query results. See as_seen.cjs."""

import fcntl
import json
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from npm_packages import NPM_INSTALL

PACKAGES = ("@grafana/data@13.2.3",)
TOOLS = Path(sys.prefix, "node", "grafana-data-13.2.3")

needs_npm = pytest.mark.skipif(shutil.which("npm") is None, reason="needs npm")


@cache
def _modules():
    TOOLS.mkdir(parents=True, exist_ok=True)
    with (TOOLS / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (TOOLS / "installed").exists():
            subprocess.run([*NPM_INSTALL, "--prefix", TOOLS, *PACKAGES], check=True)
            (TOOLS / "installed").touch()
    return str(TOOLS / "node_modules")


def as_seen(panel, results):
    """Return a stat's values as (text, colour), or a table's rows. `results` has the samples of each query."""
    given = {"panel": panel, "results": [[{"labels": each.labels, "value": each.value} for each in samples] for samples in results]}
    command = ["node", Path(__file__).with_suffix(".cjs")]
    done = subprocess.run(
        command, input=json.dumps(given), env=os.environ | {"NODE_PATH": _modules()}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr[-2000:]
    shown = json.loads(done.stdout)
    return [(each["text"], each["colour"]) for each in shown] if panel["type"] == "stat" else shown
