"""The chats of `roost traffic --gateway URL`, on a real gateway and llama.cpp."""

import asyncio

import pytest
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

from roost.cli.traffic.conversations import CHATS_PER_MODEL, TURNS, ChatFailed, chat_caller
from roost.cluster.errors import InvalidField
from roost.cluster.worker_state import CacheResult
from roost.gateway.text_client import TextClient


@pytest.fixture
def served(tmp_path):
    cluster = LocalCluster(tmp_path, write_tiny_gguf(tmp_path / "m.gguf", trained=4096))
    port = free_port()
    try:
        cluster.start_coordinator()
        cluster.start_worker("a")
        cluster.await_live(1)
        with gateway(cluster, port, 0):
            yield cluster.address, f"http://127.0.0.1:{port}/v1"
    finally:
        cluster.stop()


async def turn(chats, model):
    events = [event async for event in chats.generate(model, "go on", max_tokens=2, timeout_s=HANG_TIMEOUT_S)]
    return events[-1]


@pytest.mark.slow
async def test_chats_grow_and_the_end_of_one_unloads_its_model(served):
    address, url = served
    async with chat_caller(url, None, "") as chats, TextClient(address) as client:
        assert await chats.default_models() == ("m",)
        turns = [await turn(chats, "m") for _ in range(CHATS_PER_MODEL * (TURNS - 1) + 1)]
        lengths = [each.usage.prompt_tokens for each in turns[::CHATS_PER_MODEL]]
        assert lengths == sorted(set(lengths))
        assert (turns[0].cache, turns[-1].cache) == (CacheResult.COLD_START, CacheResult.HIT)
        while (await client.state()).workers[0].state.ready_models:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        with pytest.raises(ChatFailed) as failed:
            await turn(chats, "unknown")
        assert "MODEL" in failed.value.api_code


async def test_an_address_without_a_gateway_is_an_error():
    async with chat_caller(f"http://127.0.0.1:{free_port()}", None, "") as chats:
        with pytest.raises(InvalidField):
            await chats.models()
