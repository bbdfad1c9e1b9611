"""Test helpers: a worker runtime without networking, and complete workers on loopback."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field

import grpc
from hang_timeout import HANG_TIMEOUT_S
from one_call import Token, kind_of, run_on, text_request
from prometheus_client import CollectorRegistry
from steered_engine import MB, SteeredEngine, catalogue_of

from roost.cluster.catalogue import Catalogue
from roost.infra.catalogue_file import CatalogueFile
from roost.v1 import worker_pb2, worker_pb2_grpc
from roost.worker.app import RunningWorker, worker
from roost.worker.control.assembly import Surroundings, WorkerModels
from roost.worker.control.catalogue.cluster_models import ClusterEntries
from roost.worker.control.catalogue.entry_check import EntryCheck
from roost.worker.engines.interface import Exported
from roost.worker.execution.runtime import Runtime
from roost.worker.gpu.discovery import FoundGpus
from roost.worker.metrics import WorkerMetrics
from roost.worker.requests.generation import AcceptedEvent, CompletedEvent, GenerationEvent
from roost.worker.settings import WorkerSettings

BESIDE = ("end", "progress", "started")


@dataclass
class World:
    """One runtime with its engine. `until` waits for a condition, rechecking it on each state change."""

    runtime: Runtime
    engine: SteeredEngine
    metrics: WorkerMetrics
    registry: CollectorRegistry
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    async def until(self, holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not holds():
                self.changed.clear()
                await self.changed.wait()

    def count(self, name: str, **labels: str) -> float:
        return self.registry.get_sample_value(name, labels) or 0.0


@asynccontextmanager
async def world(
    catalogue: Catalogue | None = None,
    *,
    budget_mb: int = 100,
    slots: int = 2,
    queue_capacity: int = 64,
    max_parallel: int = 4,
    load_timeout_s: float = 60.0,
    aging_s: float = 10.0,
) -> AsyncIterator[World]:
    """Create a runtime with a steered engine. The default is models a, b and c of 40 MB each in 100 MB of memory."""
    registry = CollectorRegistry()
    metrics, engine = WorkerMetrics(registry), SteeredEngine(max_parallel=max_parallel)
    limits = {"memory": budget_mb * MB, "slots": slots, "queue_capacity": queue_capacity, "load_timeout_s": load_timeout_s}
    settings = settings_for(**limits, eviction="lru", aging_s=aging_s)
    file = CatalogueFile(None, "", default=lambda: catalogue or catalogue_of(a=40, b=40, c=40))
    around = Surroundings(FoundGpus(), None, metrics, lambda _: None, tuple)
    runtime = WorkerModels(settings, ClusterEntries(settings, file, EntryCheck(settings)), {"simulated": engine}, around).runtime
    made = World(runtime, engine, metrics, registry)
    runtime.subscribe(made.changed.set)
    async with runtime.host.running():
        yield made


@dataclass
class Generation:
    """A generation consumed by its own task, which appends to `events`."""

    task: asyncio.Task[None]
    events: list[GenerationEvent]
    grown: asyncio.Event

    @property
    def accepted(self) -> AcceptedEvent:
        return next(event for event in self.events if isinstance(event, AcceptedEvent))

    @property
    def tokens(self) -> list[Token]:
        return [event for event in self.events if isinstance(event, Token)]

    async def until_accepted(self) -> AcceptedEvent:
        await self.until(lambda: bool(self.events))
        return self.accepted

    async def until(self, holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not holds():
                if self.task.done():
                    self.task.result()
                    raise AssertionError(f"the generation ended after {self.events}")
                self.grown.clear()
                await self.grown.wait()

    async def completed(self) -> CompletedEvent:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await self.task
        assert isinstance(self.events[-1], CompletedEvent)
        return self.events[-1]

    async def cancel(self) -> None:
        self.task.cancel()
        await asyncio.wait({self.task})


def generate(runtime: Runtime, model: str = "a", prompt: str = "one two three", **fields: object) -> Generation:
    """Starts a generation; nothing has happened yet when this returns."""
    request = text_request(model=model, prompt=prompt, **fields)  # type: ignore[arg-type]
    events: list[GenerationEvent] = []
    grown = asyncio.Event()

    async def read() -> None:
        try:
            async with aclosing(run_on(runtime, request)) as stream:
                async for event in stream:
                    assert not isinstance(event, Exported)  # no export was requested
                    events.append(event)
                    grown.set()
        finally:
            grown.set()

    return Generation(asyncio.ensure_future(read()), events, grown)


async def responses_of(
    call: grpc.aio.UnaryStreamCall[worker_pb2.ForwardRequest, worker_pb2.ForwardResponse],
) -> list[worker_pb2.ForwardResponse]:
    """Return only the accepted, token and completion events."""
    return [response async for response in call if kind_of(response) not in BESIDE]


def settings_for(**fields: object) -> WorkerSettings:
    """Return settings with free ports, a name and an unreachable coordinator."""
    defaults: dict[str, object] = {"node_id": "worker-1", "port": 0, "metrics_port": 0, "coordinator_port": 1, "drain_timeout_s": 5.0}
    return WorkerSettings(**{**defaults, **fields})  # type: ignore[arg-type]


@asynccontextmanager
async def serving(settings: WorkerSettings, engine: SteeredEngine) -> AsyncIterator[tuple[RunningWorker, worker_pb2_grpc.WorkerAsyncStub]]:
    """Yield a complete worker and a gRPC stub for it."""
    async with worker(settings, {"simulated": engine}) as running:
        options = [("grpc.max_send_message_length", 64 << 20)]
        async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}", options=options) as channel:
            yield running, worker_pb2_grpc.WorkerStub(channel)
