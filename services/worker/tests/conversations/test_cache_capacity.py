"""The size of a server's own cache is read from its metrics."""

import pytest

from roost.worker.engines.interface import ServerLoad
from roost.worker.engines.openai.server_metrics import cache_tokens_in, server_load_in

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
