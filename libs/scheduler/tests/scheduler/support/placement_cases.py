"""Small clusters for placement tests."""

import random
from collections import Counter
from collections.abc import Iterable

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.placer import Placer

GB = 1_000_000_000
MODELS = (CatalogueModel("llama-7b", "simulated", 13 * GB), CatalogueModel("phi-2", "simulated", 5 * GB))


def worker(node_id: str, *ready: str, **fields: object) -> WorkerState:
    """Build a streaming worker's report with these models ready. `loading` maps names to seconds; `fields` go to WorkerState."""
    loading = fields.pop("loading", {})
    assert isinstance(loading, dict)
    models = {name: ModelStatus(name, ModelPhase.READY, 5 * GB) for name in ready}
    models |= {name: ModelStatus(name, ModelPhase.LOADING, 5 * GB, ready_in_s=seconds) for name, seconds in loading.items()}
    return WorkerState(node_id, **{"models": models, "epoch": 1, "sequence": 1, "catalogue": MODELS} | fields)  # type: ignore[arg-type]


def running(**requests: int) -> WorkerState:
    """Build the report of a worker that is running this many requests for each model."""
    models = {name: ModelStatus(name, ModelPhase.READY, 5 * GB, in_flight=count) for name, count in requests.items()}
    return worker("w", models=models, slots=8, busy_slots=sum(requests.values()))


def timings(**seconds: tuple[float, float]) -> dict[str, ModelTiming]:
    """Service and load times by model; underscores stand for dashes."""
    return {name.replace("_", "-"): ModelTiming(*pair) for name, pair in seconds.items()}


class Case:
    """A view of some workers, reported at time 0, and a placer on it."""

    def __init__(self, policy: str, workers: Iterable[WorkerState], seed: int = 7) -> None:
        self.view = ClusterView(catalogue=MODELS)
        self.placer = Placer(self.view, policy, rng=random.Random(seed), scheduler_id="d")
        for state in workers:
            self.view.apply(state, 0.0, is_streamed=state.epoch > 0)

    def decide(
        self, model: str = "llama-7b", *, now: float = 0.0, excluded: Iterable[str] = (), priority: int = 0, deadline_s: float = 0.0
    ) -> Decision:
        return self.placer.decide(PlacementRequest("r", model, priority, deadline_s=deadline_s, excluded=frozenset(excluded)), now)

    def record_overlap(self, model: str, now: float) -> None:
        """Show the placer that the model has several users, by a report of 2 running requests."""
        self.placer.demand.record_report(running(**{model: 2}), now)

    def burst(self, count: int, model: str = "llama-7b", excluded: Iterable[str] = ()) -> Counter[str]:
        """Count the requests that each worker gets out of `count` between two reports."""
        return Counter(self.decide(model, excluded=excluded).worker_id for _ in range(count))


def idle_workers(count: int, *ready: str) -> list[WorkerState]:
    return [worker(f"worker-{number}", *ready) for number in range(count)]


# No two workers tie, because ties are broken at random and by position in an index.
UNEQUAL = [
    worker(
        f"w{number}",
        *(("llama-7b",) if number < 3 else ()),
        timings=timings(llama_7b=(0.1 + 0.01 * number, 2.0 + number / 7), phi_2=(0.1, 3.0 + number / 7)),
        slots=slots,
        queue_depth=number,
        busy_slots=slots,
        gpu_utilization=number / 13,
    )
    for number, slots in enumerate((7, 11, 13, 17, 19, 23))
]
