"""What clients see during scheduler failures and overload, on real processes."""

import asyncio
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster

from roost.cluster.errors import DeadlineImpossible, RoostError
from roost.gateway.text_client import TextClient

pytestmark = pytest.mark.slow

CALLERS = 12
SLOW = """
[models.slow]
engine = "simulated"
source = "published"
size = "100MB"
options = { time_scale = 20.0, profile = "small-l40s" }
"""


def started(cluster: LocalCluster, *worker_args: str) -> LocalCluster:
    cluster.start_coordinator()
    cluster.start_workers("worker-1", "worker-2", extra=worker_args)
    cluster.await_live(2)
    return cluster


async def test_a_coordinator_restart_fails_no_request_that_has_enough_time(
    make_cluster: Callable[..., LocalCluster], simulated_models: Path
) -> None:
    cluster = started(make_cluster(models_file=simulated_models, policy="expected-wait"), "--memory", "1GB")
    responses: Counter[str] = Counter()
    progress, is_enough = asyncio.Condition(), asyncio.Event()

    async def send(client: TextClient, model: str) -> None:
        while not is_enough.is_set():
            await client.generate_text(model, "Once", max_tokens=2, timeout_s=20.0)  # an error ends the test
            async with progress:
                responses[model] += 1
                progress.notify_all()

    async def kill_and_restart() -> None:
        for _ in range(3):
            wanted = responses.total() + 2 * CALLERS
            await asyncio.to_thread(cluster.kill, "coordinator")
            await asyncio.to_thread(cluster.start_coordinator)
            async with progress:
                await progress.wait_for(lambda: responses.total() >= wanted)  # noqa: B023  # it is waited for in this turn
        is_enough.set()

    async with TextClient(cluster.address) as client, asyncio.timeout(HANG_TIMEOUT_S), asyncio.TaskGroup() as callers:
        for number in range(CALLERS):
            callers.create_task(send(client, f"sim-{'abc'[number % 3]}"))
        callers.create_task(kill_and_restart())
    assert responses.total() >= 3 * 2 * CALLERS


async def test_requests_that_cannot_start_in_time_are_rejected_immediately_and_the_others_are_served(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    path = tmp_path / "slow.toml"
    path.write_text(SLOW)
    cluster = started(make_cluster(models_file=path, policy="expected-wait"), "--slots", "1", "--memory", "1GB")
    ended: Counter[str] = Counter()
    async with TextClient(cluster.address) as client:
        for _ in range(6):  # how long it takes is measured then, by both sides
            await asyncio.gather(*(client.generate_text("slow", "Once", max_tokens=40) for _ in range(2)))

        async def send() -> None:
            try:
                await client.generate_text("slow", "Once", max_tokens=40, timeout_s=8.0)
                ended["ok"] += 1
            except RoostError as error:
                ended[type(error).__name__] += 1

        await asyncio.gather(*(send() for _ in range(200)))  # tens of them would have to wait for longer than they can
    assert ended["ok"] > 0
    assert ended[DeadlineImpossible.__name__] > 0
