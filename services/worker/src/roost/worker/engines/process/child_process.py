"""The worker's side of a child process: exchange messages with it, keep the tail of its stderr, and detect its exit."""

import asyncio
import re
import signal
import socket
import subprocess
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import psutil

from roost.worker.engines.process.file_lending import SOCKET_VARIABLE
from roost.worker.engines.process.frames import BadFrame, Message, decode, encode
from roost.worker.engines.process.inherited_locks import INHERITED_LOCKS

PROC: Final = Path("/proc")
STDERR_LINES: Final = 12
STDERR_LINE_CHARACTERS: Final = 300
_ERROR_LINE: Final = re.compile(r"error|fail|abort|assert|terminate|what\(\)", re.IGNORECASE)
EXIT_TIMEOUT_S: Final = 10.0  # a killed process exits in milliseconds unless the machine is stalled
EXIT_POLL_S: Final = 0.001
# The usual cause of each signal that the worker did not send.
_SIGNAL_HINTS: Final = {
    "SIGBUS": " (was its file truncated or overwritten while it was in use?)",
    "SIGILL": " (was llama.cpp built for a newer CPU than this one?)",
    "SIGKILL": " (did this machine or container run out of memory?)",
}


class OutputPipe(asyncio.Protocol):
    """Passes what the child writes to a callback, and sets `closed` at the end of the pipe."""

    def __init__(self, receive: Callable[[bytes], None]) -> None:
        self._receive = receive
        self.closed = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self._receive(data)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - the signature is asyncio's
        self.closed.set()


