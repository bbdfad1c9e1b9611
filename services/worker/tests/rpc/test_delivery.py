"""Stream delivery: regular heartbeats, at most one run per generation, and no slot for a stalled reader."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest
from hang_timeout import HANG_TIMEOUT_S
from one_call import kind_of, text_request, texts_in
from worker_world import World, world

from roost.cluster.errors import HandedOver, NoCapacity, ReaderStalled, StaleAttempt
from roost.v1 import messages_pb2, worker_pb2
from roost.worker.control.restarts.drain import finish_requests
from roost.worker.engines.interface import ResumePolicy
from roost.worker.execution.kv_transfer import KvTransfer
from roost.worker.requests.generation import Generated
from roost.worker.rpc.delivery import EXPORT_TIMEOUT_S, PROGRESS_INTERVAL_S, Deliveries

G = b"g" * 16


@dataclass
class Reader:
    """A client that consumes responses until the test stops it."""

    responses: list[worker_pb2.ForwardResponse] = field(default_factory=list)
    grown: asyncio.Event = field(default_factory=asyncio.Event)
    reads: asyncio.Event = field(default_factory=asyncio.Event)
    stops_after: int = 1_000_000
    writes_at_once: int = 0

    def __post_init__(self) -> None:
        self.reads.set()

    async def take(self, response: worker_pb2.ForwardResponse) -> None:
        self.writes_at_once += 1
        assert self.writes_at_once == 1
        try:
            await self.reads.wait()
            self.responses.append(response)
            if len(self.responses) == self.stops_after:
                self.reads.clear()
            self.grown.set()
        finally:
            self.writes_at_once -= 1

    @property
    def kinds(self) -> list[str]:
        return [kind_of(response) or "" for response in self.responses]

    async def until(self, holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not holds():
                self.grown.clear()
                await self.grown.wait()


@dataclass
class Post:
    """Deliveries with a test-controlled clock."""

    here: World
    deliveries: Deliveries
    tasks: asyncio.TaskGroup
    now: list[float]
    states: KvTransfer
    readers: list[Reader] = field(default_factory=list)

    def begin(self, stops_after: int = 1_000_000, **fields: object) -> tuple[asyncio.Task[None], Reader]:
        reader = Reader(stops_after=stops_after)
        request = text_request(model="a", prompt="one two three", **fields)  # type: ignore[arg-type]
        return asyncio.create_task(self.deliveries.deliver(request, reader.take)), reader

    async def pass_time(self, seconds: float) -> None:
        self.now[0] += seconds
        self.deliveries._check_timers(self.now[0], self.tasks)
        for _ in range(5):
            await asyncio.sleep(0)


@asynccontextmanager
async def post(*, slots: int = 2, reader_timeout_s: float = 60.0) -> AsyncIterator[Post]:
    now = [0.0]
    async with world(slots=slots) as here, asyncio.TaskGroup() as tasks:
        states = KvTransfer("worker-1", (), None, here.metrics, clock=lambda: now[0], limit_bytes=1_000)
        deliveries = Deliveries(
            here.runtime, states, here.metrics, clock=lambda: now[0], reader_timeout_s=reader_timeout_s, supersede_timeout_s=0.05
        )
        yield Post(here, deliveries, tasks, now, states)


async def test_a_stream_without_tokens_sends_progress_every_second() -> None:
    async with post() as here:
        here.here.engine.hold_loads()
        here.here.engine.hold_tokens()
        task, reader = here.begin(max_tokens=2)
        await reader.until(lambda: "accepted" in reader.kinds)
        for _ in range(8):
            await here.pass_time(PROGRESS_INTERVAL_S / 2)
        assert reader.kinds == ["accepted"] + ["progress"] * 4
        assert reader.responses[-1].progress.phase == worker_pb2.GENERATION_PHASE_LOADING
        here.here.engine.let_loads()
        await reader.until(lambda: "started" in reader.kinds)
        await here.pass_time(PROGRESS_INTERVAL_S)
        assert reader.responses[-1].progress.phase == worker_pb2.GENERATION_PHASE_PREFILL
        here.here.engine.let_one_token()
        await reader.until(lambda: "token" in reader.kinds)
        await here.pass_time(PROGRESS_INTERVAL_S * 0.9)
        assert reader.kinds[-1] == "token"
        await here.pass_time(PROGRESS_INTERVAL_S)
        assert reader.responses[-1].progress.phase == worker_pb2.GENERATION_PHASE_DECODE
        here.here.engine.let_tokens()
        await task
        assert reader.kinds[-1] == "completion"


async def test_a_request_waiting_for_a_slot_gets_its_queue_position() -> None:
    async with post(slots=1) as here:
        here.here.engine.hold_tokens()
        first, _ = here.begin()
        await here.here.until(lambda: here.here.runtime.core.slots.busy == 1)
        waiting = [here.begin() for _ in range(2)]
        await waiting[-1][1].until(lambda: bool(waiting[-1][1].responses))
        await here.pass_time(PROGRESS_INTERVAL_S)
        sent = [reader.responses[-1].progress for _, reader in waiting]
        assert [(progress.phase, progress.ahead) for progress in sent] == [
            (worker_pb2.GENERATION_PHASE_QUEUED, 0),
            (worker_pb2.GENERATION_PHASE_QUEUED, 1),
        ]
        here.here.engine.let_tokens()
        await asyncio.gather(first, *(task for task, _ in waiting))


async def test_a_token_waits_for_a_progress_message_being_sent() -> None:
    async with post() as here:
        here.here.engine.hold_tokens()
        task, reader = here.begin(max_tokens=2)
        await reader.until(lambda: "started" in reader.kinds)
        reader.reads.clear()
        await here.pass_time(PROGRESS_INTERVAL_S)
        here.here.engine.let_tokens()
        await here.pass_time(0.0)
        reader.reads.set()
        await task
        assert reader.kinds == ["accepted", "started", "progress", "token", "token", "end", "completion"]


async def test_a_stalled_reader_loses_its_slot_after_the_timeout() -> None:
    async with post(slots=1, reader_timeout_s=60.0) as here:
        task, reader = here.begin(stops_after=5, max_tokens=1000)
        await reader.until(lambda: len(reader.responses) == 5)
        await here.pass_time(0.0)
        await here.pass_time(59.0)
        assert here.here.runtime.core.slots.busy == 1
        await here.pass_time(1.0)
        with pytest.raises(ReaderStalled):
            await task
        assert here.here.runtime.core.slots.busy == 0


async def test_the_stalled_reader_timeout_is_halved_while_others_wait_for_the_slot() -> None:
    async with post(slots=1, reader_timeout_s=60.0) as here:
        stalled, reader = here.begin(stops_after=5, max_tokens=1000)
        await reader.until(lambda: len(reader.responses) == 5)
        await here.pass_time(0.0)
        other, other_reader = here.begin(max_tokens=1)
        await other_reader.until(lambda: bool(other_reader.responses))
        await here.pass_time(30.0)
        with pytest.raises(ReaderStalled):
            await stalled
        await other
        assert other_reader.kinds[-1] == "completion"


async def test_a_slow_reader_keeps_its_slot() -> None:
    async with post(slots=1, reader_timeout_s=60.0) as here:
        task, reader = here.begin(max_tokens=6)
        await reader.until(lambda: bool(reader.responses))
        while "completion" not in reader.kinds:
            reader.reads.clear()
            await here.pass_time(50.0)
            reader.reads.set()
            await here.pass_time(0.0)
        await task


async def test_a_draining_worker_migrates_resumable_streams_after_the_grace_period() -> None:
    async with post(slots=2) as here:
        core = here.here.runtime.core
        here.here.engine.hold_tokens()
        begun = [
            here.begin(max_tokens=2, generation_id=G),
            here.begin(max_tokens=2, generation_id=b"n" * 16, resume_policy=ResumePolicy.NEVER),
            here.begin(max_tokens=2, generation_id=b"q" * 16),
        ]
        for _, reader in begun:
            await reader.until(lambda reader=reader: bool(reader.responses))  # type: ignore[misc]
        core.drain(resume=False, until=5.0)
        await here.pass_time(4.9)
        assert core.slots.unfinished == 3
        await here.pass_time(0.1)
        for place in (0, 2):  # running, and waiting for a slot
            with pytest.raises(HandedOver, match="worker-1"):
                await begun[place][0]
        here.here.engine.let_tokens()
        await begun[1][0]
        assert begun[1][1].kinds[-1] == "completion"
        assert core.slots.unfinished == 0
        assert here.here.count("roost_migrations_total", reason="drain", result="handed_over") == 2
        assert here.here.count("roost_migrations_total", reason="drain", result="stayed") == 1


async def test_a_migrated_stream_exports_its_kv_cache_and_can_resume_from_it_on_the_same_worker() -> None:
    async with post() as here:
        engine = here.here.engine
        engine.exports_kv_cache = True
        engine.hold_tokens()
        task, reader = here.begin(max_tokens=5, generation_id=G)
        engine.let_one_token()
        await reader.until(lambda: "token" in reader.kinds)
        here.here.runtime.core.drain(resume=False, until=0.0)
        await here.pass_time(0.0)
        assert not task.done()  # it sends its pending tokens before it migrates
        engine.let_tokens()
        with pytest.raises(HandedOver):
            await task
        here.here.runtime.core.drain(resume=True)
        sent = texts_in(reader.responses)
        before = Generated("".join(sent), len(sent), fingerprint="engine=steered;model=a", handed_over_s=0.1, handed_over_by="worker-1")
        task, reader = here.begin(max_tokens=5, generation_id=G, attempt=1, generated=before)
        await task
        assert sent + texts_in(reader.responses) == [f" {index}" for index in range(5)]
        assert engine.kv_caches_used == 1
        assert here.here.count("roost_migration_pause_seconds_count", model="a", by="state") == 1
        assert here.states.free_bytes == 1_000


async def test_a_slow_kv_cache_export_is_abandoned() -> None:
    async with post() as here:
        here.here.engine.exports_kv_cache = True
        here.here.engine.hold_tokens()
        task, reader = here.begin(max_tokens=2, generation_id=G)
        await reader.until(lambda: "started" in reader.kinds)
        here.here.runtime.core.drain(resume=False, until=0.0)
        await here.pass_time(0.0)
        await here.pass_time(EXPORT_TIMEOUT_S * 0.9)
        assert not task.done()
        await here.pass_time(EXPORT_TIMEOUT_S * 0.1)
        with pytest.raises(HandedOver):
            await task


async def test_a_draining_worker_finishes_a_tool_call_instead_of_migrating_it():
    async with post() as here:
        engine = here.here.engine
        engine.delta = '{"tool_calls": []}'
        engine.hold_tokens()
        task, reader = here.begin(max_tokens=3, temperature=1.0, generation_id=G)
        engine.let_one_token()
        await reader.until(lambda: "token" in reader.kinds)
        here.here.runtime.core.drain(resume=False, until=0.0)
        await here.pass_time(0.1)
        engine.let_tokens()
        await task
        assert reader.kinds[-1] == "completion"


@pytest.mark.parametrize(
    ("delta", "peer", "moves"),
    [
        ("", {"loaded_models": ["a"]}, True),
        ('{"tool_calls": []}', {"loaded_models": ["a"]}, False),
        ("", {"loaded_models": ["a"], "draining": True}, False),
        ("", {"loaded_models": ["b"]}, False),
    ],
    ids=["plain text", "a tool call", "all workers stop", "no other worker has the model"],
)
async def test_a_stopping_worker_waits_for_an_answer_that_cannot_move(delta, peer, moves):
    async def list_peers():
        asked.set()
        return {"worker-2": messages_pb2.WorkerLoadReport(**peer)}

    asked = asyncio.Event()
    async with post() as here:
        engine = here.here.engine
        engine.delta = delta
        engine.hold_tokens()
        task, reader = here.begin(max_tokens=3, temperature=1.0, generation_id=G)
        engine.let_one_token()
        await reader.until(lambda: "token" in reader.kinds)
        stopping = asyncio.create_task(finish_requests(here.here.runtime, list_peers, move_after_s=0.0, finish_s=1e12))
        await asked.wait()
        await here.pass_time(time.monotonic() + 1e6)
        if moves:
            with pytest.raises(HandedOver):
                await task
        else:
            assert not stopping.done()
            engine.let_tokens()
            await task
            assert reader.kinds[-1] == "completion"
        await stopping


async def test_a_worker_that_stops_draining_migrates_nothing() -> None:
    async with post() as here:
        here.here.engine.hold_tokens()
        task, reader = here.begin(max_tokens=2, generation_id=G)
        await reader.until(lambda: bool(reader.responses))
        here.here.runtime.drain(resume=False, grace_s=0.0)
        here.here.runtime.drain(resume=True)
        await here.pass_time(1e9)
        here.here.engine.let_tokens()
        await task


async def test_a_higher_attempt_ends_the_older_run_before_it_begins() -> None:
    async with post(slots=1) as here:
        here.here.engine.hold_tokens()
        older, older_reader = here.begin(max_tokens=1000, generation_id=G)
        here.here.engine.let_one_token()
        await older_reader.until(lambda: "token" in older_reader.kinds)
        newer, reader = here.begin(max_tokens=3, generation_id=G, attempt=1)
        with pytest.raises(StaleAttempt) as rejection:
            await older
        assert (rejection.value.attempt, rejection.value.last_attempt) == (0, 1)
        here.here.engine.let_tokens()
        await newer
        assert reader.kinds[-1] == "completion"
        assert here.here.engine.most_running == 1


async def test_a_stale_attempt_is_rejected_even_after_the_generation_ends() -> None:
    async with post() as here:
        await here.begin(generation_id=G, attempt=3)[0]
        for attempt in (0, 3):
            with pytest.raises(StaleAttempt):
                await here.begin(generation_id=G, attempt=attempt, decision_id=f"d-{attempt}")[0]
        assert here.here.count("roost_requests_total", model="a", result="refused") == 2
        await here.begin(generation_id=G, attempt=4)[0]


async def test_of_three_attempts_at_once_the_last_one_is_served() -> None:
    async with post(slots=1) as here:
        here.here.engine.hold_tokens()
        attempts = [here.begin(generation_id=G, attempt=number) for number in range(3)]
        await asyncio.sleep(0)
        here.here.engine.let_tokens()
        ended = await asyncio.gather(*(task for task, _ in attempts), return_exceptions=True)
        assert [type(each) for each in ended] == [StaleAttempt, StaleAttempt, type(None)]
        assert here.here.engine.most_running == 1


async def test_a_newer_attempt_is_rejected_with_a_retry_delay_if_the_older_run_does_not_end() -> None:
    async with post() as here:
        stuck = asyncio.Event()

        async def never_ends(_response: worker_pb2.ForwardResponse) -> None:
            while not stuck.is_set():
                try:
                    await stuck.wait()
                except asyncio.CancelledError:
                    continue

        request = text_request(model="a", prompt="x", generation_id=G)
        older = asyncio.create_task(here.deliveries.deliver(request, never_ends))
        await here.here.until(lambda: here.here.runtime.core.slots.unfinished > 0)
        try:
            with pytest.raises(NoCapacity, match="previous attempt"):
                await here.begin(generation_id=G, attempt=1)[0]
        finally:
            stuck.set()  # the task ignores cancellation, so a failure would hang the test run
        await older


async def test_a_disconnect_during_a_progress_message_frees_everything() -> None:
    async with post(slots=1) as here:
        here.here.engine.hold_tokens()
        task, reader = here.begin(max_tokens=2)
        await reader.until(lambda: "started" in reader.kinds)
        reader.reads.clear()
        await here.pass_time(PROGRESS_INTERVAL_S)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert reader.writes_at_once == 0
        assert here.here.runtime.core.slots.busy == 0


async def test_a_request_gets_heartbeats_during_a_slow_source_check(monkeypatch: pytest.MonkeyPatch) -> None:
    async with post() as here:
        checking, checked = asyncio.Event(), asyncio.Event()

        async def check(_: object) -> None:
            checking.set()
            await checked.wait()

        monkeypatch.setattr(here.here.engine, "check", check)
        task, reader = here.begin(max_tokens=1, generation_id=G)
        await checking.wait()
        await here.pass_time(PROGRESS_INTERVAL_S)
        before_acceptance = reader.kinds
        checked.set()
        await task
        assert before_acceptance == ["progress"]
        assert reader.kinds[1] == "accepted"
