"""Keep at most one spare: a process that has imported vLLM, has not touched a GPU, and can become any server with its environment."""

import asyncio
import json
import socket
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from roost.infra.telemetry.logs import get_logger
from roost.worker.core.timings import SpareUse
from roost.worker.engines.command.launch import Launch
from roost.worker.engines.command.startup import unless_stalled
from roost.worker.engines.command.vllm import launcher, spare_child
from roost.worker.engines.logs import ModelLog

SPARE_BYTES: Final = 800_000_000  # until one has been measured
IMPORT_TIMEOUT_S: Final = 300.0  # the imports take 10-30 s, and longer from a cold network disk
MAX_KILLS: Final = 2  # one may be an accident, such as a moment without free memory

log = get_logger()


def in_vllm_python(*arguments: str) -> tuple[str, ...]:
    """Return the launcher that passes `arguments` to the Python of the `vllm` program which follows it."""
    return sys.executable, "-I", "-S", str(Path(launcher.__file__).absolute()), json.dumps(arguments)


def without_key(launch: Launch) -> Launch:
    """Return the launch of a spare for this server. Imports read about 500 variables, so only the API key may differ."""
    return replace(launch, environment={**launch.environment, spare_child.KEY: spare_child.KEY_TO_COME})


class Spare:
    """One spare process. Close `held` after it has ended. Raises OSError."""

    def __init__(self, launch: Launch) -> None:
        self.launch = launch
        self.memory_bytes = 0  # once it is ready
        self._log = ModelLog()
        self._began_at = self._ready_at = time.monotonic()
        self._channel, theirs = socket.socketpair()
        with theirs, ExitStack() as held:
            held.enter_context(self._channel).setblocking(False)
            child = in_vllm_python(str(Path(spare_child.__file__).absolute()), launcher.SCRIPT, str(theirs.fileno()))
            self.process = launch.start((), self._log, held, launcher=child, descriptors=[theirs.fileno()])
            self.held = held.pop_all()
        self.preparing = asyncio.create_task(self._prepare(), name="vLLM spare")  # ends with why the imports failed, or ""

    @property
    def is_ready(self) -> bool:
        return self.preparing.done() and not self.why_lost

    @property
    def why_lost(self) -> str:
        """Why the spare cannot become a server, or ""."""
        if not self.preparing.done():
            return ""
        return self.preparing.result() or (self.process.ended.result() if self.process.ended.done() else "")

    async def _prepare(self) -> str:
        if why := await unless_stalled(self.process, self._wait_imported(), lambda: time.monotonic() - self._began_at > IMPORT_TIMEOUT_S):
            return self._log.with_last_lines(why)
        self._ready_at = time.monotonic()
        self.memory_bytes = (await asyncio.to_thread(self.process.measure)).memory_bytes
        log.info(
            "vllm_spare_ready", elapsed_s=round(self._ready_at - self._began_at, 3), size_bytes=self.memory_bytes, pid=self.process.pid
        )
        return ""

    async def _wait_imported(self) -> str:
        if await asyncio.get_running_loop().sock_recv(self._channel, 1):
            return ""
        await self.process.stop()  # for its last output
        return self.process.ended.result() if self.process.ended.done() else "it has closed its socket"

    def use_by(self, load_began_at: float) -> SpareUse:
        """Return what the ready spare has spared a load that began at this monotonic time."""
        return SpareUse(self._ready_at - self._began_at, max(0.0, min(load_began_at, self._ready_at) - self._began_at))

    async def serve(self, arguments: Sequence[str], key: str, model_log: ModelLog) -> None:
        """Make the ready spare a server, whose output goes to `model_log`."""
        model_log.write("".join(f"{line}\n" for line in self._log.of_last_run()).encode())
        self.process.log = model_log
        with suppress(OSError):  # the process has ended, as its readiness probe will find
            await asyncio.get_running_loop().sock_sendall(self._channel, json.dumps({"arguments": arguments, "key": key}).encode() + b"\n")

    async def discard(self) -> None:
        """End the process at once. It holds nothing that needs a clean exit."""
        self.preparing.cancel()
        self.process.kill()
        with self.held:
            await asyncio.wait({self.preparing})
            await self.process.stop()


class Spares:
    """Owns the idle spare, and remembers the programs that cannot have one. Every `launch` here is `without_key`."""

    def __init__(self) -> None:
        self.idle: Spare | None = None
        self._measured_bytes = 0
        self._kills: Counter[tuple[str, str]] = Counter()
        self._failures: dict[tuple[str, str], str] = {}

    @property
    def size_bytes(self) -> int:
        """The RAM that a spare takes."""
        self._measured_bytes = max(self._measured_bytes, 0 if self.idle is None else self.idle.memory_bytes)
        return self._measured_bytes or SPARE_BYTES

    def why_impossible(self, launch: Launch) -> str:
        """Return why the program gets no spare, or ""."""
        return self._failures.get(launch.installation, "")

    def forget_failures(self) -> None:
        self._kills.clear()
        self._failures.clear()

    async def prepare(self, launch: Launch) -> None:
        """Begin an idle spare for this launch, in place of one for another."""
        if self.idle is not None and self.idle.launch != launch and not self.why_impossible(launch):
            await self.drop()
        self.idle = self.idle or self._begin(launch)

    async def drop(self) -> None:
        """End the idle spare, if there is one."""
        spare, self.idle = self.idle, None
        if spare is not None:
            await self._discard(spare, spare.why_lost)

    async def take(self, launch: Launch) -> Spare | None:
        """Return a ready spare, which the caller then owns: the idle one, or else a new one, since even that saves the engine's imports.

        Return None if the program cannot have one.
        """
        spare = None
        if self.idle is not None and self.idle.launch == launch:
            spare, self.idle = self.idle, None
        elif self.idle is not None and not self.idle.is_ready:  # its imports would slow this load
            await self.drop()
        while (spare := spare or self._begin(launch)) is not None:
            try:
                await asyncio.wait({spare.preparing})
                is_stopped = (await asyncio.to_thread(spare.process.measure)).has_stopped_process
            except BaseException:
                await spare.discard()
                raise
            if not (why := spare.why_lost or ("it was stopped by a signal" if is_stopped else "")):
                del self._kills[launch.installation]
                return spare
            await self._discard(spare, why)
            spare = None
        return None

    def _begin(self, launch: Launch) -> Spare | None:
        try:
            return None if self.why_impossible(launch) else Spare(launch)
        except OSError as error:
            self._give_up(launch, str(error))
            return None

    async def _discard(self, spare: Spare, why_lost: str) -> None:
        program, code = spare.launch.installation, spare.process.exit_code
        if why_lost:
            self._kills[program] += 1
            if self._kills[program] >= MAX_KILLS or (not spare.memory_bytes and (code is None or code >= 0)):
                self._give_up(spare.launch, why_lost)
            else:
                log.info("vllm_spare_lost", why=why_lost)
        await spare.discard()

    def _give_up(self, launch: Launch, why: str) -> None:
        if not self.why_impossible(launch):
            self._failures[launch.installation] = why
            log.warning("vllm_spare_unavailable", program=launch.program, why=why, effect="vLLM starts plainly until models are reloaded")
