"""SIGHUP reloads files. It must be safe during startup, because the sender cannot know how far a process has got."""

import subprocess
import sys

import pytest

HUNG_UP_WHILE_IMPORTING = """
import os, runpy, signal, sys

class HangUp:
    def find_spec(self, name, path=None, target=None):
        if name == package + ".app":
            os.kill(os.getpid(), signal.SIGHUP)

package = sys.argv[1]
sys.argv[1:] = ["--help"]
sys.meta_path.insert(0, HangUp())
runpy.run_module(package, run_name="__main__")
"""


@pytest.mark.parametrize("service", ["coordinator", "worker", "gossip", "gateway"])
@pytest.mark.slow
@pytest.mark.sweep(2)
def test_a_hangup_does_not_kill_a_starting_service(service: str) -> None:
    ended = subprocess.run([sys.executable, "-c", HUNG_UP_WHILE_IMPORTING, f"roost.{service}"], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert "--port" in ended.stdout
