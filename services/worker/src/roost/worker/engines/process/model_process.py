"""Start, monitor and stop the child process that holds one loaded model.

A separate process is used because loading holds the GIL for seconds, native code can crash, and killing a process frees all its memory at
once.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, ModelLoadFailed
from roost.cluster.fingerprints import WEIGHTS
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.process.child_process import EXIT_TIMEOUT_S, ChildProcess
from roost.worker.engines.process.frames import Message, get_str
from roost.worker.engines.process.launcher import ChildLauncher
from roost.worker.engines.process.stall_detection import CHECK_S, StallDetector, idle_limit_s
from roost.worker.engines.process.step_timer import StepTimer
from roost.worker.engines.sizes import SizesExceedLimits, parse_sizes

START_S: Final = 1.0  # process startup; a 253 MB load took 1.2 s in total (Gemma 3 270M, 2 cores)
LOAD_BYTES_PER_S: Final = 1.0e9  # reading the weights and repacking them for the CPU
EXIT_NOTICE_S: Final = 1.0
SLEEP_MULTIPLE: Final = 10.0  # of the stall timeout: the least limit for a process that sleeps, as opposed to a stopped one


def expected_load_s(spec: ModelSpec) -> float:
    """Estimate the seconds to start a model's child process and load its weights, if they are already on disk."""
    return START_S + spec.size_bytes / LOAD_BYTES_PER_S


class ProcessClient(Protocol):
    """The callbacks that an engine implements to say what it expects of, and to hear of the failure of, a model's child process."""

    def has_pending(self) -> bool:
        """Return whether any request is waiting for output from the child."""

    def batch_s(self) -> float:
        """Return how long the child takes for a whole batch, or 0.0 if that is not known."""

    def fail_pending(self) -> None:
        """Fail all waiting requests because the child process died, hung or was closed. May be called more than once."""


