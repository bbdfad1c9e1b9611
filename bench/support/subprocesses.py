"""Start the processes under test, and read their CPU time from /proc."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from local_cluster import clean_environment

STAND_INS = Path(__file__).parents[2] / "libs/client/tests/support"


def cpu_s(pid: int) -> float:
    """Return the CPU seconds that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextmanager
def started(folder: Path, port: int, *arguments: str, program: str = sys.executable) -> Iterator[int]:
    """Run a subprocess for the duration of the block and yield its PID. Its output goes to `folder`/`port`.log."""
    environment = clean_environment()
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(STAND_INS), environment.get("PYTHONPATH", ""))))
    command = [program, *arguments]
    with (folder / f"{port}.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log, env=environment) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def await_listening(port: int) -> None:
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.1)
