"""Compare the throughput of concurrent streams through Roost with that of the same vLLM alone.

    python bench/worker/bench_vllm.py [--streams 32] [--tokens 60] [--rounds 5] [--model ORG/REPO] [--size 4GB] [--memory 5GB]

Needs `vllm` on PATH. A worker with no flag except --memory starts it with the `vllm` preset. The same streams then go through the gateway
and straight to that server's port, in turns and in alternating order, after one warm-up turn each. Prompts differ in their first words,
which defeats prefix caching. The exit status is 1 if a stream fails or the median ratio is below 0.9.
"""

import argparse
import asyncio
import itertools
import json
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

import httpx

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from example_cluster import example_cluster, ok
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from unique_ports import free_port

REQUIRED_RATIO = 0.9
CATALOGUE = """
[models.m]
preset = "vllm"
source = "hf:{model}"
size = "{size}"
args = {args}
options = {{ program = "{program}", port = {port}, env = {{ VLLM_API_KEY = "" }} }}
"""
_numbers = itertools.count(1000)


async def stream(http: httpx.AsyncClient, tokens: int) -> None:
    """Read one completion, and exit unless it has all its tokens."""
    body = {"model": "m", "prompt": f"{next(_numbers)} reasons to read:", "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    response = await http.post("/v1/completions", json={**body, "stream": True, "stream_options": {"include_usage": True}})
    events = [line.removeprefix("data: ") for line in response.text.splitlines() if line.startswith("data: {")]
    if not events or (json.loads(events[-1]).get("usage") or {}).get("completion_tokens") != tokens:
        sys.exit(f"a stream from {http.base_url} failed with status {response.status_code}: {response.text[-500:]}")


async def tokens_per_s(url: str, streams: int, tokens: int) -> float:
    limits = httpx.Limits(max_connections=streams)
    async with httpx.AsyncClient(base_url=url, limits=limits, timeout=HANG_TIMEOUT_S, trust_env=False) as http:
        began = time.perf_counter()
        await asyncio.gather(*(stream(http, tokens) for _ in range(streams)))
        return streams * tokens / (time.perf_counter() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--streams", type=int, default=32)
    parser.add_argument("--tokens", type=int, default=60)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--size", default="4GB")
    parser.add_argument("--memory", default="5GB")
    parser.add_argument("--vllm-args", default="--dtype float32 --enforce-eager", help="the default suits a CPU")
    flags = parser.parse_args()
    program = shutil.which("vllm", path=SEARCH_PATH) or sys.exit("vllm is not on PATH")
    port, args = free_port(), json.dumps(flags.vllm_args.split())
    # The catalogue turns off the preset's API key, which only the worker would know.
    catalogue = CATALOGUE.format(model=flags.model, size=flags.size, args=args, program=program, port=port)
    ratios = []
    with tempfile.TemporaryDirectory() as folder, example_cluster(Path(folder), catalogue, "--memory", flags.memory) as roost:
        ok(roost.http.post("/v1/completions", json={"model": "m", "prompt": "Hello", "max_tokens": 1}))
        urls = {"vLLM": f"http://127.0.0.1:{port}", "Roost": str(roost.http.base_url)}
        print(f"{flags.streams} streams of {flags.tokens} tokens, in tokens/s\n{'round':>7} {'vLLM':>8} {'Roost':>8} {'ratio':>6}")
        for number in range(flags.rounds + 1):
            order = list(urls)[:: -1 if number % 2 else 1]
            rates = {name: asyncio.run(tokens_per_s(urls[name], flags.streams, flags.tokens)) for name in order}
            ratios.append(rates["Roost"] / rates["vLLM"])
            print(f"{number or 'warm-up':>7} {rates['vLLM']:8.1f} {rates['Roost']:8.1f} {ratios[-1]:6.2f}", flush=True)
    ratio = statistics.median(ratios[1:])
    print(f"median ratio {ratio:.2f} (required: {REQUIRED_RATIO})")
    sys.exit(ratio < REQUIRED_RATIO)


if __name__ == "__main__":
    main()
