"""Know which of a worker's GPUs new processes cannot open, and notice when they can again."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final, NamedTuple

from roost.cluster.gpu_status import GPU_LOST, GPU_READY, GpuStatus, remedy_for
from roost.cluster.model_spec import GpuSetup
from roost.infra.telemetry.logs import get_logger
from roost.worker.gpu.devices import GpuUnreadable, setup_on
from roost.worker.gpu.discovery import FoundGpus, find_gpus
from roost.worker.gpu.monitor import GpuMonitor
from roost.worker.gpu.probes import ask_cuda, ask_llama_cpp

MIN_RECHECK_S: Final = 5.0
RECHECK_MULTIPLE: Final = 10  # of a check's duration, so that checks take little of the CPU on which the models now run
MAX_NAMED: Final = 2  # GPUs; more names would crowd the driver's message out of a report

log = get_logger()


class GpuLoss(NamedTuple):
    """The driver's message ("" if nothing is lost), the indexes of the lost GPUs that have a pool, and whether no GPU is left."""

    problem: str = ""
    cards: frozenset[int] = frozenset()
    is_total: bool = False


class GpuHealth:
    """The one owner of `loss`. Only a probe changes it: a failed load or a failed reading is merely a reason to `check`."""

    def __init__(self, found: FoundGpus, monitor: GpuMonitor | None, environment: Mapping[str, str]) -> None:
        self.loss = GpuLoss()
        self._found = found
        self._monitor = monitor
        self._environment = environment
        self._cards = found.reader.cards if found.reader else ()
        self._watchers: list[Callable[[GpuLoss], None]] = []
        self._checking = asyncio.Lock()
        self._check_s = 0.0

    @property
    def status(self) -> GpuStatus:
        """What the worker's reports say about its GPUs."""
        working = [card.device for at, card in enumerate(self._cards) if at not in self.loss.cards]
        if self.loss.problem:
            return GpuStatus.of(GPU_LOST, working, self.loss.problem)
        return GpuStatus.of(GPU_READY, working) if self._found.status.state == GPU_LOST else self._found.status

    def watch(self, watcher: Callable[[GpuLoss], None]) -> None:
        """Call `watcher` with each new `loss`."""
        self._watchers.append(watcher)

    async def start(self) -> None:
        """Take in a loss that began before the worker started."""
        found = self._found
        if found.status.state == GPU_LOST and not found.knows_gpus:
            self._set(GpuLoss(found.status.problem, is_total=True))
        elif found.status.state == GPU_LOST:
            await self.check(range(len(self._probe_environments())))

    async def check(self, suspects: Collection[int] = ()) -> None:
        """Probe each GPU in a new process, and update `loss`. Models that run on the GPUs are not disturbed.

        The lost GPUs and those with an index in `suspects` must also give it a context. Unified memory has the index 0.
        """
        if not self._found.knows_gpus or sys.platform == "darwin":  # Metal has no driver to lose
            return
        async with self._checking:
            began = time.monotonic()
            probes = [
                self._probe(environment, opens_context=at in suspects or at in self.loss.cards or self.loss.is_total)
                for at, environment in enumerate(self._probe_environments())
            ]
            answers = await asyncio.gather(*probes)
            self._check_s = time.monotonic() - began
            self._set(self._loss_of(answers))

    async def run(self, restart_worker: Callable[[], Awaitable[None]]) -> None:
        """Keep checking while a GPU is lost or cannot be read.

        A worker's pools are fixed at its start. If the driver named no GPU then, only `restart_worker` can bring one into use.
        """
        read_problem, is_found = "", False
        while True:
            await asyncio.sleep(max(MIN_RECHECK_S, RECHECK_MULTIPLE * self._check_s))
            before, read_problem = read_problem, self._read_problem
            if self.loss.problem and not self._found.knows_gpus:
                if not is_found and await self._finds_gpus():
                    log.warning("gpu_found", note="the worker restarts to use it, once it is idle; stop and start a WorkerNode yourself")
                    is_found = True
                if is_found:
                    await restart_worker()
            elif self.loss.cards or self.loss.is_total or read_problem != before:  # no probe can add a GPU that has no pool
                await self.check()

    @property
    def _read_problem(self) -> str:
        return "" if self._monitor is None else self._monitor.problem

    async def _finds_gpus(self) -> bool:
        began = time.monotonic()
        found = await find_gpus(self._environment)
        if found.reader is not None:
            await found.reader.close()
        self._check_s = time.monotonic() - began
        return found.knows_gpus

    def _probe_environments(self) -> list[Mapping[str, str]]:
        """Return the variables that show a process one GPU, for each GPU. One probe stands for all if they cannot be told apart."""
        reader = self._found.reader
        if reader is None or not reader.variable:
            return [self._environment]
        setups = [setup_on((at,), GpuSetup(), self._cards, reader.variable) for at in range(len(self._cards))]
        return [{**self._environment, **dict(setup.environment)} for setup in setups]

    async def _probe(self, environment: Mapping[str, str], *, opens_context: bool) -> str:
        """Return why a new process gets no GPU, or "". If llama.cpp gives no answer, CUDA's driver decides."""
        found, problem = self._found, ""
        if found.is_builtin_on_gpu:
            try:
                problem = await ask_llama_cpp(environment, with_unified=found.reader is None)
            except GpuUnreadable as error:
                problem = str(error)
            else:
                if problem or not opens_context:
                    return problem
        cuda_error = await ask_cuda(environment, opens_context=opens_context) if found.uses_cuda else None
        return problem if cuda_error is None else cuda_error

    def _loss_of(self, answers: list[str]) -> GpuLoss:
        message = next(filter(None, answers), "")
        if not message:
            return GpuLoss(self._found.missing)
        if not self._cards:
            return GpuLoss(message, is_total=True)
        lost = [at for at in range(len(self._cards)) if len(answers) == 1 or answers[at]]
        names = ", ".join(self._cards[at].name for at in lost) if len(lost) <= MAX_NAMED else f"{len(lost)} GPUs"
        parts = f"{names}: {message}", self._read_problem, self._found.missing
        return GpuLoss("; ".join(filter(None, parts)), frozenset(lost), is_total=len(lost) == len(self._cards))

    def _set(self, loss: GpuLoss) -> None:
        if loss == self.loss:
            return
        self.loss = loss
        if loss.problem:
            log.error("gpu_lost", why=loss.problem, fix=remedy_for(loss.problem))
        else:
            log.info("gpu_recovered")
        for watcher in self._watchers:
            watcher(loss)
