"""Interrupting `roost experiment`: from the terminal, which signals the whole process group, and from its parent."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
ENDED_WITHIN_S = 120
SIGNALS = {"ctrl-c": (signal.SIGINT, os.killpg, 130), "sigint": (signal.SIGINT, os.kill, 130), "sigterm": (signal.SIGTERM, os.kill, 143)}
SAMPLE = (("simulated", "ctrl-c"), ("live", "sigterm"))  # the others are as long, and run with `make test-full`


@contextmanager
def experiment(*options: str, where: Path) -> Iterator[subprocess.Popen[str]]:
    """Start a long experiment in its own process group, and kill what is left of it at the end."""
    line = [sys.executable, "-m", "roost.lab.experiments", "1", "--quick", "--seeds", "10", "--out", str(where), *options]
    process = subprocess.Popen(line, stderr=subprocess.PIPE, text=True, start_new_session=True, env={**os.environ, "TMPDIR": str(where)})
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        if process.stderr is not None:
            process.stderr.close()


def wait_for_a_run(process: subprocess.Popen[str], where: Path, *, is_live: bool) -> None:
    """Until a simulated run has ended, or the processes of a live one have begun to write."""
    assert process.stderr is not None
    assert process.stderr.readline()
    end = time.monotonic() + ENDED_WITHIN_S
    while is_live and not list(where.glob("roost-experiment-*/*.log")):
        assert time.monotonic() < end, "no process has begun"
        time.sleep(0.05)


def rest_of(process: subprocess.Popen[str]) -> str:
    """Read the remaining output, which ends when the last process that holds its stderr exits."""
    return process.communicate(timeout=ENDED_WITHIN_S)[1]


@pytest.mark.parametrize(
    ("options", "number", "send_signal", "code"),
    [
        pytest.param(options, *delivery, id=f"{kind}-{name}", marks=() if (kind, name) in SAMPLE else pytest.mark.theory)
        for kind, options in (("simulated", ("--jobs", "2")), ("live", ("--live",)))
        for name, delivery in SIGNALS.items()
    ],
)
@pytest.mark.sweep(1)
def test_a_stopped_experiment_ends_at_once_with_all_its_processes(
    options: tuple[str, ...], number: signal.Signals, send_signal: Callable[[int, int], None], code: int, tmp_path: Path
) -> None:
    with experiment(*options, where=tmp_path) as process:
        wait_for_a_run(process, tmp_path, is_live="--live" in options)
        send_signal(process.pid, number)
        output = rest_of(process)
        assert process.returncode == code, output
        assert "Traceback" not in output
        assert not list(tmp_path.glob("roost-experiment-*"))