class ChildProcess:
    """Owns one child process. Calls `receive` with each message, and `died` once with the cause when the process exits.

    It starts the process with `subprocess`, which uses vfork. uvloop's own `subprocess_exec` uses fork, which runs the fork
    handlers of gRPC and other threaded libraries in the child, where they can crash.
    """

    def __init__(
        self, process: subprocess.Popen[bytes], files: socket.socket, receive: Callable[[Message], None], died: Callable[[str], None]
    ) -> None:
        self._files = files
        self._process, self._receive, self._died = process, receive, died
        self._log: Callable[[bytes], None] | None = None  # until the process has a model
        self._open_frame = b""
        self._load_error = ""  # llama.cpp's later lines only say that the load failed
        self._stderr: deque[str] = deque(maxlen=STDERR_LINES)
        self._open_line = ""  # the last line of stderr, until it ends
        self._stdin: asyncio.WriteTransport | None = None
        self._watcher: asyncio.Task[None] | None = None

    @classmethod
    async def spawn(
        cls, command: Sequence[str], receive: Callable[[Message], None], died: Callable[[str], None], *, environment: Mapping[str, str]
    ) -> ChildProcess:
        """Start `command` in its own session, so that only the worker receives Ctrl-C. Raises OSError.

        The child inherits only `environment`.
        """
        pipe = subprocess.PIPE
        ours, theirs = socket.socketpair()
        with theirs, ExitStack() as on_failure:
            on_failure.enter_context(ours)
            ours.setblocking(False)
            process = subprocess.Popen(  # noqa: ASYNC220 - returns after exec; no shell
                command,
                stdin=pipe,
                stdout=pipe,
                stderr=pipe,
                bufsize=0,
                env={**environment, SOCKET_VARIABLE: str(theirs.fileno())},
                pass_fds=(theirs.fileno(), *INHERITED_LOCKS),
                start_new_session=True,
            )
            on_failure.enter_context(process)  # closes the pipes and reaps the process
            on_failure.callback(process.kill)
            child = cls(process, ours, receive, died)
            await child._connect()
            on_failure.pop_all()
        return child

    def report_to(self, receive: Callable[[Message], None], died: Callable[[str], None], log: Callable[[bytes], None]) -> None:
        """Set the callbacks for the child process: `receive` gets its messages, `died` its exit reason and `log` its stderr output."""
        self._receive, self._died, self._log = receive, died, log

    async def _connect(self) -> None:
        loop = asyncio.get_running_loop()
        stdout, stderr = OutputPipe(self._on_stdout), OutputPipe(self._on_stderr)
        with ExitStack() as on_failure:
            self._stdin, _ = await loop.connect_write_pipe(asyncio.Protocol, self._process.stdin)
            on_failure.callback(self._stdin.close)
            transport, _ = await loop.connect_read_pipe(lambda: stderr, self._process.stderr)
            on_failure.callback(transport.close)
            await loop.connect_read_pipe(lambda: stdout, self._process.stdout)
            on_failure.pop_all()
        self._watcher = loop.create_task(self._report_exit(stdout, stderr))
        self._watcher.add_done_callback(lambda _: self._files.close())

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def send(self, message: Message) -> None:
        """Queue a message for the child. Drop it if the child has exited."""
        if self._stdin is not None and not self._stdin.is_closing():
            self._stdin.write(encode(message))

    async def lend_file(self, descriptor: int) -> None:
        """Replace the file that the child has borrowed, and wait until it has the new one. Raises OSError."""
        with self._files.dup() as link:  # the child's exit must not close it during the wait
            socket.send_fds(link, [b"."], [descriptor])
            if not await asyncio.get_running_loop().sock_recv(link, 1):
                raise ConnectionResetError("the model's process has exited")

    async def kill(self) -> None:
        """Kill the process and wait for it to exit. Idempotent."""
        self._process.kill()
        if self._watcher is not None:
            async with asyncio.timeout(EXIT_TIMEOUT_S):
                await asyncio.shield(self._watcher)

    def cpu_ticks(self) -> int | None:
        """Return the child process's CPU time in 10 ms ticks. A value that stops growing suggests a hang.

        Return None if the time is unknown, or if /proc shows a runnable thread, since the process is then not hung. macOS has no /proc.
        """
        try:
            if PROC.exists() and any(_stat_fields(thread)[0] == "R" for thread in (PROC / f"{self.pid}/task").iterdir()):
                return None
            return round(100 * sum(psutil.Process(self.pid).cpu_times()[:2]))
        except OSError, IndexError, psutil.Error:
            return None

    def is_stopped(self) -> bool:
        """Return whether a signal has stopped the process, or False if that is unknown."""
        with suppress(psutil.Error):
            return bool(psutil.Process(self.pid).status() == psutil.STATUS_STOPPED)
        return False

    def stderr_summary(self) -> str:
        """Summarise the tail of stderr on one line: the cause and the last 3 error lines, or else the last 2 lines."""
        lines = [line for line in (*self._stderr, self._open_line.strip()) if line]
        errors = [line for line in lines if _ERROR_LINE.search(line)]
        cause = [self._load_error] if self._load_error and self._load_error not in errors[-3:] else []
        return "; ".join([*cause, *errors[-3:]] or lines[-2:])

    def _on_stderr(self, data: bytes) -> None:
        if self._log is not None:
            self._log(data)
        # llama.cpp writes a line in several pieces, which must not fill the tail.
        *lines, rest = (self._open_line + data.decode("utf-8", "replace")).split("\n")
        self._open_line = rest[:STDERR_LINE_CHARACTERS]
        for line in lines:
            shown = line.strip()[:STDERR_LINE_CHARACTERS]
            self._stderr.append(shown)
            if "error loading model: " in shown:
                self._load_error = shown

    def _on_stdout(self, data: bytes) -> None:
        *frames, self._open_frame = (self._open_frame + data).split(b"\n")
        try:
            for frame in frames:
                self._receive(decode(frame))
        except BadFrame as error:
            self._stderr.append(f"sent {error}")
            self._process.kill()

    async def _report_exit(self, *pipes: OutputPipe) -> None:
        """Wait until the child process has exited and all its output is read, then pass the exit reason to the `died` callback."""
        for pipe in pipes:
            await pipe.closed.wait()
        while (code := self._process.poll()) is None:  # noqa: ASYNC110 - a process exits just after it closes its pipes
            await asyncio.sleep(EXIT_POLL_S)
        if self._stdin is not None and not self._stdin.is_closing():
            self._stdin.abort()
        summary = self.stderr_summary()
        self._died(f"its process {describe_exit(code)}{f': {summary}' if summary else ''}")


def describe_exit(code: int) -> str:
    """Describe a process's return code for an error message, such as "exited with code 1" or "was killed by SIGTERM"."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        return f"was killed by signal {-code}"
    return f"was killed by {name}{_SIGNAL_HINTS.get(name, '')}"


def _stat_fields(folder: Path) -> list[str]:
    """Return the fields of a proc(5) stat file from the third on, skipping the command name, which may contain spaces."""
    return (folder / "stat").read_text("utf-8", "replace").rpartition(")")[2].split()
