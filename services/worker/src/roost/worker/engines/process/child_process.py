"""The worker's end of a child process: frames, the tail of its stderr, and its exit. Uses callbacks, not tasks."""

from __future__ import annotations

import asyncio
import re
import signal
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

from roost.worker.engines.process.frames import BadFrame, FrameReader, Message, encode

STDERR_LINES: Final = 12
STDERR_LINE_CHARACTERS: Final = 300
_ERROR_LINE: Final = re.compile(r"error|fail|abort|assert|terminate|what\(\)", re.IGNORECASE)
EXIT_TIMEOUT_S: Final = 10.0  # a killed process exits in milliseconds unless the machine is stalled
# The usual cause of each signal that the worker did not send.
_SIGNAL_HINTS: Final = {
    "SIGBUS": " (was its file truncated or overwritten while it was in use?)",
    "SIGILL": " (was llama.cpp built for a newer CPU than this one?)",
    "SIGKILL": " (did this machine or container run out of memory?)",
}


class ChildProcess(asyncio.SubprocessProtocol):
    """Owns one child process. Calls `receive` with each message, and `died` once with the cause when the process exits."""

    def __init__(self, receive: Callable[[Message], None], died: Callable[[str], None]) -> None:
        self._receive = receive
        self._died = died
        self._reader = FrameReader()
        self._stderr: deque[str] = deque(maxlen=STDERR_LINES)
        self._transport: asyncio.SubprocessTransport | None = None
        self._gone = asyncio.get_running_loop().create_future()

    @classmethod
    async def spawn(
        cls,
        command: Sequence[str],
        receive: Callable[[Message], None],
        died: Callable[[str], None],
        *,
        environment: Mapping[str, str],
        files: Sequence[int] = (),
    ) -> ChildProcess:
        """Start `command` in its own session, so that only the worker receives Ctrl-C. Raises OSError.

        The child inherits only `environment` and the descriptors in `files`, which keep their numbers.
        """
        loop = asyncio.get_running_loop()
        _, child = await loop.subprocess_exec(
            lambda: cls(receive, died), *command, env=environment, start_new_session=True, pass_fds=tuple(files)
        )
        return child

    @property
    def pid(self) -> int:
        return self._transport.get_pid() if self._transport else 0

    def send(self, message: Message) -> None:
        """Queue a message for the child. Drop it if the child has exited."""
        if self._transport is None or self._gone.done():
            return
        stdin = cast("asyncio.WriteTransport | None", self._transport.get_pipe_transport(0))
        if stdin is not None and not stdin.is_closing():
            for piece in encode(message):
                stdin.write(piece)

    async def kill(self) -> None:
        """Kill the process and wait for it to exit. Idempotent."""
        if self._transport is None:
            return
        if self._transport.get_returncode() is None:
            self._transport.kill()
        async with asyncio.timeout(EXIT_TIMEOUT_S):
            await asyncio.shield(self._gone)

    def cpu_ticks(self) -> int | None:
        """Return the child's CPU time in 10 ms ticks. Return None if a thread is runnable, or if /proc is unavailable."""
        process = Path(f"/proc/{self.pid}")
        try:
            if any(_stat_fields(thread)[0] == "R" for thread in (process / "task").iterdir()):
                return None
            fields = _stat_fields(process)
            return int(fields[11]) + int(fields[12])  # utime and stime, proc(5) fields 14 and 15
        except (OSError, ValueError, IndexError):
            return None

    def is_stopped(self) -> bool:
        """Return whether a signal has stopped the process, or False if that is unknown."""
        with suppress(OSError, IndexError):
            return _stat_fields(Path(f"/proc/{self.pid}"))[0] == "T"
        return False

    def stderr_summary(self) -> str:
        """Summarise the tail of stderr on one line: the last 3 error lines, or else the last 2 lines."""
        lines = [line for line in self._stderr if line]
        errors = [line for line in lines if _ERROR_LINE.search(line)]
        return "; ".join(errors[-3:] or lines[-2:])

    # --- called by the event loop ---------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if fd == 2:
            lines = data.decode("utf-8", "replace").splitlines()
            self._stderr.extend(line.strip()[:STDERR_LINE_CHARACTERS] for line in lines)
            return
        try:
            for message in self._reader.feed(data):
                self._receive(message)
        except BadFrame as error:
            self._stderr.append(f"sent {error}")
            if self._transport is not None and self._transport.get_returncode() is None:
                self._transport.kill()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - the signature is asyncio's
        """Report the exit, once the process has ended and its pipes are drained."""
        if self._gone.done():
            return
        self._gone.set_result(None)
        code = None
        if self._transport is not None:
            code = self._transport.get_returncode()
            self._transport.close()  # if the process exited by itself, `kill` may never be called
        summary = self.stderr_summary()
        self._died(f"its process {_describe_exit(code)}{f': {summary}' if summary else ''}")


def _describe_exit(code: int | None) -> str:
    if code is None:
        return "ended"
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
