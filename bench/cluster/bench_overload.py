"""Measure goodput when clients offer twice the cluster's capacity and every request has a deadline.

    python bench/cluster/bench_overload.py [--modes central gossip hybrid] [--trials 3] [--seconds 40] [--deadline 10] [--load 2]

Each mode gets a cluster of real processes: 3 workers with 4 slots each and the simulated engine, slow enough that CPU is not the limit.
Capacity is the token rate with every slot busy and no deadlines. A trial then sends Poisson arrivals of 6 to 18 tokens from a new client.

- Goodput: tokens of completed requests per second, as a share of capacity, from one deadline after the start to the last arrival.
- Cut: the share of admitted (not rejected) requests that their deadline ended.
- Late rejections: the share of rejections that took more than 1 s.

Prints each trial and the medians. Exits 1 if the median goodput is under 0.9, or the median share of cut requests is 2% or more.
"""

import argparse
import asyncio
import os
import random
import statistics
import sys
import time
from collections import Counter
from contextlib import aclosing
from typing import Final, NamedTuple

from cluster_under_test import MODES, running_cluster

from roost.client import CallTimedOut, GenerationInterrupted
from roost.cluster.errors import RoostError
from roost.gateway.text_client import TextClient, Token
from roost.infra.errors import retry_after_s
from roost.lab.chaos.clients import PROMPT_REJECTION_S
from roost.lab.chaos.cluster import MODEL, ChaosSetup
from roost.lab.chaos.core.report import MIN_GOODPUT
from roost.lab.chaos.core.stream_check import GoodputTracker

WORKERS, SLOTS = 3, 4
MIN_TOKENS, MAX_TOKENS = 6, 18
RAMP_S, CAPACITY_S = 3.0, 15.0
MAX_CUT: Final = 0.02
CATALOGUE: Final = f"""
[models.{MODEL}]
engine = "simulated"
source = "published"
size = "100MB"
limits = {{ context_tokens = 2048, parallel = 8 }}
options = {{ time_scale = 530.0, profile = "small-l40s", tier = "network-100gbe" }}
"""


class OverloadTrial(NamedTuple):
    """One trial's shares (0-1), as the module's docstring defines them."""

    goodput: float
    cut: float
    late_rejections: float

    def __str__(self) -> str:
        return f"goodput {self.goodput:.2f}, cut {self.cut:.1%}, late rejections {self.late_rejections:.1%}"


class OverloadCaller:
    """Sends requests, and counts how they end."""

    def __init__(self, client: TextClient, deadline_s: float | None) -> None:
        self._client = client
        self._deadline_s = deadline_s
        self.lag_s = 0.0  # the longest that a request was sent late, because this process lacked CPU
        self.completed = GoodputTracker()
        self.ended: Counter[str] = Counter()

    async def send(self, tokens: int) -> None:
        sent_at, token_times = time.monotonic(), list[float]()
        try:
            async with aclosing(self._client.generate(MODEL, "Once", max_tokens=tokens, timeout_s=self._deadline_s)) as events:
                async for event in events:
                    if isinstance(event, Token):
                        token_times.append(time.monotonic())  # the stream may fail
        except CallTimedOut, GenerationInterrupted:
            self.ended["cut"] += 1
        except RoostError as error:
            self.ended["rejected"] += 1
            self.ended["rejected late"] += time.monotonic() - sent_at > PROMPT_REJECTION_S
            self.ended["rejected without a retry time"] += not retry_after_s(error)
        else:
            self.ended["completed"] += 1
            self.completed.add(token_times)


async def measure_capacity(setup: ChaosSetup) -> float:
    """Return the tokens per second that the cluster serves to 2 closed-loop callers per slot."""
    begins, rng = time.monotonic() + RAMP_S, random.Random(0)  # must be reproducible
    async with TextClient(setup.options.targets) as client:
        caller = OverloadCaller(client, None)

        async def keep_sending() -> None:
            while time.monotonic() < begins + CAPACITY_S:
                await caller.send(rng.randint(MIN_TOKENS, MAX_TOKENS))

        await asyncio.gather(*(keep_sending() for _ in range(2 * WORKERS * SLOTS)))
    return caller.completed.rate(begins, begins + CAPACITY_S)


async def run_trial(setup: ChaosSetup, capacity: float, seed: int, args: argparse.Namespace) -> tuple[OverloadTrial, OverloadCaller]:
    """Offer `args.load` times `capacity` tokens per second. Return the trial's shares, and the caller with its counts."""
    rng, rate = random.Random(seed), args.load * capacity * 2 / (MIN_TOKENS + MAX_TOKENS)  # must be reproducible
    async with TextClient(setup.options.targets) as client, asyncio.TaskGroup() as tasks:
        caller = OverloadCaller(client, args.deadline)
        at = begins = time.monotonic()
        while (at := at + rng.expovariate(rate)) < begins + args.seconds:
            await asyncio.sleep(at - time.monotonic())
            caller.lag_s = max(caller.lag_s, time.monotonic() - at)
            tasks.create_task(caller.send(rng.randint(MIN_TOKENS, MAX_TOKENS)))
    ended, goodput = caller.ended, caller.completed.rate(begins + args.deadline, begins + args.seconds) / capacity
    cut = ended["cut"] / max(1, ended["cut"] + ended["completed"])
    return OverloadTrial(goodput, cut, ended["rejected late"] / max(1, ended["rejected"])), caller


async def measure(mode: str, args: argparse.Namespace) -> bool:
    """Print one mode's trials and their medians. Return whether the medians meet the targets."""
    trials = []
    async with running_cluster(mode, WORKERS, SLOTS, CATALOGUE) as (setup, client):
        await client.load_model(MODEL, replicas=WORKERS)
        capacity = await measure_capacity(setup)
        print(f"{mode}: capacity {capacity:.0f} tokens/s", flush=True)
        for seed in range(1, args.trials + 1):
            trial, caller = await run_trial(setup, capacity, seed, args)
            trials.append(trial)
            counts = ", ".join(f"{count} {how}" for how, count in sorted(caller.ended.items()))
            print(
                f"{mode} trial {seed}: {trial} ({counts}); client lag {caller.lag_s:.2f} s, load average {os.getloadavg()[0]:.0f}",
                flush=True,
            )
    median = OverloadTrial(*map(statistics.median, zip(*trials, strict=True)))
    print(f"{mode} median: {median}", flush=True)
    return median.goodput >= MIN_GOODPUT and median.cut < MAX_CUT


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--trials", type=int, default=3, help="trials per mode")
    parser.add_argument("--seconds", type=float, default=40.0, help="how long each trial sends requests")
    parser.add_argument("--deadline", type=float, default=10.0, help="each request's timeout in seconds")
    parser.add_argument("--load", type=float, default=2.0, help="the offered load, as a multiple of capacity")
    args = parser.parse_args()
    if args.trials < 1 or not args.load > 0 or not 0 < args.deadline < args.seconds:
        parser.error("--trials and --load must be above 0, and --deadline between 0 and --seconds")
    are_met = [asyncio.run(measure(mode, args)) for mode in args.modes]
    return 0 if all(are_met) else 1


if __name__ == "__main__":
    sys.exit(main())
