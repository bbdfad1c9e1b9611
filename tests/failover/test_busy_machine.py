"""A worker that is short of CPU is slow, not lost. Pauses are made with SIGSTOP; one long test uses real CPU hogs."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.cluster.errors import InvalidField
from roost.flow.config import MIN_SILENCE_S, REACH_TIMEOUT_S
from roost.flow.stream_events import Completed, Resumed, ResumePolicy
from roost.gateway.router.messages import Scheduled
from roost.gateway.text_client import TextClient, Token

pytestmark = pytest.mark.slow
HOG_S = 8

MODELS = """
[models.slow]
engine = "simulated"
source = "published"
size = "100MB"
limits = { context_tokens = 2048, parallel = 8 }
options = { time_scale = 100.0, tier = "network-100gbe" }
"""
PAUSE_S = MIN_SILENCE_S + 1.5


@pytest.fixture
def cluster(make_cluster, tmp_path):
    models = tmp_path / "slow.toml"
    models.write_text(MODELS)
    made = make_cluster(models_file=models)
    made.start_coordinator()
    made.start_worker("worker-1")
    made.await_live(1)
    yield made
    for worker in made.workers.values():
        worker.send_signal(signal.SIGCONT)


def pause(process, seconds):
    process.send_signal(signal.SIGSTOP)
    asyncio.get_running_loop().call_later(seconds, process.send_signal, signal.SIGCONT)


async def events_of(client, on_first_token=lambda: None, **options):
    events = []
    async for event in client.generate("slow", "Once upon a time", max_tokens=100, silence_s=MIN_SILENCE_S, **options):
        events.append(event)
        if isinstance(event, Token) and event.index == 0:
            on_first_token()
    assert isinstance(events[-1], Completed)
    return events


@pytest.mark.parametrize("resume", [ResumePolicy.FAST, ResumePolicy.NEVER])
async def test_a_stream_stays_on_the_only_worker_through_a_pause(cluster, resume):
    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        events = await events_of(client, lambda: pause(cluster.workers["worker-1"], PAUSE_S), resume=resume)
    assert [event.attempt for event in events if isinstance(event, Scheduled)] == [1]


async def test_a_worker_too_slow_for_the_handshake_costs_no_attempt(cluster):
    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        async for event in client.generate("slow", "Once", max_tokens=2, max_attempts=1):
            if isinstance(event, Scheduled):
                pause(cluster.workers["worker-1"], REACH_TIMEOUT_S + 1.5)
    assert isinstance(event, Completed)


async def test_an_invalid_request_is_rejected_as_invalid_by_a_paused_worker(cluster):
    async def generate():
        async for event in client.generate("slow", "word " * 100_000, silence_s=MIN_SILENCE_S, timeout_s=60):
            if isinstance(event, Scheduled) and event.attempt == 1:
                pause(cluster.workers["worker-1"], REACH_TIMEOUT_S + 0.5)

    async with TextClient(cluster.address) as client:
        with pytest.raises(InvalidField) as caught:
            await generate()
    assert caught.value.field == "prompt"


async def test_a_stream_on_a_frozen_worker_fails_over_to_a_worker_that_joins_later(cluster):
    joining = []

    def freeze():
        cluster.workers["worker-1"].send_signal(signal.SIGSTOP)
        joining.append(asyncio.create_task(join()))

    async def join():
        await asyncio.sleep(PAUSE_S)
        await asyncio.to_thread(cluster.start_worker, "worker-2")

    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S):
        events = await events_of(client, freeze)
        await joining[0]
    assert [(event.from_worker, event.to_worker) for event in events if isinstance(event, Resumed)] == [("worker-1", "worker-2")]


def pin(pids, cpus):
    for pid in pids:
        for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208
            with suppress(ProcessLookupError):  # the thread has ended
                os.sched_setaffinity(int(thread), cpus)


@contextmanager
def cpu_hogs(pids, count):
    """Pin these processes and `count` busy loops to one CPU, for at most HOG_S. Any longer, other tests' load would decide the verdict."""
    cpus = os.sched_getaffinity(0)
    pin(pids, {max(cpus)})
    code = f"import os, signal\nos.sched_setaffinity(0, {{{max(cpus)}}})\nsignal.alarm({HOG_S})\nwhile True: pass"
    hogs = [subprocess.Popen([sys.executable, "-S", "-c", code]) for _ in range(count)]

    def relieve():
        pin(pids, cpus)
        for pid in pids:
            with suppress(PermissionError):  # only root may raise a priority
                os.setpriority(os.PRIO_PROCESS, pid, 0)

    relief = asyncio.get_running_loop().call_later(HOG_S, relieve)
    try:
        yield
    finally:
        relief.cancel()
        relieve()
        for hog in hogs:
            hog.kill()
            hog.wait()


@pytest.mark.theory
@pytest.mark.skipif(sys.platform != "linux", reason="pins processes to a CPU")
async def test_beside_cpu_hogs_valid_requests_complete_and_invalid_ones_are_rejected(cluster):
    cluster.start_worker("worker-2")
    cluster.await_live(2)
    workers = [worker.pid for worker in cluster.workers.values()]
    for pid in workers:
        os.setpriority(os.PRIO_PROCESS, pid, 19)  # each hog then outweighs a worker 68 times
    with cpu_hogs([*workers, cluster.coordinator.pid], 8):
        async with TextClient(cluster.address) as client:
            prompts = ["Once upon a time"] * 4 + ["word " * 100_000]
            calls = (client.generate_text("slow", prompt, max_tokens=8, silence_s=MIN_SILENCE_S) for prompt in prompts)
            *valid, invalid = await asyncio.gather(*calls, return_exceptions=True)
    assert [result for result in valid if isinstance(result, BaseException)] == []
    assert isinstance(invalid, InvalidField)
