"""The worker's handle on a model server's process tree: start it under a supervisor, measure it, and stop it."""

import asyncio
import marshal
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from roost.worker.engines.command.address import ServerAddress
from roost.worker.engines.command.command_line import CommandLine
from roost.worker.engines.logs import ModelLog
from roost.worker.engines.process.child_process import EXIT_POLL_S, OutputPipe, describe_exit
from roost.worker.engines.process.inherited_locks import INHERITED_LOCKS
from roost.worker.tasks import wait_at_most

KILL_MARGIN_S: Final = 60.0  # for the stop command, and for the kernel to free a large process's memory
LAST_OUTPUT_S: Final = 1.0  # a process outside the tree, such as a container's, may keep the output pipe open
_PARTIAL_SUFFIXES: Final = (".incomplete", ".downloadInProgress")  # of huggingface_hub and llama.cpp
_SUPERVISOR: Final = Path(__file__).with_name("supervisor.py")


@dataclass(frozen=True, slots=True)
class ProcessUse:
    """A process tree's current memory use (PSS, so that shared pages are not counted twice) and its CPU time and disk IO so far."""

    memory_bytes: int
    cpu_s: float
    disk_bytes: int = 0
    has_stopped_process: bool = False  # as by SIGSTOP


class ServerProcess:
    """One run of a model server such as vLLM, under a supervisor process. The future `ended` resolves to why the server exited."""

    def __init__(  # noqa: PLR0913
        self,
        line: CommandLine,
        environment: Mapping[str, str],
        stop_timeout_s: float,
        log: ModelLog,
        folder: str | None,
        *,
        launcher: Sequence[str] = (),
        descriptors: Sequence[int] = (),
    ) -> None:
        """Start the server in `folder`, or in the worker's working folder for None. Raises OSError.

        `launcher` precedes the command. The server inherits the file descriptors in `descriptors`.
        """
        self.log = log
        self.exit_code: int | None = None  # if it has ended by itself; negative for a signal
        self._loop = asyncio.get_running_loop()
        self._program = line.command[0]
        self._stop_timeout_s = stop_timeout_s
        self._status = b""
        self._stdin: asyncio.WriteTransport | None = None
        self.ended: asyncio.Future[str] = self._loop.create_future()
        launch_request = marshal.dumps(([*launcher, *line.command], list(line.stop_command), dict(environment), stop_timeout_s))
        self._unsent = len(launch_request).to_bytes(4) + launch_request  # until stdin is connected
        pipe = subprocess.PIPE
        # Popen uses vfork; see ChildProcess. The new session keeps Ctrl-C from the server, and is its process group.
        self._supervisor = subprocess.Popen(
            [sys.executable, "-I", "-S", str(_SUPERVISOR)],
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            bufsize=0,
            start_new_session=True,
            cwd=folder,
            pass_fds=(*descriptors, *INHERITED_LOCKS),
        )
        self._watcher = self._loop.create_task(self._watch(), name=f"server {self._program}")

    @property
    def pid(self) -> int:
        """The process id of the supervisor, the parent process that starts and stops the model server."""
        return self._supervisor.pid

    def remove_if_orphaned(self, folder: Path) -> None:
        """Have the supervisor remove a temporary folder if the worker dies, which then cannot."""
        self._send(os.fsencode(folder.absolute()) + b"\0")

    def _send(self, message: bytes) -> None:
        if self._stdin is None:
            self._unsent += message
        elif not self._stdin.is_closing():
            self._stdin.write(message)

    async def _watch(self) -> None:
        """Send the supervisor the command to run, then copy the model server's output to `log` until all its processes exit."""
        supervisor, status, output = self._supervisor, OutputPipe(self._on_status), OutputPipe(lambda data: self.log.write(data))  # noqa: PLW0108
        await self._loop.connect_read_pipe(lambda: status, supervisor.stdout)
        reader, _ = await self._loop.connect_read_pipe(lambda: output, supervisor.stderr)
        self._stdin, _ = await self._loop.connect_write_pipe(asyncio.Protocol, supervisor.stdin)
        self._stdin.write(self._unsent)
        await status.closed.wait()
        with suppress(OSError):  # in case the supervisor itself was killed; until it is reaped, the group id cannot be reused
            os.killpg(supervisor.pid, signal.SIGKILL)
        while (code := supervisor.poll()) is None:  # noqa: ASYNC110 - a process exits just after it closes its pipes
            await asyncio.sleep(EXIT_POLL_S)
        await wait_at_most(LAST_OUTPUT_S, output.closed.wait())
        reader.close()
        if not self._stdin.is_closing():
            self._stdin.abort()
        self._end(f"{self._program} was stopped" if code == 0 else f"the supervisor of {self._program} {describe_exit(code)}")

    def _on_status(self, data: bytes) -> None:
        self._status += data
        if self._status.endswith(b"\n"):
            kind, number = self._status.split()
            self.exit_code = int(number) if kind == b"exit" else None
            what = describe_exit(int(number)) if kind == b"exit" else f"cannot be run: {os.strerror(int(number))}"
            self._end(f"{self._program} {what}")

    def _end(self, why: str) -> None:
        if not self.ended.done():
            self.ended.set_result(why)

    def kill(self) -> None:
        """Send SIGKILL to the server's process group, without a stop command. Follow it with `stop`."""
        if self._supervisor.returncode is None:
            with suppress(OSError):
                os.killpg(self._supervisor.pid, signal.SIGKILL)

    async def stop(self) -> bool:
        """Stop the server and all its descendants. Return False if some could not be killed in time. Idempotent."""
        self._send(b".")
        done, _ = await asyncio.wait({self._watcher}, timeout=2 * self._stop_timeout_s + KILL_MARGIN_S)
        return bool(done)

    def measure(self) -> ProcessUse:
        """Return the memory and CPU time of the supervisor and its descendants. Blocks."""
        memory_bytes, cpu_s, disk_bytes, has_stopped = 0, 0.0, 0, False
        for process in self.tree():
            with suppress(psutil.Error):
                cpu_s += sum(process.cpu_times()[:2])
                memory_bytes += _memory_of(process)
                has_stopped |= process.status() == psutil.STATUS_STOPPED
                with suppress(AttributeError, OSError, ValueError):  # not every system counts IO
                    counters = process.io_counters()
                    disk_bytes += counters.read_bytes + counters.write_bytes
        return ProcessUse(memory_bytes, cpu_s, disk_bytes, has_stopped)

    def partial_downloads(self) -> dict[str, int]:
        """Return the bytes so far of each file that the server is downloading, by path. Blocks."""
        sizes: dict[str, int] = {}
        for process in self.tree():
            with suppress(psutil.Error, OSError):
                sizes |= {
                    file.path: Path(file.path).stat().st_size for file in process.open_files() if file.path.endswith(_PARTIAL_SUFFIXES)
                }
        return sizes

    def listens_on(self, address: ServerAddress) -> bool:
        """Return whether a process in the server's process tree listens on `address`. False for one in a container. Blocks."""
        for process in self.tree():
            with suppress(psutil.Error):
                if address.socket_path:
                    if any(str(each.laddr) == address.socket_path for each in process.net_connections("unix")):
                        return True
                elif any(each.status == psutil.CONN_LISTEN and each.laddr.port == address.port for each in process.net_connections("tcp")):
                    return True
        return False

    def tree(self) -> list[psutil.Process]:
        """Return the supervisor and its descendants. Blocks."""
        with suppress(psutil.Error):
            if self._supervisor.returncode is None:
                supervisor = psutil.Process(self._supervisor.pid)
                return [supervisor, *supervisor.children(recursive=True)]
        return []


def _memory_of(process: psutil.Process) -> int:
    """Return a process's proportional set size (PSS) in bytes, or its resident set size (RSS) where PSS is unavailable."""
    with suppress(psutil.AccessDenied, AttributeError):
        return int(process.memory_full_info().pss)
    return process.memory_info().rss
