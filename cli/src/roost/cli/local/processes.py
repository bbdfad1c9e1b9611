"""Supervise a local cluster's processes. Each has its own process group and log file, and none outlives the cluster."""

import asyncio
import errno
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from roost.cli.local import orphan_guard
from roost.cli.local.orphan_guard import signal_group
from roost.cli.local.process_specs import LOG_DIR_PLACEHOLDER, PortSpec, ProcessSpec
from roost.cluster.prefix import MAX_KEEP_S
from roost.infra.files import PRIVATE, open_file
from roost.infra.process.addresses import join
from roost.infra.process.startup import python_module

WORKERS_STOP_S = 2.0  # SIGTERM to SIGKILL; with the next timeout and the final state query, shutdown stays under 4.5 s
SCHEDULERS_STOP_S = 1.4
KILL_S = 1.0  # only matters on a stalled machine
TAIL_LINES = 15  # log lines shown on failure
TAIL_BYTES = 8192


class Child:
    """A child process in its own process group, with a log file."""

    def __init__(self, spec: ProcessSpec, process: asyncio.subprocess.Process, log: Path) -> None:
        self.spec = spec
        self.log = log
        self._process = process
        self._is_reaped = False  # once set, the group ID may have been reused and must not be signalled

    @property
    def group(self) -> int:
        """Return the process group ID, which equals the PID and covers all descendants."""
        return self._process.pid

    @property
    def exit_status(self) -> int | None:
        return self._process.returncode

    @property
    def is_running(self) -> bool:
        return self._process.returncode is None

    async def wait(self) -> int:
        return await self._process.wait()

    def terminate(self) -> None:
        """Send SIGTERM if the process is running."""
        if self.is_running:
            self._process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the whole process group."""
        if not self._is_reaped:
            has_exited = not self.is_running
            signal_group(self.group, signal.SIGKILL)
            self._is_reaped = has_exited

    def tail(self) -> str:
        """Return the last lines of the process's log, indented for display."""
        with self.log.open("rb") as file:
            file.seek(max(0, self.log.stat().st_size - TAIL_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
        return "\n".join(f"  | {line}" for line in lines[-TAIL_LINES:])

    def status_text(self) -> str:
        """Describe the process's exit status."""
        status = self.exit_status
        if status is None:
            return "is running"
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"


class Processes:
    """The child processes of a local cluster, in start order. A watchdog process (`orphan_guard`) kills them if this one crashes."""

    def __init__(self, log_dir: Path, guard_process: asyncio.subprocess.Process) -> None:
        self.children: list[Child] = []
        self._ended: list[Child] = []
        self.log_dir = log_dir
        self._guard = guard_process

    async def start(self, spec: ProcessSpec) -> Child:
        """Start a process, with its output appended to LOG_DIR/NAME.log."""
        log = self.log_dir / f"{spec.name}.log"
        with os.fdopen(open_file(log, os.O_WRONLY | os.O_APPEND, PRIVATE), "ab") as output:
            process = await asyncio.create_subprocess_exec(
                *python_module(spec.module, *(argument.replace(LOG_DIR_PLACEHOLDER, str(self.log_dir)) for argument in spec.arguments)),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=asyncio.subprocess.STDOUT,
                env=os.environ | dict(spec.environment) | {"PYTHONUNBUFFERED": "1"},
                process_group=0,  # Ctrl-C reaches only the parent, which stops the children in order
            )
        child = Child(spec, process, log)
        self.children.append(child)
        self._notify_guard(f"+{child.group}\n")
        return child

    def reap(self) -> list[Child]:
        """Return the children that exited since the last call, and kill their remaining descendants."""
        ended = [child for child in self.children if not child.is_running and child not in self._ended]
        for child in ended:
            child.kill()
            self._notify_guard(f"-{child.group}\n")
        self._ended += ended
        return ended

    def forget(self, child: Child) -> None:
        """Stop tracking a child process that has exited, so that restarts do not grow the list of children."""
        self.children.remove(child)
        self._ended.remove(child)

    async def stop(self, workers_s: float = WORKERS_STOP_S, others_s: float = SCHEDULERS_STOP_S) -> None:
        """Stop the workers first, so that they can deregister, then the other services. Kill any that outlast the timeouts."""
        workers = [child for child in self.children if child.spec.is_worker]
        await _terminate_all(workers, workers_s + max((keeping_s(child.spec) for child in workers), default=0.0))
        await _terminate_all([child for child in self.children if not child.spec.is_worker], others_s)
        self.kill()
        await _wait_for_exit(self.children, KILL_S)
        self.reap()

    def kill(self) -> None:
        """Send SIGKILL to every child's process group."""
        for child in self.children:
            child.kill()

    def _notify_guard(self, line: str) -> None:
        if self._guard.stdin is not None and self._guard.returncode is None:
            self._guard.stdin.write(line.encode())


def keeping_s(spec: ProcessSpec) -> float:
    """Return the time that a process may need at its stop to keep its conversations."""
    setting = (os.environ | dict(spec.environment)).get("ROOST_WORKER_KEEP_CONVERSATIONS", "")
    keeps = "--keep-conversations" in spec.arguments or setting.lower() in ("1", "on", "t", "true", "y", "yes")
    return MAX_KEEP_S if spec.is_worker and keeps else 0.0


async def _terminate_all(children: Sequence[Child], timeout_s: float) -> None:
    for child in children:
        child.terminate()
    await _wait_for_exit(children, timeout_s)


async def _wait_for_exit(children: Sequence[Child], timeout_s: float) -> None:
    """Wait until all children have exited or the timeout passes."""
    waits = [asyncio.ensure_future(child.wait()) for child in children if child.is_running]
    if waits:
        _, pending = await asyncio.wait(waits, timeout=timeout_s)
        for wait in pending:
            wait.cancel()


@asynccontextmanager
async def local_processes(log_dir: Path) -> AsyncIterator[Processes]:
    """Yield a process supervisor that stops all children on exit. If this process crashes, a watchdog process stops them."""
    guard_process = await asyncio.create_subprocess_exec(
        sys.executable, "-I", "-S", str(Path(orphan_guard.__file__)), stdin=asyncio.subprocess.PIPE, start_new_session=True
    )
    processes = Processes(log_dir, guard_process)
    try:
        yield processes
    finally:
        try:
            await processes.stop()
        finally:
            processes.kill()
            if guard_process.stdin is not None:
                guard_process.stdin.close()
            async with asyncio.timeout(orphan_guard.TERM_GRACE_S + KILL_S):
                await guard_process.wait()


def find_port_error(host: str, specs: Sequence[ProcessSpec]) -> str:
    """Return an error message for the first port that cannot be bound, or "" if all can."""
    for spec in specs:
        for wanted in spec.ports:
            problem = _bind_error(host, wanted)
            if problem:
                return f"{spec.name} cannot listen on {join(host, wanted.port)}: {problem}"
    return ""


def probe_port(host: str, port: int) -> None:
    """Check that a TCP port is available by binding and releasing it. Raises OSError, or UnicodeError for a malformed host."""
    family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a port in TIME_WAIT counts as free
        probe.bind(address)


def _bind_error(host: str, wanted: PortSpec) -> str:
    """Try to bind a port. Return the cause of failure and a fix, or "" on success."""
    try:
        probe_port(host, wanted.port)
    except (OSError, UnicodeError) as error:
        number, why = (error.errno, error.strerror or str(error)) if isinstance(error, OSError) else (0, "no such host")
        if number in (errno.EADDRINUSE, errno.EACCES):
            return f"{'the port is in use' if number == errno.EADDRINUSE else why}; choose another with {wanted.option}"
        return f"{why}; give an address of this machine with --host"
    return ""
