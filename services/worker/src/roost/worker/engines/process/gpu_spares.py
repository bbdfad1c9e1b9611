"""Keep llama.cpp processes that have done their imports and initialised the GPU driver, so that a load on GPUs does not wait for that.

The driver reads the variables that select GPUs once, so each spare serves one set of GPUs. It has no context there, and so no GPU
memory, until a load takes it.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final

import psutil

from roost.cluster.model_spec import GpuSetup
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.process.child_process import ChildProcess
from roost.worker.engines.process.frames import Message, get_str
from roost.worker.engines.process.step_timer import StepTimer
from roost.worker.timeouts import scaled_timeout

UNMEASURED_BYTES: Final = 300_000_000  # of RAM; Python takes 40 MB, and the rest is for the driver and its libraries
TIMEOUT_S: Final = 30.0  # for a spare to finish its start and open its GPUs
_INITIALISE: Final[Message] = {"do": "count_gpus", "with_unified": False}
_OPEN_GPUS: Final[Message] = {"do": "list_gpus"}  # reading a GPU's free memory creates the context

GpuVariables = tuple[tuple[str, str], ...]
"""The environment variables that select a process's GPUs."""

log = get_logger()


class _GpuSpare:
    """One spare process. `size_bytes` is its RAM, or 0 until it is ready."""

    def __init__(self, child: ChildProcess) -> None:
        self.child = child
        self.size_bytes = 0
        self._replies: asyncio.Queue[Message] = asyncio.Queue()
        child.report_to(self._receive, lambda why: self._replies.put_nowait({"why": why}), lambda _: None)
        child.send(_INITIALISE)

    def _receive(self, reply: Message) -> None:
        if not self.size_bytes:
            with suppress(psutil.Error):
                memory = psutil.Process(self.child.pid).memory_info()
                self.size_bytes = memory.rss - getattr(memory, "shared", 0)  # the libraries' pages are in the page cache
        self._replies.put_nowait(reply)

    async def open_gpus(self, count: int, steps: StepTimer) -> str:
        """Have the process create its contexts on `count` GPUs. Return why it cannot be used, or ""."""
        if self.child.is_stopped():
            return "a signal has stopped its process"
        self.child.send(_OPEN_GPUS)
        try:
            async with scaled_timeout(TIMEOUT_S):
                for step in ("spare_wait_s", "gpu_context_s"):
                    reply = await self._replies.get()
                    steps.end(step)
                    if "gpus" not in reply:
                        return str(reply.get("why"))
        except TimeoutError:
            return f"no response within {TIMEOUT_S:g} s"
        opened = [gpu for gpu in json.loads(get_str(reply, "gpus")) if gpu["total"]]  # llama.cpp gives 0 after a driver's error
        return "" if len(opened) >= count else f"it can open {len(opened)} of its {count} GPUs"


class GpuSpares:
    """The idle spares, at most one for each set of GPUs. One that has died stays listed until a load wants it, so none restarts in a loop.

    `changed` is set when the spares should be reviewed, as after a load has taken one.
    """

    def __init__(self, spawn: Callable[[Mapping[str, str]], Awaitable[ChildProcess]]) -> None:
        self._spawn = spawn
        self._idle: dict[GpuVariables, _GpuSpare] = {}
        self._opening: set[_GpuSpare] = set()
        self._measured_bytes = 0
        self.changed = asyncio.Event()

    @property
    def size_bytes(self) -> int:
        """The RAM that one spare takes: the most that was measured, or else an estimate."""
        self._measured_bytes = max([self._measured_bytes, *(spare.size_bytes for spare in self._idle.values())])
        return self._measured_bytes or UNMEASURED_BYTES

    async def keep(self, wanted: Sequence[GpuVariables], limit: int, claimed: Collection[GpuVariables] = ()) -> None:
        """Have spares for the first `limit` sets of GPUs in `wanted`, and keep others while that limit allows.

        Those in `claimed` are about to be taken by loads, whose RAM they then are.
        """
        kept = list(dict.fromkeys([*wanted, *self._idle]))[:limit]
        dropped = [self._idle.pop(gpus) for gpus in list(self._idle) if gpus not in kept and gpus not in claimed]
        with suppress(TimeoutError):
            await asyncio.gather(*(spare.child.kill() for spare in dropped))
        for gpus in kept:
            # The driver serialises its calls, so a new process would delay a load that is creating its context.
            if gpus in wanted and gpus not in self._idle and not self._opening:
                with suppress(OSError):  # the load reports that
                    self._idle[gpus] = _GpuSpare(await self._spawn(dict(gpus)))

    async def take(self, setup: GpuSetup, steps: StepTimer) -> ChildProcess | None:
        """Return the spare for these GPUs once it has opened them, or None if there is none or it fails, as it may after a suspend."""
        if (spare := self._idle.pop(setup.environment, None)) is None:
            return None
        self._opening.add(spare)
        try:
            why = await spare.open_gpus(len(setup.devices), steps)
        except BaseException:
            await spare.child.kill()
            raise
        finally:
            self._opening.discard(spare)
            self.changed.set()
        if not why:
            return spare.child
        log.info("gguf_spare_unusable", why=why)
        await spare.child.kill()
        return None
