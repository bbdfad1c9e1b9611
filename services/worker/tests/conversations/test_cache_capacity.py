"""The size of a server's own cache is read from its metrics."""

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from hang_timeout import HANG_TIMEOUT_S

from roost.cluster.replica import Replica
from roost.infra.http.client import HttpClient
from roost.worker.engines.interface import ServerLoad
from roost.worker.engines.openai.server_metrics import cache_tokens_in, read_metrics, server_load_in
from roost.worker.hosting import server_loads

VLLM = 'vllm:cache_config_info{{block_size="16",engine="{}",num_gpu_blocks="{}"{}}} 1.0\n'
WAITING = 'vllm:num_requests_waiting{}{{engine="{}"}} {}\n'
SGLANG = 'sglang:max_total_num_tokens{{model_name="m",tp_rank="{}"}} {}\n'


@pytest.mark.parametrize(
    ("page", "tokens"),
    [
        (VLLM.format(0, 100, ""), 1600),
        (VLLM.format(0, 100, "") + VLLM.format(1, 100, ""), 3200),
        (VLLM.format(0, 100, ',kv_cache_size_tokens="400"'), 400),
        (SGLANG.format(0, "2e+06") + SGLANG.format(1, "2e+06"), 2_000_000),
        (VLLM.format(0, None, ""), 0),
        (SGLANG.format(0, "+Inf"), 0),
        ("vllm:cache_config_info{", 0),
        ("<html>Not found</html>", 0),
    ],
)
def test_the_capacity_is_what_the_server_states_or_else_0(page, tokens):
    assert cache_tokens_in(page) == tokens


@pytest.mark.parametrize(
    ("page", "expected"),
    [
        (
            WAITING.format("", 0, 2) + WAITING.format("", 1, 3) + WAITING.format("_by_reason", 0, 9) + "vllm:kv_cache_usage_perc 0.5",
            ServerLoad(0.5, 5),
        ),
        ('sglang:num_queue_reqs{tp_rank="0"} 4.0\nsglang:num_queue_reqs{tp_rank="1"} 4.0\nsglang:token_usage 0.25', ServerLoad(0.25, 4)),
        ("vllm:num_requests_waiting NaN\nvllm:kv_cache_usage_perc +Inf", None),
        ("<html>", None),
    ],
    ids=["vLLM", "SGLang", "no numbers", "no metrics"],
)
def test_a_servers_queue_counts_each_engine_once(page, expected):
    assert server_load_in(page) == expected


@pytest.mark.parametrize(("statuses", "capacity"), [([503, 500, 200], 1600), ([404], None)])
async def test_a_server_that_is_too_busy_for_its_metrics_is_not_taken_to_have_none(monkeypatch, statuses, capacity):
    async def respond(_):
        status = statuses.pop(0)
        return web.Response(status=status, text=VLLM.format(0, 100, "") if status == 200 else "")

    async def cache_tokens():
        page = await read_metrics(SimpleNamespace(root_url=f"http://127.0.0.1:{server.port}", check_timeout_s=HANG_TIMEOUT_S), client)
        return None if page is None else cache_tokens_in(page)

    monkeypatch.setattr(server_loads, "POLL_S", 0.001)
    learned = asyncio.get_running_loop().create_future()
    conversations = SimpleNamespace(set_capacity=lambda _, tokens: learned.set_result(tokens))
    core = SimpleNamespace(conversations=conversations, slots=SimpleNamespace(running=lambda _: 0))
    loads = server_loads.ServerLoads(core, SimpleNamespace(limit_context=lambda *_: None), float)
    async with RawTestServer(respond) as server, HttpClient() as client:
        residency = SimpleNamespace(replica=Replica("m"), model="m", has_paged_cache=False)
        following = asyncio.create_task(loads.follow(SimpleNamespace(cache_tokens=cache_tokens), residency))
        await asyncio.wait([following, learned], return_when=asyncio.FIRST_COMPLETED)
        following.cancel()
    assert (learned.result() if learned.done() else None, statuses) == (capacity, [])
