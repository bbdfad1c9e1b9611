"""Random histories for a recorded scheduler."""

import itertools
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from roost.cluster.decision import Decision, PlacementRequest, Tenant
from roost.cluster.errors import RoostError
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.models.tiers import FetchRates, StorageTier, StoredModel
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import (
    CacheCounters,
    CacheResult,
    CatalogueModel,
    DecisionOutcome,
    Liveness,
    ModelFailure,
    ModelPhase,
    ModelStatus,
    ModelTiming,
    WorkerState,
)
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import Effect, ResultEffect
from roost.scheduler.inputs import (
    CatalogueChanged,
    Forgotten,
    Gossiped,
    LivenessUpdate,
    RemoteDemand,
    Reported,
    ReportTimeoutCheck,
    SchedulerInput,
    Stopping,
    StreamEnded,
    StreamLost,
    TimePassed,
)
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.recording import format1
from roost.scheduler.recording.events import Event, RecordingHeader
from roost.scheduler.recording.journal import Journal
from roost.scheduler.recording.reader import RecordingReader
from roost.scheduler.recording.writer import RecordingWriter

GB = 1_000_000_000
CATALOGUE = tuple(CatalogueModel(f"model-{number}", "simulated", (2 + number % 5) * GB) for number in range(12))
OTHER_CATALOGUE = (*CATALOGUE[:4], CatalogueModel("model-own", "llamacpp", GB, load_time_s=0.3))
NAMES = [model.name for model in (*CATALOGUE, OTHER_CATALOGUE[-1])]

