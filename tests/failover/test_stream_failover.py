"""Streams survive their workers: real processes are killed and paused, and clients get every token exactly once."""

import asyncio
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field

import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from tiny_gguf import write_tiny_gguf

from roost.flow.config import SILENCE_S
from roost.flow.stream_events import Completed, Exactness, Resumed, ResumePolicy
from roost.gateway.router.messages import Scheduled
from roost.gateway.text_client import GenerateOptions, TextClient, Token

pytestmark = pytest.mark.slow

KILLS = 3
CALLERS = 6
NAMES = ("worker-1", "worker-2", "worker-3")
WORKERS = len(NAMES)
ENGINES = {"simulated": (), "exact": (pytest.mark.theory,)}  # marks by engine; the container tests also migrate a real model
SETTINGS: tuple[GenerateOptions, ...] = (
    {"max_tokens": 300},
    {"max_tokens": 300, "temperature": 0.8, "seed": 5},
    {"max_tokens": 300, "temperature": 0.8, "top_p": 0.9, "top_k": 40, "seed": 2**32 - 1},
)
SIMULATED = """
[models.story]
engine = "simulated"
source = "published"
size = "100MB"
limits = { context_tokens = 2048, parallel = 8 }
options = { time_scale = 100.0, tier = "network-100gbe" }
"""
TINY = """
[models.story]
exact = true
source = "path:{path}"
limits = {{ context_tokens = 512 }}
"""


@dataclass
class ReceivedStream:
    """One generation as its client received it. `pauses_s` runs from a lost worker's last token to the next token."""

    texts: list[str] = field(default_factory=list)
    text: str = ""
    resumed: list[Resumed] = field(default_factory=list)
    pauses_s: list[float] = field(default_factory=list)
    completed: Completed | None = None


@dataclass
class Callers:
    """Clients that repeat the same requests and compare the results.

    Holds all generations so far, their token count, the workers that are streaming now, and the workers that streams have left.
    """

    client: TextClient
    streams: list[ReceivedStream] = field(default_factory=list)
    tokens: int = 0
    streaming: dict[int, str] = field(default_factory=dict)
    left: set[str] = field(default_factory=set)
    changed: asyncio.Condition = field(default_factory=asyncio.Condition)

    async def stream(self, number: int) -> ReceivedStream:
        stream, last_token_at, is_resumed, worker_id = ReceivedStream(), time.monotonic(), False, ""
        options: GenerateOptions = {**SETTINGS[number % len(SETTINGS)], "resume": ResumePolicy.EXACT}  # however slow the machine is
        async with aclosing(self.client.generate("story", f"Story number {number}: once", **options)) as events:
            async for event in events:
                if isinstance(event, Token):
                    assert event.index == len(stream.texts), "no token is lost or repeated"
                    stream.texts.append(event.text)
                    stream.text += event.text
                    now = time.monotonic()
                    if is_resumed:
                        stream.pauses_s.append(now - last_token_at)
                    last_token_at, is_resumed = now, False
                    async with self.changed:
                        self.tokens += 1
                        self.streaming[number] = worker_id
                        self.changed.notify_all()
                elif isinstance(event, Scheduled):
                    worker_id = event.decision.worker_id
                elif isinstance(event, Resumed):
                    assert event.index == len(stream.texts)
                    stream.resumed.append(event)
                    self.left.add(event.from_worker)
                    is_resumed = True
                elif isinstance(event, Completed):
                    stream.completed = event
                    del self.streaming[number]
        return stream

    async def await_tokens(self, more: int) -> None:
        """Wait until this many more tokens have been delivered."""
        wanted = self.tokens + more
        async with self.changed:
            await self.changed.wait_for(lambda: self.tokens >= wanted)

    async def await_stream_on(self, worker_id: str) -> None:
        """Wait until this worker is in the middle of a stream."""
        async with self.changed:
            await self.changed.wait_for(lambda: worker_id in self.streaming.values())

    async def one_left(self, worker_id: str, numbers: set[int]) -> None:
        """Wait until the first of these streams has left this worker."""
        async with self.changed:
            await self.changed.wait_for(lambda: any(self.streaming.get(number) != worker_id for number in numbers))

    async def disturbed(
        self, inject_faults: Callable[[], Awaitable[None]], undisturbed: Mapping[int, ReceivedStream]
    ) -> list[ReceivedStream]:
        """Return all generations until the disruption ends, and assert that each equals its undisturbed result."""
        is_over = asyncio.Event()

        async def call(number: int) -> None:
            while not is_over.is_set():
                stream, expected = await self.stream(number), undisturbed[number]
                self.streams.append(stream)
                assert stream.completed is not None
                assert expected.completed is not None
                assert stream.completed.usage == expected.completed.usage
                assert stream.completed.resumes == len(stream.resumed)
                assert stream.completed.exactness is Exactness.EXACT
                assert (stream.texts, stream.text) == (expected.texts, expected.text)

        async with asyncio.TaskGroup() as callers:
            for number in range(CALLERS):
                callers.create_task(call(number))
            await inject_faults()
            is_over.set()
        return self.streams