class ModelProcess:
    """Starts, monitors and stops the child process that runs one model."""

    def __init__(self, spec: ModelSpec, client: ProcessClient, launcher: ChildLauncher, *, stall_timeout_s: float, logs: ModelLogs) -> None:
        self._launcher = launcher
        self._logs = logs
        self._spec = spec
        self._client = client
        self._stall_timeout_s = stall_timeout_s
        self._child: ChildProcess | None = None
        self._is_closed = False
        self.steps = StepTimer()  # of its load
        self._loaded: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    @property
    def is_open(self) -> bool:
        """Whether the child process is still usable: it was not closed and has not died or hung."""
        return not (self._is_closed or self._lost.done())

    @property
    def is_ready(self) -> bool:
        return self._loaded.done() and not self._loaded.cancelled() and self._loaded.result().get("is") == "ready"

    @property
    def pid(self) -> int:
        """The child's process id, or 0 before it starts."""
        return self._child.pid if self._child else 0

    def is_stopped(self) -> bool:
        """Return whether a signal or a debugger has stopped the child."""
        return self._child is not None and self._child.is_stopped()

    @asynccontextmanager
    async def lend_file(self, borrowed_path: Path, descriptor: int) -> AsyncIterator[Path]:
        """Yield `borrowed_path`, under which the child can open the file during the block. Lend one file at a time. Raises OSError."""
        if self._child is None:
            raise ConnectionResetError("the model's process has not started")
        await self._child.lend_file(descriptor)
        try:
            yield borrowed_path
        finally:
            with suppress(OSError), Path(os.devnull).open("rb") as nothing:  # noqa: ASYNC230 - no disk is involved
                await self._child.lend_file(nothing.fileno())

    async def open(self, command: Message, weights_id: Awaitable[str]) -> Message:
        """Start the child process, have it load the model, and return its "ready" message.

        The child receives the load settings in `command`. The `weights_id` is added to the reply's `fingerprint` field, which identifies
        the engine and weights. On failure, free all resources and raise ModelLoadFailed, or SizesExceedLimits.
        """
        path = get_str(command, "path")
        is_open = False
        try:
            log = self._logs.begin_run(self._spec.as_replica, self._spec.engine)
            self.steps.end("files_s")
            self._child = await self._launcher.start(self._spec, self.steps)
            self._child.report_to(self._on_message, self.mark_lost, log.write)
            self._child.send(command)
            reply = await self._await_monitored(self._loaded)  # within --load-timeout
            if reply.get("is") != "ready" and "sizes" in reply:
                raise SizesExceedLimits(self._spec.name, parse_sizes(get_str(reply, "sizes")))
            if reply.get("is") != "ready":
                # The cause is on stderr, which can arrive after this reply. The child exits next, and then all of it has been read.
                await asyncio.wait({self._lost}, timeout=EXIT_TIMEOUT_S)
                raise ModelLoadFailed(self._spec.name, self._load_error(path, str(reply.get("why"))))
            self.steps.end_with_parts("process_s", json.loads(str(reply.get("steps", "{}"))))
            digest = await weights_id
            self.steps.end("weights_id_s")
            is_open = True
        except OSError as error:
            raise ModelLoadFailed(self._spec.name, f"its process could not be started: {error}") from error
        finally:
            if not is_open:
                await self.close()
        self._launcher.note_loaded(self._spec)
        return {**reply, "fingerprint": f"{get_str(reply, 'fingerprint')};{WEIGHTS}={digest}"}

    def _load_error(self, path: str, why: str) -> str:
        summary = self._child.stderr_summary() if self._child else ""
        named = why if path in why else f"{path}: {why}"
        return f"{named} ({summary})" if summary and summary not in why else named

    async def _await_monitored[T](self, awaited: asyncio.Future[T]) -> T:
        """Wait for a future, and declare the model's child process dead if it makes no progress for too long meanwhile."""
        detector = StallDetector()
        while self._child is not None and not (await asyncio.wait({awaited}, timeout=CHECK_S))[0]:
            has_pending = not self._loaded.done() or self._client.has_pending()
            ticks = self._child.cpu_ticks() if has_pending else None
            stalled_s = detector.check(has_pending=has_pending, cpu_ticks=ticks)
            if stalled_s < self._stall_timeout_s:
                continue
            if self._child.is_stopped() or stalled_s >= idle_limit_s(SLEEP_MULTIPLE * self._stall_timeout_s, self._client.batch_s()):
                self.mark_lost(f"its process made no progress for {stalled_s:g} s")
        return await asyncio.shield(awaited)

    async def wait_lost(self) -> str:
        """Wait until the child process dies or hangs, and return why. Stall detection runs only during this wait."""
        return await self._await_monitored(self._lost)

    async def is_gone(self) -> bool:
        """Return whether the child is closed or dead. Waits briefly, because its sockets close just before its exit is reported."""
        if self.is_open:
            await asyncio.wait({self._lost}, timeout=EXIT_NOTICE_S)
        return not self.is_open

    def failure(self) -> EngineFailed:
        """Build the error for requests to a model that has crashed or was unloaded."""
        why = self._lost.result() if self._lost.done() else "the model was unloaded"
        return EngineFailed(self._spec.name, why, is_model_lost=True)

    async def close(self) -> None:
        """Kill the child and wait for it to exit. Idempotent."""
        self._launcher.has_unloaded |= self.is_ready and self.is_open
        self._is_closed = True
        self._client.fail_pending()
        if self._child is not None:
            await self._child.kill()

    def _on_message(self, message: Message) -> None:
        if not self._loaded.done():
            self._loaded.set_result(message)

    def mark_lost(self, why: str) -> None:
        """Declare the child unusable, which fails its requests and has the worker end it. Only the first reason is kept."""
        if not self._loaded.done():
            self._loaded.set_result({"is": "load_failed", "why": why})
        if not self._is_closed and not self._lost.done():
            self._lost.set_result(why)
        self._client.fail_pending()
