"""The child process that one loaded model lives in, whatever runs in it: loaded, watched, and gone with its model.

A child, because loading holds the interpreter lock for seconds, because a mistake in native code ends a process, and because killing
it gives all memory back at once.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Sequence
from typing import Final, Protocol, TypeVar

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, ModelLoadFailed
from roost.cluster.fingerprints import WEIGHTS
from roost.worker.engines.process.child_process import ChildProcess
from roost.worker.engines.process.frames import Message, text_of
from roost.worker.engines.process.sandbox import confined, harmless
from roost.worker.engines.process.stall_detection import CHECK_S, StallDetector

START_S: Final = 1.0  # of a child process, before it reads: 253 MB took 1.2 s (Gemma 3 270M, two cores)
LOAD_BYTES_PER_S: Final = 1.0e9  # read, and repacked for the processor
LOAD_TIMEOUT_S: Final = 900.0  # a 70-billion-parameter model from a slow disk
DEFAULT_PATIENCE_S: Final = 3.0  # a process that may run at all gets some processor time in far less
MOMENT_S: Final = 1.0
LOAD_PATIENCE: Final = 10.0  # times as long: who reads from a slow disk may use next to no processor time

_ENVIRONMENT: Final = {"GGML_NO_BACKTRACE": "1", "PYTHONUNBUFFERED": "1"}  # an abort must not start a debugger

T = TypeVar("T")


def expected_load_s(spec: ModelSpec) -> float:
    """Seconds from the start of a child to weights in memory, for a file that is ready."""
    return START_S + spec.size_bytes / LOAD_BYTES_PER_S


class ProcessClient(Protocol):
    """The model's side of its process."""

    def owes(self) -> bool:
        """Whether somebody waits for the child to say something."""

    def receive(self, message: Message) -> None:
        """What the child says after it has loaded."""

    def bereave(self) -> None:
        """The child is lost, or closed: nobody will get any more of it. May be called more than once."""


class ModelProcess:
    """State: the child, its answer to the order to load, and why it was lost. `heard` counts its signs of life."""

    def __init__(self, spec: ModelSpec, inhabitant: ProcessClient, *, patience_s: float) -> None:
        self._spec = spec
        self._inhabitant = inhabitant
        self._patience_s = patience_s
        self._child: ChildProcess | None = None
        self._is_closed = False
        self._loaded: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.heard = 0

    @property
    def is_open(self) -> bool:
        """False once it was closed or lost."""
        return not (self._is_closed or self._lost.done())

    @property
    def is_ready(self) -> bool:
        return self._loaded.done() and not self._loaded.cancelled() and self._loaded.result().get("is") == "ready"

    @property
    def pid(self) -> int:
        """The child's process id; 0 before it has one."""
        return self._child.pid if self._child else 0

    def send(self, message: Message) -> None:
        """Queues one message; a dead child gets none."""
        if self._child is not None:
            self._child.send(message)

    async def open(self, module: str, order: Message, sha256: Awaitable[str], files: Sequence[int] = ()) -> Message:
        """Runs `module`, has it load what `order` says, and waits until the weights are in memory and their digest is known.

        The child has the open `files`, too.

        Returns the child's answer, its fingerprint completed by the digest. Raises ModelLoadFailed; leaves nothing behind if it fails.
        """
        path = text_of(order, "path")
        is_open = False
        try:
            environment = {**harmless(os.environ), **_ENVIRONMENT}
            self._child = await ChildProcess.spawn(confined(module), self._sort, self._mourn, environment=environment, files=files)
            self._child.send(order)
            async with asyncio.timeout(LOAD_TIMEOUT_S):
                answer = await self._watched(self._loaded, self._patience_s * LOAD_PATIENCE)
                if answer.get("is") != "ready":
                    raise ModelLoadFailed(self._spec.name, self._why_not(path, str(answer.get("why"))))
                digest = await sha256
            is_open = True
        except TimeoutError:
            raise ModelLoadFailed(self._spec.name, f"{path} was not in memory after {LOAD_TIMEOUT_S:.0f} s") from None
        except OSError as error:
            raise ModelLoadFailed(self._spec.name, f"its process could not be started: {error}") from error
        finally:
            if not is_open:
                await self.close()
        return {**answer, "fingerprint": f"{text_of(answer, 'fingerprint')};{WEIGHTS}={digest}"}

    def _why_not(self, path: str, why: str) -> str:
        words = self._child.last_words() if self._child else ""
        named = why if path in why else f"{path}: {why}"
        return f"{named} ({words})" if words and words not in why else named

    async def _watched(self, awaited: asyncio.Future[T], patience_s: float) -> T:
        """What is awaited; meanwhile a child that stands still for so long, or was stopped for the usual time, is lost."""
        stillness = StallDetector()
        while self._child is not None and not (await asyncio.wait({awaited}, timeout=CHECK_S))[0]:
            owes = not self._loaded.done() or self._inhabitant.owes()
            ticks = self._child.processor_ticks() if owes else None
            still_s = stillness.look(owes=owes, messages=self.heard, processor_ticks=ticks)
            if still_s >= patience_s or (still_s >= self._patience_s and self._child.is_stopped()):
                self._mourn(f"its process did nothing for {still_s:g} s")
        return await asyncio.shield(awaited)

    async def wait_lost(self) -> str:
        """See `LoadedModel.wait_lost`. The watch over the child lasts as long as somebody waits here."""
        return await self._watched(self._lost, self._patience_s)

    async def is_gone(self) -> bool:
        """Whether it is closed or lost. Asked when something of it broke: its sockets end a moment before it is told that it did."""
        if self.is_open:
            await asyncio.wait({self._lost}, timeout=MOMENT_S)
        return not self.is_open

    def failure(self) -> EngineFailed:
        """Why nothing comes of it any more."""
        why = self._lost.result() if self._lost.done() else "it was unloaded"
        return EngineFailed(self._spec.name, why, is_model_lost=True)

    async def close(self) -> None:
        """Ends the child and waits until it is gone. Idempotent."""
        self._is_closed = True
        self._inhabitant.bereave()
        if self._child is not None:
            await self._child.kill()

    def _sort(self, message: Message) -> None:
        self.heard += 1
        if message.get("is") not in ("ready", "load_failed"):
            self._inhabitant.receive(message)
        elif not self._loaded.done():
            self._loaded.set_result(message)

    def _mourn(self, why: str) -> None:
        if not self._loaded.done():
            self._loaded.set_result({"is": "load_failed", "why": why})
        if not self._is_closed and not self._lost.done():
            self._lost.set_result(why)
        self._inhabitant.bereave()

    def __repr__(self) -> str:
        state = "lost" if self._lost.done() else "closed" if self._is_closed else "ready" if self.is_ready else "loading"
        return f"<ModelProcess {self._spec.name} {state}, pid {self.pid}>"
