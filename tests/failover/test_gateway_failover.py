"""Kill -9 real processes behind or beside a gateway while OpenAI's client streams through it."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack

import openai
import pytest
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from unique_ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("gateways")]
STREAMS = 50
TOKENS = 40
MODELS = """
[models.sim]
engine = "simulated"
source = "published"
size = "500MB"
limits = { parallel = 64, context_tokens = 10000 }
options = { tier = "pinned-memory-pcie4", profile = "8b-h100", time_scale = 60 }
"""  # some 20 ms a token, and a load of about a second


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("survives")
    (folder / "models.toml").write_text(MODELS)
    made = LocalCluster(folder, folder / "models.toml", worker_args=("--slots", "64"))
    try:
        made.start_coordinator()
        made.start_workers("worker-1", "worker-2")
        made.await_live(2)
        yield made
    finally:
        made.stop()


async def texts(client: openai.AsyncOpenAI, number: int, begun: asyncio.Queue[int]) -> AsyncIterator[str]:
    stream = await client.completions.create(
        model="sim", prompt=f"Story {number}", max_tokens=TOKENS, temperature=0, stream=True, timeout=HANG_TIMEOUT_S
    )
    is_first = True
    async for chunk in stream:
        if is_first:
            begun.put_nowait(number)
            is_first = False
        yield chunk.choices[0].text


async def completion(client: openai.AsyncOpenAI, number: int, begun: asyncio.Queue[int]) -> str:
    return "".join([text async for text in texts(client, number, begun)])


async def all_completions(port: int, kill: object = None) -> list[str | BaseException]:
    """Return every stream's text. `kill` is called once half of the streams have started."""
    async with openai.AsyncOpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="any", max_retries=0) as client:
        begun: asyncio.Queue[int] = asyncio.Queue()
        streams = [asyncio.create_task(completion(client, number, begun)) for number in range(STREAMS)]
        for _ in range(STREAMS // 2):
            await begun.get()
        if callable(kill):
            kill()
        return await asyncio.gather(*streams, return_exceptions=True)


@pytest.mark.e2e
async def test_a_dead_worker_or_coordinator_loses_no_token_and_a_dead_gateway_loses_only_its_own_streams(cluster: LocalCluster) -> None:
    http_port, port = free_port(), free_port()
    with ExitStack() as running:
        first = running.enter_context(gateway(cluster, http_port, port))
        undisturbed = await all_completions(http_port)
        assert all(isinstance(text, str) and len(text.split()) == TOKENS for text in undisturbed), undisturbed
        killed: list[str] = []

        def kill_the_busiest() -> None:
            killed.append(max(cluster.state().workers, key=lambda worker: worker.report.busy_slots).report.node_id)
            cluster.kill(killed[0])

        assert await all_completions(http_port, kill_the_busiest) == undisturbed
        cluster.start_worker(killed[0])
        cluster.await_live(2)
        assert await all_completions(http_port, lambda: cluster.kill("coordinator")) == undisturbed
        cluster.start_coordinator()
        cluster.await_live(2)
        running.enter_context(gateway(cluster, http_port, port))
        after = await all_completions(http_port, first.kill)
        lost = [text for text in after if not isinstance(text, str)]
        assert all(isinstance(error, openai.APIError) for error in lost)
        assert all(text == whole for text, whole in zip(after, undisturbed, strict=True) if isinstance(text, str))
        assert len(lost) < STREAMS
        assert await all_completions(http_port) == undisturbed
