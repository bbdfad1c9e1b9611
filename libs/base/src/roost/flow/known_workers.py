"""Workers that have served a client: whom it calls while no decider answers. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, Generic

from roost.cluster.worker_state import CacheResult
from roost.flow.events import DecisionT

MAX_MODELS: Final = 256  # those asked for longest ago are forgotten first
MAX_WORKERS: Final = 16  # of a model
LOST_AFTER: Final = 100  # requests for the model that others served: one of MAX_WORKERS that share them is passed over so often in 1 of 600
_COLD_START = CacheResult.COLD_START  # to look it up by its class is slow


@dataclass(slots=True)
class _Served(Generic[DecisionT]):
    """A model's requests so far, and its workers, each with the number of the last one that it has served."""

    requests: int = 0
    workers: dict[str, tuple[DecisionT, int]] = field(default_factory=dict)


class KnownWorkers(Generic[DecisionT]):
    """State: for each model the decisions that sent requests to workers which served them, the one called longest ago first, and how many
    requests ago that was. Workers that have lost the model are none of them, as far as it shows: whoever called them
    would have it loaded there, and another one put out.
    """

    def __init__(self) -> None:
        self._by_model: OrderedDict[str, _Served[DecisionT]] = OrderedDict()

    def served(self, model: str, decision: DecisionT, found: CacheResult | None) -> None:
        """A request that was sent there has completed. `found`: what it found there. Had anybody had the model, none had loaded it."""
        served = self._by_model.get(model)
        if served is None:
            served = self._by_model[model] = _Served()
        workers = served.workers
        if found is _COLD_START:
            workers.clear()
        self._by_model.move_to_end(model)
        served.requests += 1
        worker_id = decision.worker_id
        if worker_id not in workers and len(workers) >= MAX_WORKERS:
            del workers[next(iter(workers))]
        workers[worker_id] = decision, served.requests
        if len(self._by_model) > MAX_MODELS:
            self._by_model.popitem(last=False)

    def know(self, model: str) -> bool:
        """Whether there is anybody to call for it."""
        served = self._by_model.get(model)
        return served is not None and bool(served.workers)

    def recall(self, model: str, left_out: Collection[str]) -> DecisionT | None:
        """The decision that sent a request to the next one in turn, None if nobody is known.

        Those left out are forgotten until they serve again, and so are those that have not served for long while others did.
        """
        served = self._by_model.get(model)
        if served is None:
            return None
        workers = served.workers
        for worker_id in [name for name, (_, last) in workers.items() if name in left_out or served.requests - last >= LOST_AFTER]:
            del workers[worker_id]
        if not workers:
            return None
        worker_id = next(iter(workers))
        decision, _ = workers[worker_id] = workers.pop(worker_id)
        return decision

    def __repr__(self) -> str:
        return f"<KnownWorkers of {len(self._by_model)} models>"
