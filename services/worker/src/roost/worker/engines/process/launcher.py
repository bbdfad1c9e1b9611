"""Start an engine's model processes, and keep spare processes so that a load does not wait for Python to start."""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.worker.engines.process.child_process import ChildProcess
from roost.worker.engines.process.gpu_spares import GpuSpares
from roost.worker.engines.process.sandbox import filter_environment, sandboxed_command
from roost.worker.engines.process.spinning import with_short_spin
from roost.worker.engines.process.step_timer import StepTimer

SPARE_DELAY_S: Final = 0.03  # starting a process blocks the event loop, so the requests that waited for the load go first
_ENVIRONMENT: Final = {"GGML_NO_BACKTRACE": "1", "PYTHONUNBUFFERED": "1"}  # an abort must not start a debugger


class ChildLauncher:
    """Starts sandboxed model processes that run `module`. The worker's environment variables override the defaults in `environment`.

    To speed up loads, one idle spare process is started in advance. It takes about 40 MB outside the memory budget, so it is kept only once
    the worker has unloaded a model. Models on GPUs take one of `gpu_spares` instead.
    """

    def __init__(self, module: str, environment: Mapping[str, str] | None = None) -> None:
        self._module = module
        self._defaults = environment or {}
        self._spare: asyncio.Task[ChildProcess] | None = None
        self.has_unloaded = False
        self.gpu_spares = GpuSpares(self._spawn)

    async def start(self, spec: ModelSpec, steps: StepTimer) -> ChildProcess:
        """Return a child process that is ready to load the model `spec`: a spare, or a new one. Raises OSError."""
        if spec.gpu_setup is not None and (child := await self.gpu_spares.take(spec.gpu_setup, steps)) is not None:
            return child
        if spec.gpu_setup is None and self._spare is not None and self._spare.done():
            spare, self._spare = self._spare, None
            if spare.exception() is None and spare.result().is_running:
                return spare.result()
        return await self._spawn(dict(spec.gpu_setup.environment if spec.gpu_setup else ()))

    def note_loaded(self, spec: ModelSpec) -> None:
        """After a model has loaded, pre-start an idle child process for the next load. Starting it earlier would compete for CPU."""
        if spec.gpu_setup is None and self.has_unloaded and self._spare is None:
            self._spare = asyncio.get_running_loop().create_task(self._spawn({}, after_s=SPARE_DELAY_S))

    async def close(self) -> None:
        """Stop the idle child processes that were started in advance."""
        await self.gpu_spares.keep((), 0)
        spare, self._spare, self.has_unloaded = self._spare, None, False
        if spare is not None:
            with suppress(OSError):  # it never started
                await (await spare).kill()

    async def _spawn(self, gpu_variables: Mapping[str, str], after_s: float = 0.0) -> ChildProcess:
        await asyncio.sleep(after_s)
        environment = with_short_spin({**self._defaults, **filter_environment(os.environ), **_ENVIRONMENT, **gpu_variables})
        return await ChildProcess.spawn(sandboxed_command(self._module), lambda _: None, lambda _: None, environment=environment)
