"""Run a long-lived command such as `roost init` in the foreground of a pretend terminal, and wait for what it prints or does."""

import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Self

import fork_server
from hang_timeout import HANG_TIMEOUT_S


def eventually[T](check: Callable[[], T], timeout_s: float = HANG_TIMEOUT_S) -> T:
    """Poll `check` until its result is true, and return the result."""
    deadline = time.monotonic() + timeout_s
    while not (result := check()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)
    return result


class Foreground:
    """A command whose output goes to a file. Leaving the `with` block stops it with SIGTERM.

    With `is_forked`, a `python -m MODULE` command starts from the fork server, which saves its imports.
    """

    def __init__(self, command: Sequence[str], output: Path, environment: Mapping[str, str], *, is_forked: bool = False) -> None:
        self.output = output
        self.process: subprocess.Popen[bytes] | fork_server.Program
        with output.open("wb") as file:
            if is_forked:
                self.process = fork_server.start(*command[2:], log=file, environment=environment, folder=output.parent)
                return
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment, cwd=output.parent, start_new_session=True
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def printed(self, pattern: str) -> re.Match[str]:
        """Wait until the output matches `pattern`. Fails if the command exits first."""

        def search() -> re.Match[str] | None:
            has_exited = self.process.poll() is not None
            found = re.search(pattern, self.output.read_text())
            assert found or not has_exited, self.output.read_text()
            return found

        found = eventually(search)
        assert found is not None
        return found

    def stop(self) -> int:
        """Stop the command as systemd would, and return its exit code."""
        self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(HANG_TIMEOUT_S)
        finally:
            self.process.kill()
