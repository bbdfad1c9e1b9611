"""One of each thing a recording can hold, with no field at its default. Release b618f2f7 wrote these to fixtures/b618f2f7/every-key.jsonl.

After a rename in the product, rename it here too. Never rewrite the fixture.
"""

from roost.cluster.decision import Action, Decision, Move, PlacementRequest, Tenant
from roost.cluster.models.known_models import SharedCatalogue
from roost.cluster.replica import Replica
from roost.cluster.tracking.worker_entry import ViewSnapshot, WorkerEntry
from roost.cluster.worker_state import (
    CacheCounters,
    CacheResult,
    CatalogueModel,
    DecisionOutcome,
    GpuSource,
    Liveness,
    ModelFailure,
    ModelPhase,
    ModelStatus,
    ModelTiming,
    WorkerState,
)
from roost.scheduler import inputs
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.cost.demand import DemandSnapshot
from roost.scheduler.cost.estimates import LearnedSnapshot
from roost.scheduler.decider import DeciderSnapshot
from roost.scheduler.placer import PlacerSnapshot
from roost.scheduler.queueing.fairness import SharesSnapshot
from roost.scheduler.queueing.model_queue import ModelQueueSnapshot, Ticket
from roost.scheduler.recording import events
from roost.scheduler.state.failures import ModelBackoff
from roost.scheduler.state.reservations import Reservation

CATALOGUE = (CatalogueModel("a", "simulated", 100, True, 2048, 1.5, ("alias",), 1, 2, 3.5), CatalogueModel("b", "openai", 0))
FAILING = ModelFailure(1, 2, "out of memory", True)
REQUEST = PlacementRequest("r", "a", 3, 10, 20, 4.5, frozenset({"w9"}), True, (7, 8), Tenant("shop", 2.5, 9), 5)
REJECTION = events.RecordedRejection("NO_WORKERS", "no worker is live")
RATES = (("a", 0.25),)


def state(node_id, gpu_source, **more):
    return WorkerState(
        node_id,
        models={"a": ModelStatus("a", ModelPhase.READY, 100, 1, 2, 0.0, True, 4), "b": ModelStatus("b", ModelPhase.LOADING, 50, 0, 3, 2.5)},
        queue_depth=5,
        gpu_utilization=0.5,
        timestamp=1000.5,
        epoch=6,
        sequence=7,
        address="w:1",
        http_address="w:2",
        peer_address="w:3",
        memory_capacity_bytes=900,
        memory_used_bytes=150,
        slots=8,
        busy_slots=1,
        queue_by_priority=(2, 3, 0, 0, 0, 0, 0, 0, 0, 0),
        timings={"a": ModelTiming(0.1, 0.2, 0.3, 4), "b": ModelTiming(0.5, 0.6)},
        is_draining=True,
        gpu_source=gpu_source,
        cache=CacheCounters(1, 2, 3, 4, 5),
        failing={"b": FAILING},
        **more,
    )


def decision(action):
    return Decision("d-1", "r", "w1", "w:1", action, 0.75, "why", 0.125, "affinity", True, (Move("b", 2, "w2"),), (Replica("b"),))


SHARED = SharedCatalogue(CATALOGUE)
ENTRY = WorkerEntry(state("w1", GpuSource.NVML), Liveness.SUSPECT, 9.5, True, 2, SHARED, CacheCounters(6, 7, 8, 9, 10))
BEGINNING = events.RecordingHeader(
    SchedulerConfig("c1", "affinity", True, True, False, 4.0, 11.0, 12.0, "w1", 13, 14, ("housing",)),
    events.Origin("gossip", 15, 16.5),
    17,
    DeciderSnapshot(
        ViewSnapshot(18.0, 19.0, 20, CATALOGUE, (SHARED,), CATALOGUE[1:], (ENTRY,), ("w1",), ("w0",), 10.0, 9.75, 1.5, 2.5, 3.5, 21),
        PlacerSnapshot(
            22,
            10.0,
            (("d-0", Reservation("w1", "a", 2, 9.25)),),
            LearnedSnapshot((("a", 0.1),), (("a", 0.2),), DemandSnapshot(0.5, (("a", 3.0, 9.0),), (("w2", RATES),))),
            (("w1", ((Replica("a"), 4.0),)),),
            (("b", "w1", ModelBackoff(FAILING, 30.0)),),
            SharesSnapshot(1.25, (("shop", 2.25, 8.5),)),
        ),
        (ModelQueueSnapshot((Ticket(1, REQUEST, 9.0, True),), 10.5, True, 8.0),),
        23,
    ),
)
OUTCOMES = tuple(
    DecisionOutcome(f"d-{number}", result)
    for number, result in enumerate((CacheResult.HIT, CacheResult.COLD_START, CacheResult.JOIN, CacheResult.REFUSED))
)
EVENTS = (
    events.RecordedEvent(
        inputs.Reported(state("w2", GpuSource.BUSY_SLOTS, catalogue=CATALOGUE[:1], outcomes=OUTCOMES), True, 3),
        11.0,
        ((1, decision(Action.SERVE)),),
    ),
    events.RecordedEvent(inputs.Gossiped(state("w2", GpuSource.UNKNOWN, catalogue=CATALOGUE), Liveness.LIVE, 11.25, 11.125), 11.5),
    events.RecordedEvent(inputs.StreamLost("w2", 6, 3), 12.0),
    events.RecordedEvent(inputs.StreamEnded("w1", 6, 2), 13.0),
    events.RecordedEvent(inputs.LivenessUpdate("w2", Liveness.DEAD), 14.0),
    events.RecordedEvent(inputs.Forgotten("w2"), 15.0),
    events.RecordedEvent(inputs.RemoteDemand("w3", RATES), 16.0),
    events.RecordedEvent(inputs.TimePassed(), 17.0),
    events.RecordedEvent(inputs.ReportTimeoutCheck(0.5), 18.0),
    events.RecordedEvent(inputs.CatalogueChanged(CATALOGUE), 19.0),
    events.RecordedRequest(REQUEST, 20.0, decision(Action.COLD_START)),
    events.RecordedDryRun(REQUEST, 21.0, decision(Action.MIGRATE)),
    events.RecordedRequest(REQUEST, 22.0, 24),
    events.RecordedCancel(24, 23.0),
    events.RecordedTimer(24.0, ((25, REJECTION),)),
    events.RecordedEvent(inputs.Stopping("coordinator"), 25.0),
)
