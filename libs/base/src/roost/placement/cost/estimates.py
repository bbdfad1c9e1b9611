"""How long a request would wait on a candidate before it starts to run: what is known is used, what is not is stated here.

A slot is assumed to be freed every `service time / slots` seconds, so a request with `ahead` before it and `free` slots starts at the
`ahead + 1 - free`-th of these moments. A model that is not ready is loaded meanwhile; the requests that wait for the same load
start before this one. The wait is what the later of the two is expected to be: more than either, since the slot may take longer than the
load by chance. Where fewer requests of a model run at once than there are slots, the same holds of the model's places among its own
requests, and the longer wait counts. A load begins when memory for it is free.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from roost.cluster.catalogue import MAX_MODELS
from roost.cluster.model_spec import GGUF_ENGINES
from roost.cluster.view import ClusterView, WorkerEntry
from roost.cluster.worker_state import CatalogueModel, ModelStatus, ModelTiming, ReportDelta
from roost.placement.cost.demand import Demand, DemandSnapshot
from roost.placement.cost.memory import HeldMemory, held_memory
from roost.placement.cost.service_times import ServiceTimes
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import A_SLOT_IS_LEFT, DEPENDS_ON_MODEL, Candidate, Estimate
from roost.placement.state.occupancy import ahead_and_free, held_up_requests

# A request on a worker that has measured none: 0.1 s to the first token and 128 tokens at 15 ms, a short answer of a small
# model on an L40S (llm-d inference simulator, profile "small-l40s").
DEFAULT_SERVICE_TIME_S = 2.0
# Bytes a second from an NVMe disk to the device by an ordinary loader: 13.3 GB in 4.9 s (opt-6.7b as safetensors on two PCIe 4 disks,
# ServerlessLLM's published benchmark).
DEFAULT_LOAD_BANDWIDTH = 2.7e9
# llama.cpp on a processor starts a child process first and then reads and repacks the weights: 1.2 s for 253 MB (Gemma 3 270M, two cores).
LLAMACPP_START_S = 1.0
LLAMACPP_LOAD_BANDWIDTH = 1.0e9
# A model whose size nobody stated: what 13.5 GB, a 7B model in 16 bits, takes at that bandwidth.
DEFAULT_LOAD_TIME_S = 5.0
NEVER_MEASURED = ModelTiming()
NO_TIMINGS: Mapping[str, ModelTiming] = {}


class LearnedSnapshot(NamedTuple):
    """Estimates written down: seconds by model, and the demand."""

    service_time_s: tuple[tuple[str, float], ...]
    load_time_s: tuple[tuple[str, float], ...]
    demand: DemandSnapshot


class WaitEstimator:
    """State: what requests of each model take, the last load of each that any worker reported, for workers that have none of their own, and
    the demand.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self.demand = Demand()
        self.services = ServiceTimes()
        self._load_time_s: dict[str, float] = {}

    def learn(self, before: WorkerEntry | None, after: WorkerEntry | None, said: ReportDelta | None = None) -> None:
        """Take over what a worker has measured since its report `before`; None: it was not there, or is no more.

        `said`: which may differ between the two reports; None: they are compared.
        """
        if said is not None and not said.changed_timings:
            return
        known: Mapping[str, ModelTiming] = NO_TIMINGS if before is None else before.state.timings
        timings: Mapping[str, ModelTiming] = NO_TIMINGS if after is None else after.state.timings
        if said is None and known == timings:
            return
        named = {*known, *timings} if said is None else said.changed_timings
        measured = [name for name in named if (now := timings.get(name)) is not (was := known.get(name)) and now != was]
        entry = after or before
        if entry is None or not measured:
            return
        self.services.learn(entry.node_id, measured, known, timings)
        for model in measured:
            load_s = timings.get(model, NEVER_MEASURED).load_time_s
            is_kept = model in self._load_time_s or len(self._load_time_s) < MAX_MODELS
            if load_s and load_s != known.get(model, NEVER_MEASURED).load_time_s and is_kept:
                self._load_time_s[model] = load_s

    def snapshot(self) -> LearnedSnapshot:
        """All that was learned."""
        return LearnedSnapshot(tuple(self.services.by_model.items()), tuple(self._load_time_s.items()), self.demand.snapshot())

    def restore(self, snapshot: LearnedSnapshot) -> None:
        """Go on from what was learned, instead of what this one has."""
        self.services.restore(snapshot.service_time_s)
        self._load_time_s = dict(snapshot.load_time_s)
        self.demand.restore(snapshot.demand)

    def of(self, candidate: Candidate, request: PlacementRequest, now: float) -> Estimate:
        """What the request would wait on the candidate, if it went there now."""
        model = request.model
        if model not in candidate.ready:
            if model in candidate.loading or model in candidate.reserved.by_model:
                return self._with_load(candidate, request, now)
            return self._with_first_load(candidate, request, now)
        plain = candidate.plain or candidate.keep_plain(self._plain(candidate))
        if plain is A_SLOT_IS_LEFT or not (request.priority or plain is DEPENDS_ON_MODEL):  # a slot that is left is left at any priority
            return plain
        return self._of_ready(candidate, request)

    def _of_ready(self, candidate: Candidate, request: PlacementRequest) -> Estimate:
        model = request.model
        ahead, free = ahead_and_free(candidate, request.priority)
        status = candidate.state.models[model]
        held_up = candidate.held_up
        if held_up is None:
            held_up = held_up_requests(candidate)
        waiting = (max(ahead - held_up, min(status.queued, ahead)) if held_up else ahead) - free
        if 0 < status.max_parallel < candidate.state.slots:
            return self._among_its_own(candidate, request, status, ahead, waiting)
        if waiting < 0:
            return A_SLOT_IS_LEFT
        service_s = candidate.service_time_s or self.mixed_service_s(candidate, model)
        return Estimate((waiting + 1) * service_s / candidate.state.slots, waiting, None, False, 0.0)

    def ready_wait_s(self, candidate: Candidate, request: PlacementRequest) -> float:
        """`of(...).wait_s` at priority 0 where the model is ready: what an index of holders asks for each of them with each report."""
        plain = candidate.plain or candidate.keep_plain(self._plain(candidate))
        return plain.wait_s if plain.wait_s >= 0 else self._of_ready(candidate, request).wait_s

    def plain_wait_s(self, candidate: Candidate) -> float | None:
        """`ready_wait_s` where it is the same for all models that are ready there, else None."""
        plain = candidate.plain or candidate.keep_plain(self._plain(candidate))
        return None if plain is DEPENDS_ON_MODEL else plain.wait_s

    def _plain(self, candidate: Candidate) -> Estimate:
        """What a request at priority 0 waits for a slot where its model is ready, whichever it is: candidates keep it."""
        slots = candidate.state.slots
        if candidate.has_limits:
            return DEPENDS_ON_MODEL
        ahead, free = ahead_and_free(candidate, 0)
        waiting = ahead - free
        if waiting < 0:
            return A_SLOT_IS_LEFT
        if candidate.loading and held_up_requests(candidate):  # without limits nothing else holds anybody up
            return DEPENDS_ON_MODEL
        service_s = candidate.service_time_s
        if service_s is None:
            service_s = candidate.keep_service_time(self._mean_service_s(candidate))
        if not service_s:
            return DEPENDS_ON_MODEL
        return Estimate((waiting + 1) * service_s / slots, waiting, None, False, 0.0)

    def _among_its_own(self, candidate: Candidate, request: PlacementRequest, status: ModelStatus, ahead: int, waiting: int) -> Estimate:
        """The estimate where the ready model runs fewer requests at once than there are slots; `waiting` is for a slot alone.

        Which priorities its own requests have is not known: those ahead of this one are at most all that are ahead.
        """
        model, places, reserved = request.model, status.max_parallel, candidate.reserved
        reserved_here = reserved.by_model.get(model, 0)
        get_there_first = min(reserved.count - reserved.at_or_above(request.priority), reserved_here)
        left = max(0, places - status.in_flight - get_there_first)
        waiting_here = min(status.queued + reserved_here, ahead) - left
        turn_s = (waiting_here + 1) * self.own_service_s(candidate, model) / places
        return Estimate(max(0.0, turn_s, self._turns_s(candidate, model, waiting + 1)), max(0, waiting, waiting_here), None, False)

    def _with_load(self, candidate: Candidate, request: PlacementRequest, now: float) -> Estimate:
        """The estimate where the model is on its way."""
        model = request.model
        status = candidate.state.models.get(model)
        ahead, free = ahead_and_free(candidate, request.priority)
        load_s = self._load_s(candidate, model, status, now)
        memory_s = self._memory_s(candidate, model, now) if status is None else 0.0
        load_s += memory_s
        places = candidate.state.slots
        if status is not None and status.max_parallel:
            places = min(places, status.max_parallel)
        same_load = min(ahead, candidate.reserved.by_model.get(model, 0) + (0 if status is None else status.queued))
        wait_s = load_s + self._turns_s(candidate, model, same_load + 1 - places, places)
        if (turns := ahead - same_load + 1 - free) > 0:
            wait_s = _later_s(wait_s, self._turns_s(candidate, model, 1), turns)
        wait_s = max(wait_s, self._turns_s(candidate, model, ahead + 1 - free))
        return Estimate(wait_s, max(0, ahead - free), load_s, status is not None, memory_s)

    def _with_first_load(self, candidate: Candidate, request: PlacementRequest, now: float) -> Estimate:
        """The estimate where the request would be the first to wait for the model."""
        model = request.model
        memory_s = self._memory_s(candidate, model, now)
        load_s = self.whole_load_s(candidate, model) + memory_s
        plain = candidate.plain or candidate.keep_plain(self._plain(candidate))
        if plain is A_SLOT_IS_LEFT:
            return Estimate(load_s, 0, load_s, False, memory_s)
        if not (request.priority or plain is DEPENDS_ON_MODEL):
            turns = plain.ahead + 1
            return Estimate(_later_s(load_s, plain.wait_s / turns, turns), turns - 1, load_s, False, memory_s)
        ahead, free = ahead_and_free(candidate, request.priority)
        turns = ahead + 1 - free
        wait_s = _later_s(load_s, self._turns_s(candidate, model, 1), turns) if turns > 0 else load_s
        return Estimate(wait_s, max(0, ahead - free), load_s, False, memory_s)

    def own_service_s(self, candidate: Candidate, model: str) -> float:
        """How long a request of this model holds a slot there: as measured, as all others do, or the default."""
        services = self.services
        service_s = services.of(candidate.node_id, model) if services.longer_by_worker or services.few else services.by_model.get(model)
        return service_s or services.mean_s or DEFAULT_SERVICE_TIME_S

    def _turns_s(self, candidate: Candidate, model: str, turns: int, places: int = 0) -> float:
        """Seconds until slots, or so many places, were freed that many times."""
        return turns * self.mixed_service_s(candidate, model) / (places or candidate.state.slots) if turns > 0 else 0.0

    def mixed_service_s(self, candidate: Candidate, model: str) -> float:
        """Mean seconds that what runs and waits there holds a slot, as far as it was measured; else what this model does."""
        service_s = candidate.service_time_s
        if service_s is None:
            service_s = candidate.keep_service_time(self._mean_service_s(candidate))
        return service_s or self.own_service_s(candidate, model)

    def _mean_service_s(self, candidate: Candidate) -> float:
        """Over the requests that run and wait there, else over the models that were measured there; 0.0 if there are neither."""
        requests, total_s, own_service_s = 0, 0.0, self.own_service_s
        for name, status in candidate.state.models.items():
            if weight := status.in_flight + status.queued:
                requests += weight
                total_s += weight * own_service_s(candidate, name)
        if requests:
            return total_s / requests
        measured = [own_service_s(candidate, name) for name, timing in candidate.state.timings.items() if timing.service_time_s]
        return math.fsum(measured) / len(measured) if measured else 0.0

    @property
    def is_service_known(self) -> bool:
        """Whether anybody has measured yet how long a request takes."""
        return bool(self.services.by_model)

    def surely_s(self, estimate: Estimate) -> float:
        """What of the estimate is known: all of it, but for the waits for slots where nobody has measured yet how long a request takes."""
        return estimate.wait_s if self.is_service_known else estimate.load_s or 0.0

    def _load_s(self, candidate: Candidate, model: str, status: ModelStatus | None, now: float) -> float:
        """Seconds until the model would be ready there, once it has memory."""
        if status is not None and status.ready_in_s:
            return max(0.0, status.ready_in_s - candidate.entry.age_s(now))
        return self.whole_load_s(candidate, model)

    def whole_load_s(self, candidate: Candidate, model: str) -> float:
        """What a load takes: measured there, measured by any worker, expected by the catalogue, or by its size."""
        timing = candidate.state.timings.get(model)
        if timing is not None and timing.load_time_s:
            return timing.load_time_s
        measured_s = self._load_time_s.get(model)
        return _stated_load_s(self._known(candidate, model)) if measured_s is None else measured_s

    def _memory_s(self, candidate: Candidate, model: str, now: float) -> float:
        """Seconds until the worker has memory for a model that is not there."""
        known = self._known(candidate, model)
        if known is None or not known.size_bytes or not candidate.state.memory_capacity_bytes:
            return 0.0
        held = candidate.held_memory
        if held is None:
            held = candidate.keep_held_memory(self._held_memory(candidate, model))
        if known.size_bytes <= held.free_bytes:
            return 0.0
        return max(0.0, held.seconds_until(known.size_bytes) - candidate.entry.age_s(now))

    def _held_memory(self, candidate: Candidate, model: str) -> HeldMemory:
        return held_memory(
            candidate.state,
            size_of=lambda name: self.size_bytes(candidate, name),
            load_s=lambda status: status.ready_in_s or self.whole_load_s(candidate, status.name),
            service_s=self.mixed_service_s(candidate, model),
        )

    def size_bytes(self, candidate: Candidate, model: str) -> int:
        """What the model would take there, 0 if nobody knows."""
        known = self._known(candidate, model)
        return 0 if known is None else known.size_bytes

    def _known(self, candidate: Candidate, model: str) -> CatalogueModel | None:
        """The worker's own catalogue entry, else anybody's."""
        catalogue = candidate.entry.catalogue
        return (None if catalogue is None else catalogue.models.get(model)) or self._view.model(model)


def _later_s(load_s: float, turn_s: float, turns: int) -> float:
    """What the later of a load and the last of so many turns is expected to be, if the last one takes an exponential time."""
    left_s = load_s - (turns - 1) * turn_s  # of the load when it begins
    return load_s + turn_s * math.exp(-left_s / turn_s) if left_s > 0 else turns * turn_s


def _stated_load_s(known: CatalogueModel | None) -> float:
    """As the worker expects, else by size. A catalogue's size of 0 says that it is served elsewhere and there is nothing to load."""
    if known is None or (known.size_bytes == 0 and not known.engine):
        return DEFAULT_LOAD_TIME_S
    if known.load_time_s:
        return known.load_time_s
    if known.engine in GGUF_ENGINES:
        return LLAMACPP_START_S + known.size_bytes / LLAMACPP_LOAD_BANDWIDTH
    return known.size_bytes / DEFAULT_LOAD_BANDWIDTH
