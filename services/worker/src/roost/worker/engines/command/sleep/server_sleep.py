"""Put a server that the worker started to sleep, and wake it, through its HTTP control routes.

The first wake after each step must pass the probe. A step that fails is recorded, and the model does without it from then on.
"""

import asyncio
import json
import re
import time
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from roost.cluster.errors import EngineFailed
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.command.sleep.failed_steps import ModelSteps, SwapStep
from roost.worker.engines.command.sleep.probe import WakeProbe, find_probe
from roost.worker.engines.command.sleep.weights_file import WeightsFiles
from roost.worker.engines.managed.control_api import ControlApi, ControlError
from roost.worker.engines.managed.endpoints import ONLY_MODEL, ControlCall, ServerEndpoints
from roost.worker.tasks import task_scope, until

LISTENER_CHECK_S: Final = 1.0
_VERSION_PATHS: Final = ("/version", "/server_info", "/get_server_info")  # vLLM's, SGLang's, and an older SGLang's
# Another program has taken the GPU's memory, which says nothing about the next time.
_PASSING_ERROR: Final = re.compile(r"out of memory|Memory usage increased", re.IGNORECASE)

log = get_logger()


class ServerSleep:
    """The sleeps of one server. Its calls raise EngineFailed, and have no timeout.

    `files` is None unless it has the plug-in. With `keeps_connector`, a sleep leaves the KV caches that the server has in LMCache.
    """

    def __init__(
        self, endpoints: ServerEndpoints, api: ControlApi, failed: ModelSteps, files: WeightsFiles | None, *, keeps_connector: bool
    ) -> None:
        self.failed = failed
        self._model = failed.model
        self._endpoints = endpoints
        self._api = api
        self._files = files
        self._keeps_connector = keeps_connector
        self._steps: list[SwapStep] = []  # since the sleep began; empty while it is awake
        self._proven: set[SwapStep] = set()
        self._probe: WakeProbe | None = None

    @property
    def can_sleep(self) -> bool:
        return self.can_write_weights or not self.failed.why_failed(SwapStep.RAM)

    @property
    def can_write_weights(self) -> bool:
        return self._files is not None and not (self._files.why_not or self.failed.why_failed(SwapStep.FILE))

    def measure_files(self) -> tuple[int, int]:
        """Return the bytes of the weights' files, and those of them that are in the page cache. Blocks."""
        return (0, 0) if self._files is None else self._files.measure()

    async def write_weights(self) -> None:
        """Write the weights' files while the server serves. A failure shows in `can_write_weights`."""
        if self._files is not None and self.can_write_weights and not self._steps:
            with suppress(ControlError):  # the sleep will try again
                await self._files.write()

    async def delete_weights(self) -> None:
        """Delete the weights' files, unless the server sleeps."""
        if self._files is not None and not self._steps:
            with suppress(ControlError):  # a server that has ended has no files
                await self._files.remove()

    async def sleep(self, *, to_file: bool) -> SwapStep:
        """Put the server to sleep, and return where its weights are."""
        step = SwapStep.FILE if to_file and self.can_write_weights else SwapStep.RAM
        if why := self.failed.why_failed(step):
            raise EngineFailed(self._model, f"it has failed to sleep in RAM before: {why}")
        self._steps = [step]
        await self._attempt(self._sleep(step))
        return step

    async def _sleep(self, step: SwapStep) -> None:
        began_at = time.monotonic()
        if self._files is not None and step is SwapStep.RAM:
            await self._files.remove()
        elif self._files is not None:
            await self._files.write()
            if self._files.why_not:  # the worker has not set RAM aside for them
                raise EngineFailed(self._model, f"its weights could not be written: {self._files.why_not}")
        written_at = time.monotonic()
        if not self._proven:
            self._probe = await find_probe(self._api)
        probed_at = time.monotonic()
        call = self._endpoints.unload(ONLY_MODEL)
        await self._call(replace(call, path=f"{call.path}&reset_connector=false") if self._keeps_connector else call, is_awake=False)
        times = _rounded(write_s=written_at - began_at, probe_s=probed_at - written_at, sleep_s=time.monotonic() - probed_at)
        log.info("server_slept", model=self._model, weights_in=step.value, **times)

    def add_step(self, step: SwapStep) -> None:
        """Record that the sleeping server has also been parked or moved."""
        self._steps.append(step)

    async def wake(self) -> None:
        await self._attempt(self._wake())
        self._proven.update(self._steps)
        self._steps = []

    async def _wake(self) -> None:
        began_at = time.monotonic()
        await self._call(self._endpoints.load(ONLY_MODEL)[0], is_awake=True)
        woken_at = time.monotonic()
        probe = None if self._proven.issuperset(self._steps) else self._probe
        if probe is not None and not await probe.passes(self._api):
            raise ControlError("its server gives another result after the wake than before the sleep")
        times = _rounded(wake_s=woken_at - began_at, probe_s=time.monotonic() - woken_at)
        log.info("server_woke", model=self._model, after=",".join(self._steps), is_probed=probe is not None, **times)

    async def _attempt(self, work: Coroutine[None, None, None]) -> None:
        """Run a sleep or a wake, and record its failure."""
        try:
            await self._while_listening(work)
        except ControlError as error:
            if not (error.is_down or _PASSING_ERROR.search(str(error))):
                await self._blame(str(error))
            raise EngineFailed(self._model, str(error)) from error

    async def _blame(self, why: str) -> None:
        """Blame the last step of this sleep that has never worked. If all have, blame the last one, unless the server was killed."""
        suspects = [step for step in self._steps if step not in self._proven]
        if not (suspects or await self._has_died()):
            suspects = self._steps
        if suspects:
            self.failed.record(suspects[-1], why)

    async def _has_died(self) -> bool:
        try:
            await self._api.send(ControlCall("/health"), self._api.server.check_timeout_s)
        except ControlError as error:
            return error.status in (0, HTTPStatus.SERVICE_UNAVAILABLE)
        return False

    async def _while_listening(self, work: Coroutine[None, None, None]) -> None:
        """Await `work` until the server stops listening. vLLM does that after its engine has died, and never ends a pending call."""
        is_down = asyncio.Event()
        async with task_scope() as tasks:
            watching = tasks.create_task(self._watch_listener(is_down))
            await until(is_down, work)
            watching.cancel()
        if is_down.is_set():
            raise ControlError("its server has died")

    async def _watch_listener(self, is_down: asyncio.Event) -> None:
        while not is_down.is_set():
            await asyncio.sleep(LISTENER_CHECK_S)
            try:
                await self._api.check_alive()
            except ControlError as error:
                if error.is_down:
                    is_down.set()

    async def _call(self, call: ControlCall, *, is_awake: bool) -> None:
        await self._api.send(call, None)
        if (query := self._endpoints.query) is not None and (await self._api.query(query))[ONLY_MODEL].has_memory != is_awake:
            raise ControlError(f"its server accepted POST {call.path}, but its state did not change")


def _rounded(**seconds: float) -> dict[str, float]:
    return {name: round(value, 3) for name, value in seconds.items()}


async def server_version(api: ControlApi) -> str:
    """Return the version that vLLM or SGLang states, or ""."""
    for path in _VERSION_PATHS:
        with suppress(ControlError, TimeoutError, ValueError, LookupError, TypeError):
            return str(json.loads(await api.send(ControlCall(path), api.server.check_timeout_s))["version"])
    return ""
