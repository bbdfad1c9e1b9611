"""A fork server: starts Roost's programs as forks of a process that has already imported everything.

Run as a program, this file is that server. It reads commands from the socket on its stdin and exits when the socket closes.
"""

import atexit
import functools
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from hang_timeout import HANG_TIMEOUT_S

NUMBER_BYTES: Final = 20  # fixed width, because the pid and the exit code may arrive together
STARTUP_ENVIRONMENT: Final = dict(os.environ)  # the fork server must not inherit what one test has set
CLOCK_SHIFT: Final = "TEST_CLOCK_SHIFT"  # names a file with the seconds by which a program's wall clock is ahead
SERVICES: Final = ("roost.coordinator", "roost.worker", "roost.gossip", "roost.gateway")


class Program:
    """A started program, with the part of `subprocess.Popen` that tests need. `status_fd` delivers its pid, then its exit code."""

    def __init__(self, words: Sequence[str], status_fd: int) -> None:
        self.args = words
        self.returncode: int | None = None
        self._status_fd = status_fd
        self.pid = int(os.read(status_fd, NUMBER_BYTES))

    def poll(self) -> int | None:
        return self._ended(0.0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._ended(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(list(self.args), timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # it has exited, and its exit code is on the way
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _ended(self, within_s: float | None) -> int | None:
        if self.returncode is None and select.select([self._status_fd], [], [], within_s)[0]:
            self.returncode = int(os.read(self._status_fd, NUMBER_BYTES))
            os.close(self._status_fd)
        return self.returncode


def start(module: str, *words: str, log: IO[bytes], environment: Mapping[str, str], folder: Path | None = None) -> Program:
    """As `python -m module words...` would, with its output in `log`."""
    with Path(os.devnull).open("rb") as nothing:
        return _launch(module, words, environment, folder, (nothing, log, log))


def run(
    module: str, *words: str, environment: Mapping[str, str], stdin: bytes = b"", folder: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a program to completion, whatever its exit code."""
    with tempfile.TemporaryFile() as given, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        given.write(stdin)
        given.seek(0)
        code = _launch(module, words, environment, folder, (given, out, err)).wait(HANG_TIMEOUT_S)
        return subprocess.CompletedProcess((module, *words), code, _text(out), _text(err))


def _launch(module: str, words: Sequence[str], environment: Mapping[str, str], folder: Path | None, files: Sequence[IO[bytes]]) -> Program:
    command = json.dumps([module, list(words), dict(environment), str(folder or Path.cwd())]).encode()
    status_fd, write_fd = os.pipe()
    try:
        # macOS has no SOCK_SEQPACKET. With the command in a file, a message is 1 byte, which a stream cannot split.
        with tempfile.TemporaryFile() as command_file:
            command_file.write(command)
            command_file.seek(0)
            socket.send_fds(_connection(), [b"."], [*(file.fileno() for file in files), write_fd, command_file.fileno()])
    finally:
        os.close(write_fd)
    return Program((module, *words), status_fd)


@functools.cache
def _connection() -> socket.socket:
    """Return the connection to the fork server, starting it on first use."""
    ours, theirs = socket.socketpair()
    with theirs:
        process = subprocess.Popen([sys.executable, __file__], stdin=theirs.fileno(), stdout=subprocess.DEVNULL, env=STARTUP_ENVIRONMENT)

    def end() -> None:
        ours.close()
        process.wait()

    atexit.register(end)
    return ours


def _text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode()


def serve() -> str:
    """Run the fork server. Returns only in a forked child, set up like a new process, with the program to run."""
    _import_all()
    connection = socket.socket(fileno=os.dup(0))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        message, files, _, _ = socket.recv_fds(connection, 1, 5)
        if not message:
            sys.exit()
        with os.fdopen(files.pop(), "rb") as command_file:
            command = command_file.read()
        if os.fork() == 0:
            connection.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            child = os.fork()
            if not child:
                return _become(command, files)
            for file in files[:3]:
                os.close(file)
            os.write(files[3], b"%*d" % (NUMBER_BYTES, child))
            _, status = os.waitpid(child, 0)
            os.write(files[3], b"%*d" % (NUMBER_BYTES, os.waitstatus_to_exitcode(status)))
            os._exit(0)
        for file in files:
            os.close(file)


def _import_all() -> None:
    from typer.testing import CliRunner  # noqa: PLC0415  # only the server process needs it

    from roost.cli.app import build_app  # noqa: PLC0415

    for words in (["--help"], ["state", "--coordinator", "nonsense"]):  # each loads what the command loads late
        CliRunner().invoke(build_app(), words)
    for service in SERVICES:
        runpy.run_module(service)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    gc.freeze()


def _become(command: bytes, files: Sequence[int]) -> str:
    module, words, environment, folder = json.loads(command)
    for number, file in enumerate(files[:3]):
        os.dup2(file, number)
    for file in files:
        os.close(file)
    os.environ.clear()
    os.environ.update(environment)
    if shift := os.environ.get(CLOCK_SHIFT):
        real_time = time.time
        time.time = lambda: real_time() + float(Path(shift).read_text())
    os.chdir(folder)
    sys.argv[1:] = words
    sys.orig_argv[1:] = ["-m", module, *words]
    return str(module)


if __name__ == "__main__":
    runpy.run_module(serve(), run_name="__main__", alter_sys=True)
