"""Read a server's queue and KV cache from its Prometheus metrics. SGLang has those only with --enable-metrics."""

import math
from typing import Final

import aiohttp
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from roost.infra.http.client import HttpClient
from roost.worker.engines.interface import ServerLoad
from roost.worker.engines.upstream.connections import read_text
from roost.worker.engines.upstream.server import Server
from roost.worker.timeouts import scaled_timeout

MAX_METRICS_BYTES: Final = 4 * 1024 * 1024
_BUSY: Final = (408, 429, 500, 502, 503, 504)
_VLLM: Final = "vllm:cache_config_info"
_SGLANG: Final = "sglang:max_total_num_tokens"
_WAITING: Final = ("vllm:num_requests_waiting", "sglang:num_queue_reqs")
_FILL: Final = ("vllm:kv_cache_usage_perc", "vllm:gpu_cache_usage_perc", "sglang:token_usage")


async def read_metrics(server: Server, client: HttpClient) -> str | None:
    """Return the server's page of metrics, "" if it has none, or None if it cannot say at present."""
    try:
        async with scaled_timeout(server.check_timeout_s), await client.send("GET", f"{server.root_url}/metrics") as response:
            is_busy = response.status in _BUSY
            return None if is_busy else await read_text(response, MAX_METRICS_BYTES)
    except aiohttp.InvalidURL:
        return ""
    except TimeoutError, aiohttp.ClientError:
        return None


def server_load_in(metrics: str) -> ServerLoad | None:
    """Return the load that a page of metrics states, or None. Each data-parallel engine has a queue and a cache of its own."""
    waiting, fills = _by_engine(metrics, _WAITING), _by_engine(metrics, _FILL)
    if not (waiting or fills):
        return None
    return ServerLoad(min(1.0, max(fills, default=0.0)), int(sum(waiting)))


def _by_engine(metrics: str, names: tuple[str, ...]) -> list[float]:
    """Return each engine's value of the gauge that has one of these names."""
    lines = [line for line in metrics.splitlines() if line.startswith(names)]
    try:
        samples = [sample for family in text_string_to_metric_families("\n".join(lines)) for sample in family.samples]
    except ValueError, LookupError:
        return []
    valid = [sample for sample in samples if sample.name in names and 0 <= sample.value < math.inf]
    return list({_engine_of(sample): sample.value for sample in sorted(valid, key=lambda sample: sample.value)}.values())


def _engine_of(sample: Sample) -> str:
    return sample.labels.get("engine") or sample.labels.get("dp_rank", "")


def cache_tokens_in(metrics: str) -> int:
    """Return the tokens that a page of metrics states, or 0. Each data-parallel engine has a cache of its own."""
    lines = [line for line in metrics.splitlines() if line.startswith((_VLLM, _SGLANG))]
    by_engine: dict[str, int] = {}
    try:
        for family in text_string_to_metric_families("\n".join(lines)):
            for sample in family.samples:
                engine = _engine_of(sample)
                by_engine[engine] = max(by_engine.get(engine, 0), _tokens_of(sample))
    except ValueError, LookupError, OverflowError:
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
    blocks = int(sample.labels["num_gpu_blocks"])
    return blocks * int(sample.labels["block_size"]) if blocks > 1 else 0  # an encoder has no cache, and states 1
