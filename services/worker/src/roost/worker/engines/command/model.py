"""A model whose server the worker started: relay its requests, measure its processes, and stop them at the end."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, RoostError
from roost.cluster.model_spec import AdapterFile
from roost.worker.core.timings import SpareUse
from roost.worker.engines.adapter_model import NO_ADAPTERS, AdapterModel, ServesAdapters
from roost.worker.engines.command.adapter_calls import AdapterCalls
from roost.worker.engines.command.address import ServerAddress
from roost.worker.engines.command.freeze_check import FreezeCheck
from roost.worker.engines.command.parking.server_parking import ServerParking
from roost.worker.engines.command.server_process import ServerProcess
from roost.worker.engines.command.sleep.failed_steps import SwapStep
from roost.worker.engines.command.sleep.server_sleep import ServerSleep
from roost.worker.engines.context import RUN_ENDED, MemoryUse
from roost.worker.engines.interface import SleepUse, UnloadFailed
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.engines.upstream.client import ServerOwner
from roost.worker.engines.upstream.errors import is_compute_error
from roost.worker.engines.wrapped_model import WrappedModel
from roost.worker.tasks import task_scope, wait_at_most

MEASURE_S: Final = 2.0
EXIT_NOTICE_S: Final = 1.0  # a dying server's sockets close just before its exit is reported


@dataclass(frozen=True, slots=True)
class StartedServer:
    """A model server process that is ready for requests, with its address and the clients for its management endpoints."""

    process: ServerProcess
    address: ServerAddress
    port_lock: ExitStack
    freeze_check: FreezeCheck
    parking: ServerParking
    sleep: ServerSleep | None = None  # None without sleep mode
    adapter_calls: AdapterCalls | None = None  # None unless it was started with LoRA enabled
    slots: ServerSlots | None = None  # None unless the worker chooses its slots
    spare_use: SpareUse | None = None  # None unless it was a spare


class CommandModel(WrappedModel, ServesAdapters, ServerOwner):
    """A loaded model that is served by a child process of the worker, such as vLLM.

    `on_memory` receives each measurement of that server's memory. `on_end` is called once, with why it crashed ("" after a normal stop)
    and whether it had served a request.
    """

    def __init__(
        self,
        spec: ModelSpec,
        upstream: OpenAIModel,
        server: StartedServer,
        on_memory: Callable[[MemoryUse], None],
        on_end: Callable[[str, bool], None],
    ) -> None:
        super().__init__(upstream)
        upstream.set_owner(self)
        self._spec = spec
        self._server = server
        self._process = server.process
        self._on_memory = on_memory
        self._on_end = on_end
        self._has_served = asyncio.Event()
        self._why_lost = ""
        self._has_ended = False
        self._is_in_tree = False
        self._is_asleep = False  # from the sleep call until the wake call has returned
        self._sampled_bytes = 0  # the RAM of its processes at the last sample
        self._asleep_bytes: dict[SwapStep, int] = {}  # and after its first sleep of each kind

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def has_served(self) -> bool:
        return self._has_served.is_set()

    @property
    def spare_use(self) -> SpareUse | None:
        return self._server.spare_use

    @property
    def can_sleep(self) -> bool:
        return self._server.sleep is not None and self._server.sleep.can_sleep

    @property
    def can_write_weights(self) -> bool:
        return self._server.sleep is not None and self._server.sleep.can_write_weights

    async def prepare_sleep(self, *, to_file: bool) -> None:
        if (sleep := self._server.sleep) is not None:
            await (sleep.write_weights() if to_file else sleep.delete_weights())

    async def sleep(self, *, to_file: bool) -> SleepUse:
        if (sleep := self._server.sleep) is None:
            raise EngineFailed(self._spec.name, "its server was not started with sleep enabled")
        self._is_asleep = True
        step = await sleep.sleep(to_file=to_file)
        if step not in self._asleep_bytes:
            use = await self.sleep_use()
            self._asleep_bytes[step] = use.host_bytes
            return use
        # Measuring GBs of processes takes a tenth of a swap's time, so the samples do that. The last one was taken while it was awake.
        first_bytes = self._asleep_bytes[step]
        return SleepUse(first_bytes and max(first_bytes, self._sampled_bytes), *await self._measure_files())

    async def sleep_use(self) -> SleepUse:
        host_bytes = (await asyncio.to_thread(self._process.measure)).memory_bytes if await self._is_measurable() else 0
        return SleepUse(host_bytes, *await self._measure_files())

    async def _measure_files(self) -> tuple[int, int]:
        return (0, 0) if self._server.sleep is None else await asyncio.to_thread(self._server.sleep.measure_files)

    async def wake(self) -> None:
        if self._server.sleep is not None:
            await self._server.sleep.wake()
        self._is_asleep = False

    @property
    def parking(self) -> ServerParking:
        return self._server.parking

    @property
    def can_park(self) -> bool:
        return self.can_sleep and not self.parking.why_not

    @property
    def can_move(self) -> bool:
        return self.can_park and self.parking.can_move

    async def park(self) -> SleepUse:
        await self.parking.park()
        self._add_step(SwapStep.PARK)
        return await self.sleep_use()

    async def unpark(self, device: str) -> None:
        is_move = device != self.parking.device
        await self.parking.unpark(device)
        if is_move:
            self._add_step(SwapStep.MOVE)

    def _add_step(self, step: SwapStep) -> None:
        if self._server.sleep is not None:
            self._server.sleep.add_step(step)

    @property
    def loaded_adapters(self) -> Mapping[str, AdapterFile]:
        return NO_ADAPTERS if self._server.adapter_calls is None else self._server.adapter_calls.loaded

    async def acquire_adapter(self, file: AdapterFile) -> AdapterModel | None:
        if (calls := self._server.adapter_calls) is None:
            return None
        adapter = await calls.acquire(file)
        assert adapter.upstream is not None  # noqa: S101  # an adapter in use stays loaded
        return AdapterModel(adapter.upstream, lambda: calls.release(adapter))

    async def unload_adapter(self, name: str) -> bool:
        return self._server.adapter_calls is not None and await self._server.adapter_calls.unload(name)

    async def _is_measurable(self) -> bool:
        """Return whether the model server runs in the worker's process tree, where its memory can be measured. False for a container."""
        if not (self._is_in_tree or self._spec.stop_command):
            self._is_in_tree = await asyncio.to_thread(self._process.listens_on, self._server.address)
        return self._is_in_tree

    async def diagnose(self, error: RoostError | None) -> None:
        """Raise an error that marks the model as crashed, if its server has exited, is lost or can no longer compute."""
        if isinstance(error, EngineFailed) and (self.is_open or self._why_lost):
            await asyncio.wait({self._process.ended}, timeout=EXIT_NOTICE_S)
            if self._process.ended.done() or error.is_model_lost or is_compute_error(error):
                raise EngineFailed(self._spec.name, self._mark_lost(error.why), is_model_lost=True) from error

    def record_success(self) -> None:
        self._has_served.set()

    async def wait_lost(self) -> str:
        """Wait until the server exits or hangs, and return why. Its memory is measured meanwhile."""
        async with task_scope() as tasks:
            measuring, hung = tasks.create_task(self._measure()), tasks.create_task(self._upstream.wait_lost())
            checking = tasks.create_task(self._server.freeze_check.run())
            await asyncio.wait({hung, self._process.ended}, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait({self._process.ended}, timeout=EXIT_NOTICE_S)
            why = hung.result() if hung.done() else ""
            for task in (measuring, checking, hung):
                task.cancel()
        return self._mark_lost(why)

    def _mark_lost(self, why: str) -> str:
        """Record and return why the server died. Omit the server's log output, which may quote other clients' prompts."""
        ended = self._process.ended
        self._why_lost = self._why_lost or f"{ended.result() if ended.done() else why}; see `roost logs {self._spec.name}`"
        return self._why_lost

    async def _measure(self) -> None:
        """Report the server's memory every MEASURE_S, and at once after its first response: some servers load their weights only then."""
        if self._is_asleep:  # it owes no output, and `sleep_use` measures it
            return
        is_descendant = await self._is_measurable()
        while True:
            has_served = self._has_served.is_set()
            use = await asyncio.to_thread(self._process.measure)
            if is_descendant and not self._process.ended.done():
                self._sampled_bytes = use.memory_bytes
                self._on_memory(MemoryUse(use.memory_bytes, is_complete=has_served, is_sample=True))
            self._server.freeze_check.record_use(use, is_visible=is_descendant)
            await wait_at_most(MEASURE_S, (asyncio.Event() if has_served else self._has_served).wait())

    async def close(self) -> None:
        """Stop the server. Raises UnloadFailed if a process survives SIGKILL, as one that is stuck in a driver does."""
        try:
            if self._server.slots is not None and self.is_open and not (self._why_lost or self._process.ended.done()):
                await self._server.slots.save_idle()
        finally:
            await self._stop()

    async def _stop(self) -> None:
        await self._upstream.close()
        self.parking.kill_locked()
        if not await self._process.stop():
            raise UnloadFailed("a process of its server cannot be killed", is_usable=False)
        if not self._has_ended:
            self._has_ended = True
            self._server.port_lock.close()
            self._on_memory(RUN_ENDED)
            self._on_end(self._why_lost, self.has_served)
