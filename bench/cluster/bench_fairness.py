"""Measure a quiet tenant's p95 time to first token (TTFT) alone and beside another tenant's flood.

    python bench/cluster/bench_fairness.py [--modes central gossip hybrid] [--seconds 120] [--load 2] [--memory-models 2]

Each mode gets a cluster of real processes: 3 workers with 2 slots each and the simulated engine. A model loads in about 4 s and a response
takes about 2 s. The quiet tenant sends 0.3 requests per second for one model. The flood asks for the same model, for another model, or for
12 other models. Both tenants have weight 1. The client runs on the cluster's machine, so it may act for tenants.

Exits 1 if a flood raises the quiet tenant's p95 by more than 2 cold starts.
"""

import argparse
import asyncio
import math
import random
import sys
import time
from collections.abc import Sequence
from contextlib import aclosing
from typing import Final

from cluster_under_test import MODES, running_cluster

from roost.cluster.errors import RoostError
from roost.gateway.text_client import TextClient, Token

WORKERS, SLOTS = 3, 2
MODEL_BYTES, TOKENS, RESPONSE_S = 5_300_000_000, 8, 2.0
QUIET_PER_S: Final = 0.3
MAX_COLD_STARTS: Final = 2.0
MODELS: Final = tuple(f"model-{number}" for number in range(13))
FLOODS: Final = {"the same model": MODELS[:1], "another model": MODELS[1:2], "12 other models": MODELS[1:]}
ENTRY: Final = f"""
engine = "simulated"
source = "published"
size = {MODEL_BYTES}
limits = {{ context_tokens = 2048, parallel = {SLOTS} }}
options = {{ time_scale = 10.0, tier = "network-100gbe", profile = "small-l40s" }}
"""


async def send(client: TextClient, tenant: str, model: str) -> float:
    """Run one request and return its TTFT, which is infinite if it failed."""
    sent_at, ttft_s = time.monotonic(), math.inf
    try:
        async with aclosing(client.generate(model, "Once", max_tokens=TOKENS, tenant=tenant, tenant_weight=1.0)) as events:
            async for event in events:
                if isinstance(event, Token):
                    ttft_s = min(ttft_s, time.monotonic() - sent_at)
    except RoostError:
        return math.inf
    return ttft_s


async def offer(client: TextClient, tenant: str, models: Sequence[str], rate: float, seconds: float) -> list[float]:
    """Send Poisson arrivals for `seconds`, and return their TTFTs in ascending order."""
    rng, sent = random.Random(tenant), []  # must be reproducible
    async with asyncio.TaskGroup() as tasks:
        at = begins = time.monotonic()
        while (at := at + rng.expovariate(rate)) < begins + seconds:
            await asyncio.sleep(at - time.monotonic())
            sent.append(tasks.create_task(send(client, tenant, rng.choice(models))))
    return sorted(task.result() for task in sent)


async def measure(mode: str, args: argparse.Namespace) -> bool:
    """Print the quiet tenant's p95 alone and beside each flood. Return whether every flood stays within the target."""
    is_met = True
    catalogue = "".join(f"[models.{name}]{ENTRY}" for name in MODELS)
    memory = str(args.memory_models * MODEL_BYTES + MODEL_BYTES // 2)
    async with running_cluster(mode, WORKERS, SLOTS, catalogue, memory=memory, tenants="[others]\n") as (_, client):
        cold_start_s = await send(client, "quiet", MODELS[0])
        ttfts_s = await offer(client, "quiet", MODELS[:1], QUIET_PER_S, args.seconds)
        alone_s = ttfts_s[int(0.95 * len(ttfts_s))]
        print(f"{mode}: cold start {cold_start_s:.2f} s; p95 alone {alone_s:.2f} s ({len(ttfts_s)} requests)", flush=True)
        for name, models in FLOODS.items():
            flood = asyncio.create_task(offer(client, "flood", models, args.load * WORKERS * SLOTS / RESPONSE_S, math.inf))
            ttfts_s = await offer(client, "quiet", MODELS[:1], QUIET_PER_S, args.seconds)
            flood.cancel()
            await asyncio.wait([flood])
            beside_s = ttfts_s[int(0.95 * len(ttfts_s))]
            added = (beside_s - alone_s) / cold_start_s
            print(f"{mode}: p95 beside a flood of {name} {beside_s:.2f} s, {added:+.2f} cold starts; {ttfts_s.count(math.inf)} failed")
            is_met &= added <= MAX_COLD_STARTS
    return is_met


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument(
        "--seconds", type=float, default=120.0, help="how long the quiet tenant sends requests, alone and beside each flood"
    )
    parser.add_argument("--load", type=float, default=2.0, help="the flood's request rate, as a multiple of the cluster's capacity")
    parser.add_argument("--memory-models", type=int, default=2, help="how many models fit in each worker's memory")
    args = parser.parse_args()
    if not (args.seconds >= 10 and args.load > 0 and args.memory_models > 0):
        parser.error("--seconds must be at least 10, and --load and --memory-models above 0")
    are_met = [asyncio.run(measure(mode, args)) for mode in args.modes]
    return 0 if all(are_met) else 1


if __name__ == "__main__":
    sys.exit(main())