GPU_CATALOGUE = tuple(
    replace(model, footprint=Footprint(1 + at % 2, model.size_bytes // (1 + at % 2), 0)) if at % 3 else model
    for at, model in enumerate(CATALOGUE)
)
TIERED_CATALOGUE = (
    *(replace(model, download_bytes=model.size_bytes * (at % 2)) for at, model in enumerate(CATALOGUE[:4])),
    replace(CATALOGUE[4], base=CATALOGUE[0].name),
    *CATALOGUE[5:],
)


class History:
    """A recorded scheduler that receives random events. `files` holds its recording, rotated every `file_events` events."""

    def __init__(
        self,
        policy: str,
        seed: int,
        *,
        file_events: int = 10**9,
        is_view_shared: bool = False,
        can_send_commands: bool = True,
        workers: int = 12,
        may_queue: bool = True,
        has_gpus: bool = False,
    ) -> None:
        self._has_gpus = has_gpus
        self.files: list[str] = []
        self.rng = random.Random(seed)
        self._names = [f"worker-{number}" for number in range(workers)]
        self._may_queue = may_queue
        self.tenants: Sequence[Tenant] = ()  # each request gets one at random
        self._writer = RecordingWriter()
        self._file_events = file_events
        self._left = file_events
        config = SchedulerConfig(
            "d",
            policy,
            is_view_shared=is_view_shared,
            can_send_commands=can_send_commands,
            local_worker="worker-1" if is_view_shared else "",
            reservation_bound_s=2.0,
            aging_s=3.0,
            longest_wait_s=4.0,
            capacity=9,
            waiting_per_slot=0,
        )
        view = ClusterView(dead_after_s=4.0, forget_after_s=6.0, max_workers=workers - 2, catalogue=CATALOGUE[:3])
        self.decider = Decider(view, config, rng=random.Random())
        self.journal = Journal(self.decider, self._write, self._new_rng, plane="central", wall_offset_s=1e9)
        self.now = 100.0
        self._sequences = itertools.count(1)
        self._ids = itertools.count(1)
        self._decisions: list[Decision] = []
        self._timings: dict[str, dict[str, ModelTiming]] = {}  # what each worker has measured; most of it is as it was
        self._tickets: list[Ticket] = []

    def _new_rng(self) -> tuple[int, random.Random]:
        seed = self.rng.getrandbits(32)
        return seed, random.Random(seed)

    def _write(self, event: RecordingHeader | Event) -> bool:
        if isinstance(event, RecordingHeader):
            self.files.append(self._writer.first_lines(event))
            self._left = self._file_events
            return False
        self.files[-1] += self._writer.line(event)
        self._left -= 1
        return self._left == 0

    def run_steps(self, steps: int) -> None:
        actions = (
            [self._report] * 5
            + [self._schedule] * 8
            + [self._fire_timer] * 3
            + [self._time, self._lose, self._cancel, self._gossip, self._preview]
        )
        for _ in range(steps):
            self.now += self.rng.choice((0.0, 0.01, 0.1, 0.1, 0.7)) * 4 / len(self._names)  # a report of each about every 3 s
            self.rng.choice(actions)()

    def _state(self) -> WorkerState:
        state = self._state_without_gpus()
        gpus = int(state.node_id[-1]) % 4 if self._has_gpus else 0
        return self._with_gpus(state, gpus) if gpus else state

    def _with_gpus(self, state: WorkerState, gpus: int) -> WorkerState:
        rng, models, used = self.rng, {}, [0] * gpus
        for name, status in state.models.items():
            cards = tuple(sorted(rng.sample(range(gpus), rng.randrange(min(gpus, 2) + 1))))
            models[name] = replace(status, footprint=Footprint(len(cards), status.size_bytes // len(cards), 0, cards)) if cards else status
            for card in cards:
                used[card] += status.size_bytes // len(cards)
        host = MemoryPool("host", 12 * GB, sum(status.size_bytes for status in models.values() if status.footprint is None))
        pools = [
            MemoryPool(f"gpu{at}", max(taken, rng.choice((5, 7, 7)) * GB), taken, 8 * GB, GB // 2, rng.choice((None, rng.random())), "T4")
            for at, taken in enumerate(used)
        ]
        return replace(state, models=models, pools=(host, *pools), catalogue=state.catalogue and GPU_CATALOGUE)

    def _state_without_gpus(self) -> WorkerState:
        rng = self.rng
        name = rng.choice(self._names)
        models = {}
        for model in rng.sample(NAMES, rng.randrange(7)):
            phase = rng.choice((ModelPhase.READY, ModelPhase.READY, ModelPhase.LOADING))
            ready_in_s = rng.random() if phase is ModelPhase.LOADING else 0.0
            models[model] = ModelStatus(
                model, phase, rng.randrange(4) * GB, rng.randrange(3), rng.randrange(3), ready_in_s, rng.random() < 0.1
            )
        busy = rng.randrange(5)
        measured = {model: ModelTiming(rng.random(), 3 * rng.random()) for model in rng.sample(NAMES, rng.randrange(3))}
        self._timings[name] = self._timings.get(name, {}) | measured
        rng.shuffle(self._decisions)
        arrived = [self._decisions.pop() for _ in range(min(len(self._decisions), rng.randrange(4)))]
        return WorkerState(
            name,
            models,
            queue_depth=rng.randrange(6),
            gpu_utilization=rng.random(),
            epoch=rng.choice((0, 1, 1, 1, 1, 2)),
            sequence=next(self._sequences),
            address=f"{name}:8001",
            memory_capacity_bytes=20 * GB,
            memory_used_bytes=rng.randrange(20) * GB,
            slots=4,
            busy_slots=busy,
            queue_by_priority=tuple(rng.randrange(2) for _ in range(10)) if rng.random() < 0.3 else (),
            timings=self._timings[name],
            is_draining=rng.random() < 0.05,
            catalogue=rng.choice((None, None, CATALOGUE, OTHER_CATALOGUE)),
            outcomes=tuple(DecisionOutcome(each.decision_id, rng.choice(list(CacheResult))) for each in arrived),
            cache=CacheCounters(hits=rng.randrange(9)) if rng.random() < 0.5 else None,
            failing=self._failing() if rng.random() < 0.3 else {},
        )

    def _failing(self) -> dict[str, ModelFailure]:
        rng = self.rng
        return {model: ModelFailure(rng.randrange(3), rng.randrange(6), "it broke") for model in rng.sample(NAMES, rng.randrange(4))}

    def _report(self) -> None:
        self._apply(Reported(self._state(), is_streamed=self.rng.random() < 0.9, stream=self.rng.randrange(3)))

    def _gossip(self) -> None:
        written_at = self.now - self.rng.choice((0.0, 0.2, 2.0))
        self._apply(Gossiped(self._state(), self.rng.choice(list(Liveness)), written_at, written_at - 0.5))

    def _apply(self, update: SchedulerInput) -> None:
        with suppress(RoostError):
            self.decider.handle_event(update, self.now)
        effects = self.decider.effects()
        self.journal.record_event(update, self.now, effects)
        self._drop_resolved(effects)

    def _drop_resolved(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ResultEffect):
                self._tickets.remove(effect.ticket)
                if isinstance(effect.result, Decision):
                    self._decisions.append(effect.result)

    def _request(self, *, may_queue: bool) -> PlacementRequest:
        rng = self.rng
        return PlacementRequest(
            f"r{next(self._ids)}",
            rng.choice([*NAMES, "no-such-model"] if rng.random() < 0.1 else NAMES[:5]),
            rng.choice((0, 0, 3, 9)),
            max_tokens=rng.randrange(100),
            deadline_s=rng.choice((0.0, 0.0, 0.5, 5.0)),
            excluded=frozenset(rng.choice(self._names) for _ in range(rng.choice((0, 0, 3)))),
            may_queue=may_queue and rng.random() < 0.7,
            tenant=rng.choice(self.tenants) if self.tenants else None,
        )

    def _preview(self) -> None:
        request = self._request(may_queue=False)
        answer: Decision | RoostError
        try:
            answer = self.decider.preview(request, self.now)
        except RoostError as rejection:
            answer = rejection
        self.journal.record_dry_run(request, self.now, answer)

    def _schedule(self) -> None:
        request = self._request(may_queue=self._may_queue)
        answer: Decision | Ticket | RoostError
        try:
            answer = self.decider.schedule(request, self.now)
        except RoostError as rejection:
            answer = rejection
        if isinstance(answer, Ticket):
            self._tickets.append(answer)
        elif isinstance(answer, Decision):
            self._decisions.append(answer)
        self.journal.record_request(request, self.now, answer)

    def _fire_timer(self) -> None:
        self.decider.handle_timer(self.now)
        effects = self.decider.effects()
        self._drop_resolved(effects)
        self.journal.record_timer(self.now, effects)

    def _time(self) -> None:
        self._apply(TimePassed())
        if self.rng.random() < 0.2:
            self._apply(CatalogueChanged(self.rng.choice((CATALOGUE[:3], OTHER_CATALOGUE))))
        remote_rates = tuple((each.name, self.rng.random()) for each in CATALOGUE if self.rng.random() < 0.5)
        self._apply(RemoteDemand(self.rng.choice(self._names), remote_rates))
        self._apply(ReportTimeoutCheck(self.rng.choice((None, 0.25))))

    def _lose(self) -> None:
        name, rng = self.rng.choice(self._names), self.rng
        losses = (StreamLost(name, 1, 1), LivenessUpdate(name, rng.choice(list(Liveness))), Forgotten(name), StreamEnded(name, 1, 2))
        self._apply(rng.choice(losses))

    def _cancel(self) -> None:
        if self._tickets:
            ticket = self._tickets.pop(self.rng.randrange(len(self._tickets)))
            if self.decider.cancel(ticket, self.now):
                self.journal.record_cancel(ticket, self.now)

    def stop(self) -> None:
        self._apply(Stopping("the scheduler"))


class TieredHistory(History):
    """A recorded scheduler whose workers also report downloads, files on disk, sleeping models and an adapter."""

    def _state(self) -> WorkerState:
        state, rng, adapter = super()._state(), self.rng, CATALOGUE[4].name
        models = {name: status for name, status in state.models.items() if name != adapter}
        stored = {adapter: StoredModel(StorageTier.READY)} if state.has_ready(CATALOGUE[0].name) and rng.random() < 0.5 else {}
        for name in rng.sample(NAMES[:4], rng.randrange(4)):
            tier = StorageTier.DISK if name in models else rng.choice((StorageTier.DISK, StorageTier.ASLEEP, StorageTier.FETCHING))
            stored[name] = StoredModel(tier, GB, rng.randrange(GB) if tier is StorageTier.FETCHING else 0)
            if tier is StorageTier.FETCHING:
                models[name] = ModelStatus(name, ModelPhase.LOADING, ready_in_s=rng.random())
        timings = {name: replace(each, wake_time_s=each.load_time_s / 9, unload_time_s=0.1) for name, each in state.timings.items()}
        rates, catalogue = FetchRates(rng.choice((1e9, 2e9)), 4e9), state.catalogue and TIERED_CATALOGUE
        return replace(state, models=models, stored=stored, timings=timings, fetch_rates=rates, catalogue=catalogue)


def entries_of(text: str) -> Iterator[RecordingHeader | Event | format1.Event]:
    """Parse the events in one file's text."""
    return RecordingReader().read(text.splitlines(keepends=True))
