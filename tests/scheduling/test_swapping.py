"""More models than memory, on real processes: loads are shared, no request that can queue is rejected, and priorities hold."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, State

from roost.flow.stream_events import Resumed
from roost.gateway.text_client import Generation, TextClient, Token

pytestmark = pytest.mark.slow

MODEL = """
[models.{name}]
engine = "simulated"
source = "published"
size = "{size}"
limits = {{ parallel = 64, context_tokens = 131072 }}
options = {{ tier = "{tier}" }}
"""
LONG = 100_000  # tokens, enough for minutes; the test cancels these streams


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    made = LocalCluster(tmp_path, tmp_path / "models.toml", policy="expected-wait")
    yield made
    made.stop()


def start(cluster: LocalCluster, sizes: Mapping[str, str], *, tier: str, workers: int, memory: str, slots: int) -> None:
    """`sizes` by the name of each model."""
    assert cluster.models_file is not None
    cluster.models_file.write_text("".join(MODEL.format(name=name, size=size, tier=tier) for name, size in sizes.items()))
    cluster.start_coordinator()
    cluster.start_workers(*(f"worker-{number}" for number in range(workers)), extra=("--memory", memory, "--slots", str(slots)))
    cluster.await_live(workers)


async def at_once(cluster: LocalCluster, models: Sequence[str]) -> list[Generation]:
    """Send all requests at once. Return every response, or raise the first rejection."""
    async with TextClient(cluster.address) as client:
        return await asyncio.gather(*(client.generate_text(name, "Once", max_tokens=1) for name in models))


# Use the workers' counts, because a client bypasses a slow scheduler. Reports may arrive after the responses.
def loads(state: State) -> int:
    return sum(worker.report.cache.loads for worker in state.workers)


def served(state: State) -> int:
    caches = [worker.report.cache for worker in state.workers]
    return sum(cache.hits + cache.cold_starts + cache.joins for cache in caches)


async def test_a_thousand_requests_at_once_for_one_absent_model_share_its_loads_and_are_all_counted(cluster: LocalCluster) -> None:
    start(cluster, dict.fromkeys(("measured", "wanted"), "1000MB"), tier="sata-ssd", workers=3, memory="2GB", slots=64)
    await at_once(cluster, ["measured"])
    before = cluster.await_state(lambda state: served(state) == 1)
    responses = await at_once(cluster, ["wanted"] * 1000)
    assert len(responses) == 1000
    after = cluster.await_state(lambda state: served(state) - served(before) >= 1000 and loads(state) > loads(before))
    assert loads(after) - loads(before) <= 3, "one on a quiet machine: sim/tests/scheduling/test_saturation.py"


async def test_fifty_absent_models_in_memory_for_eight_share_loads_and_none_is_rejected(cluster: LocalCluster) -> None:
    names = [f"sim-{number:02}" for number in range(50)]
    start(cluster, dict.fromkeys(names, "500MB"), tier="published-safetensors-h100", workers=4, memory="1GB", slots=2)
    responses = await at_once(cluster, names * 4)
    assert len(responses) == 200
    after = cluster.await_state(lambda state: loads(state) >= 50)
    assert loads(after) < 200, "requests for one model wait for the same load, unless they come too late"


async def test_the_highest_priority_bypasses_a_queue_of_the_lowest_which_is_still_served(cluster: LocalCluster) -> None:
    start(cluster, {"sim-a": "8000MB"}, tier="published-serverlessllm-h100", workers=1, memory="9GB", slots=2)
    await at_once(cluster, ["sim-a"])
    async with TextClient(cluster.address) as client, asyncio.TaskGroup() as tasks:
        ended: list[int] = []
        is_flowing = asyncio.Event()

        async def send(priority: int) -> None:
            await client.generate_text("sim-a", "Once", max_tokens=1, priority=priority)
            ended.append(priority)
            is_flowing.set()

        for _ in range(300):
            tasks.create_task(send(0))
        await is_flowing.wait()
        for _ in range(4):
            tasks.create_task(send(9))
    assert len(ended) == 304
    last_high = max(place for place, priority in enumerate(ended) if priority == 9)
    assert last_high < 200, "after what ran and was on its way by then, not after the queue"


@pytest.mark.e2e
async def test_a_model_that_fits_nowhere_moves_two_streams_onto_one_worker_without_waiting_for_them(cluster: LocalCluster) -> None:
    """Each worker runs one small model, and the big one needs a whole worker. Uses `--plans` with `defragment`."""
    cluster.coordinator_args = ("--plans", "drain,migration,defragment")
    sizes = {"left": "8GB", "right": "8GB", "big": "16GB"}
    start(cluster, sizes, tier="published-serverlessllm-h100", workers=2, memory="16GB", slots=4)
    begun = {name: asyncio.Event() for name in ("left", "right")}
    moved: list[str] = []
    big_is_served = asyncio.Event()

    async def read_stream(client: TextClient, model: str) -> None:
        """Read until the big model has responded, one of the 2 streams has migrated, and a few more tokens have arrived."""
        tokens = 0
        more = 100
        async for event in client.generate(model, "Once", max_tokens=LONG, timeout_s=HANG_TIMEOUT_S):
            if isinstance(event, Token):
                assert event.index == tokens, "no token is lost or repeated"
                tokens += 1
                begun[model].set()
                more -= big_is_served.is_set() and bool(moved)
                if not more:
                    return
            elif isinstance(event, Resumed):
                moved.append(model)
        raise AssertionError(f"{model} ended after {tokens} tokens: big model served: {big_is_served.is_set()}, moved: {moved}")

    async with TextClient(cluster.address) as client, asyncio.TaskGroup() as tasks:
        for worker_id, model in (("worker-0", "left"), ("worker-1", "right")):
            await client.load_model(model, worker_id=worker_id)
            tasks.create_task(read_stream(client, model))
        await asyncio.gather(*(event.wait() for event in begun.values()))
        response = await client.generate_text("big", "Once", max_tokens=1, timeout_s=HANG_TIMEOUT_S)
        assert response.text
        big_is_served.set()
    assert len(moved) == 1, moved