async def killed_under_load(cluster: LocalCluster, kills: int) -> list[ReceivedStream]:
    """Kill and restart one worker after another while all of them are streaming."""
    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        callers = Callers(client)
        undisturbed = {number: await callers.stream(number) for number in range(CALLERS)}

        async def kill() -> None:
            for turn in range(kills):
                await callers.await_tokens(4 * CALLERS)
                victim = f"worker-{turn % WORKERS + 1}"
                await callers.await_stream_on(victim)
                await asyncio.to_thread(cluster.kill, victim)
                await callers.await_tokens(4 * CALLERS)
                await asyncio.to_thread(cluster.start_worker, victim)
                await asyncio.to_thread(cluster.await_live, WORKERS)

        return await callers.disturbed(kill, undisturbed)


@pytest.fixture(
    scope="module",
    params=[pytest.param(engine, marks=(pytest.mark.xdist_group(f"streams of {engine}"), *marks)) for engine, marks in ENGINES.items()],
)
def shared(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """3 workers with round-robin routing, so that each has streams."""
    folder = tmp_path_factory.mktemp("streams")
    path = folder / "models.toml"
    path.write_text(SIMULATED if request.param == "simulated" else TINY.format(path=write_tiny_gguf(folder / "tiny.gguf", blocks=4)))
    cluster = LocalCluster(folder, path, policy="round-robin", worker_args=("--memory", "2GB", "--drain-timeout", "0"))
    try:
        cluster.start_coordinator()
        cluster.start_workers(*NAMES)
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def cluster(shared: LocalCluster) -> LocalCluster:
    """The shared cluster, with any worker that the previous test killed or drained restarted."""
    drained = {worker.report.node_id for worker in shared.state().workers if worker.report.draining}
    for name in drained:
        shared.kill(name)
    shared.start_workers(*(name for name, process in shared.workers.items() if process.poll() is not None))
    shared.await_live(WORKERS)
    return shared


@pytest.mark.sweep(1)
async def test_workers_that_are_killed_under_load_cost_no_caller_a_token(cluster: LocalCluster) -> None:
    streams = await killed_under_load(cluster, KILLS)
    assert sum(len(stream.resumed) for stream in streams) > 0


@pytest.mark.sweep(1)
async def test_a_terminated_worker_migrates_its_streams_and_exits_cleanly(cluster: LocalCluster) -> None:
    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        callers = Callers(client)
        undisturbed = {number: await callers.stream(number) for number in range(CALLERS)}
        codes = []

        async def end() -> None:
            while not callers.left:  # a worker's streams may finish before it gets the signal
                for name in NAMES:
                    await callers.await_stream_on(name)
                    ending = cluster.workers[name]
                    ending.terminate()
                    codes.append(await asyncio.to_thread(ending.wait, HANG_TIMEOUT_S))
                    await asyncio.to_thread(cluster.start_worker, name)
                    await asyncio.to_thread(cluster.await_live, WORKERS)

        await callers.disturbed(end, undisturbed)
    assert set(codes) == {0}


@pytest.mark.sweep(1)
async def test_a_drained_worker_migrates_its_streams_after_its_grace_period(cluster: LocalCluster) -> None:
    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        callers = Callers(client)
        undisturbed = {number: await callers.stream(number) for number in range(CALLERS)}

        async def drain() -> None:
            while "worker-1" not in callers.left:  # its streams may finish before it gets the command
                await callers.await_stream_on("worker-1")
                await client.drain_worker("worker-1", grace_s=0.0)
                async with callers.changed:
                    await callers.changed.wait_for(lambda: "worker-1" not in callers.streaming.values())
                await client.drain_worker("worker-1", resume=True)

        await callers.disturbed(drain, undisturbed)


@pytest.mark.sweep(0)
async def test_workers_that_are_killed_while_streams_move_between_them_cost_no_caller_a_token(cluster: LocalCluster) -> None:
    """First the migration's source is killed, then a worker that has just resumed a stream."""
    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        callers = Callers(client)
        undisturbed = {number: await callers.stream(number) for number in range(CALLERS)}

        async def move_and_kill() -> None:
            for kills_source in (True, False):
                await callers.await_stream_on("worker-1")
                moving = {number for number, worker_id in callers.streaming.items() if worker_id == "worker-1"}
                await client.drain_worker("worker-1", grace_s=0.0)
                await callers.one_left("worker-1", moving)
                elsewhere = sorted(set(callers.streaming.values()) - {"worker-1"})
                victim = "worker-1" if kills_source else elsewhere[0]
                await asyncio.to_thread(cluster.kill, victim)
                await callers.await_tokens(4 * CALLERS)
                await asyncio.to_thread(cluster.start_worker, victim)
                await asyncio.to_thread(cluster.await_live, WORKERS)
                await client.drain_worker("worker-1", resume=True)

        streams = await callers.disturbed(move_and_kill, undisturbed)
    assert any(stream.resumed for stream in streams)


@pytest.mark.sweep(0)
async def test_a_rolling_restart_takes_one_worker_after_another_and_no_stream_notices(cluster: LocalCluster) -> None:
    numbers = {name: process.pid for name, process in cluster.workers.items()}
    epochs = {worker.report.node_id: worker.report.epoch for worker in cluster.state().workers}
    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        callers = Callers(client)
        undisturbed = {number: await callers.stream(number) for number in range(CALLERS)}

        async def restart() -> None:
            words = [sys.executable, "-m", "roost.cli", "restart", "--rolling", "--grace", "0", "--coordinator", cluster.address]
            command = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE)
            output, _ = await command.communicate()
            assert command.returncode == 0
            assert all(name in output.decode() for name in NAMES)

        # The tiny model writes faster than its callers read, so nothing may be left to migrate.
        must_migrate = cluster.models_file.read_text() == SIMULATED
        await callers.disturbed(restart, undisturbed)
        while must_migrate and not callers.left:  # each worker happened to be idle when its turn came
            await callers.disturbed(restart, undisturbed)
    assert {name: process.pid for name, process in cluster.workers.items() if process.poll() is None} == numbers, "each started itself"
    assert all(worker.report.epoch > epochs[worker.report.node_id] for worker in cluster.state().workers)


@pytest.mark.sweep(1)
async def test_the_streams_of_a_frozen_worker_resume_elsewhere(cluster: LocalCluster) -> None:
    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        callers = Callers(client)
        undisturbed = {number: await callers.stream(number) for number in range(CALLERS)}

        async def stop() -> None:
            await callers.await_stream_on("worker-1")
            cluster.workers["worker-1"].send_signal(signal.SIGSTOP)
            try:
                async with callers.changed:
                    await callers.changed.wait_for(lambda: any(stream.resumed for stream in callers.streams))
            finally:
                cluster.workers["worker-1"].send_signal(signal.SIGCONT)

        streams = await callers.disturbed(stop, undisturbed)
    pauses_s = [pause_s for stream in streams for pause_s in stream.pauses_s]
    assert pauses_s
    assert all(pause_s >= SILENCE_S - 0.1 for pause_s in pauses_s)
