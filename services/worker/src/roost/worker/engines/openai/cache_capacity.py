"""Read the size of a server's KV cache from its Prometheus metrics. SGLang has those only with --enable-metrics."""

from __future__ import annotations

from typing import Final

import httpx
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from roost.worker.engines.upstream.connections import open_response, read_text
from roost.worker.engines.upstream.server import Server
from roost.worker.timeouts import scaled_timeout

MAX_METRICS_BYTES: Final = 4 * 1024 * 1024
_VLLM: Final = "vllm:cache_config_info"
_SGLANG: Final = "sglang:max_total_num_tokens"


async def read_cache_tokens(server: Server, client: httpx.AsyncClient) -> int:
    """Return how many tokens the server's cache holds, or 0 if it does not say."""
    try:
        request = client.build_request("GET", f"{server.root_url}/metrics")
        async with scaled_timeout(server.check_timeout_s), open_response(client, request) as response:
            return cache_tokens_in(await read_text(response, MAX_METRICS_BYTES))
    except (TimeoutError, httpx.HTTPError, httpx.InvalidURL):
        return 0


def cache_tokens_in(metrics: str) -> int:
    """Return the tokens that a page of metrics states, or 0. Each data-parallel engine has a cache of its own."""
    lines = [line for line in metrics.splitlines() if line.startswith((_VLLM, _SGLANG))]
    by_engine: dict[str, int] = {}
    try:
        for family in text_string_to_metric_families("\n".join(lines)):
            for sample in family.samples:
                engine = sample.labels.get("engine") or sample.labels.get("dp_rank", "")
                by_engine[engine] = max(by_engine.get(engine, 0), _tokens_of(sample))
    except (ValueError, LookupError, OverflowError):
        return 0
    return sum(by_engine.values())


def _tokens_of(sample: Sample) -> int:
    if sample.name == _SGLANG:
        return int(sample.value)
    if sample.name != _VLLM:
        return 0
    stated = sample.labels.get("kv_cache_size_tokens", "")  # unlike the blocks, this allows for a hybrid model's groups of layers
    if stated.isdecimal():
        return int(stated)
    return int(sample.labels["num_gpu_blocks"]) * int(sample.labels["block_size"])
