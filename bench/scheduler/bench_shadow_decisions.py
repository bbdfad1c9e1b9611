"""Measure the coordinator's cost of shadow decisions on sidecars.

    python bench/scheduler/bench_shadow_decisions.py [--questions N] [--json]

A sidecar process and an in-process scheduler know the same worker. Rounds alternate between plain decisions and comparisons with the
sidecar. Prints the CPU time of each, over all threads, and the share of one CPU that comparisons take at their maximum rate, which is
independent of the request rate.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import random
import socket
import statistics
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import replace

from grpc import aio
from prometheus_client import CollectorRegistry

from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, WorkerState
from roost.coordinator.metrics import CoordinatorMetrics
from roost.coordinator.shadow_decisions import SAMPLE_INTERVAL_S, ShadowDecisions
from roost.placement.config import SchedulerConfig
from roost.placement.decider import Decider
from roost.placement.inputs import Reported
from roost.placement.request import PlacementRequest
from roost.scheduler.shell import DeciderShell
from roost.scheduler.sidecars import Sidecars
from roost.service.codec.catalogue import catalogue_to_wire
from roost.service.codec.workers import state_to_wire
from roost.service.rpc.channels import open_channel
from roost.v1 import gossip_pb2, gossip_pb2_grpc

Publish = aio.StreamStreamCall[gossip_pb2.PublishRequest, gossip_pb2.PublishResponse]
ROUNDS = 5
START_S = 60.0
REPORT_S = 1.0
CATALOGUE = (CatalogueModel("model", "simulated", 10**9),)
WORKER = WorkerState(
    "worker-1", {"model": ModelStatus("model", ModelPhase.READY, 10**9)}, address="127.0.0.1:8001", slots=4, epoch=1, sequence=1
)


def publish_request(sequence: int) -> gossip_pb2.PublishRequest:
    report = state_to_wire(replace(WORKER, sequence=sequence))
    report.catalogue.CopyFrom(catalogue_to_wire(CATALOGUE))
    return gossip_pb2.PublishRequest(report=report)


async def report(call: Publish) -> None:
    """Send reports periodically, because a silent worker gets no requests."""
    for sequence in itertools.count(2):
        await asyncio.sleep(REPORT_S)
        await call.write(publish_request(sequence))


@contextlib.asynccontextmanager
async def sidecar() -> AsyncIterator[str]:
    """Start a sidecar that knows the worker, and yield its address."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    flags = ("--node-id", WORKER.node_id, "--port", "0", "--grpc-port", port, "--metrics-port", "0")
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "roost.gossip", *flags, stderr=asyncio.subprocess.DEVNULL)
    try:
        async with open_channel(address := f"127.0.0.1:{port}") as channel:
            call = gossip_pb2_grpc.GossipStub(channel).Publish(wait_for_ready=True)
            async with asyncio.timeout(START_S):
                await call.write(publish_request(1))
                await call.read()
            reporting = asyncio.create_task(report(call))
            yield address
            reporting.cancel()
    finally:
        process.terminate()
        await process.wait()


async def measure(requests: int) -> dict[str, float]:
    registry = CollectorRegistry()
    metrics, sidecars = CoordinatorMetrics(registry, "expected-wait"), Sidecars()
    scheduler = Decider(ClusterView(catalogue=CATALOGUE), SchedulerConfig("bench", "expected-wait"), rng=random.Random(1))
    scheduler.handle_event(Reported(WORKER, is_streamed=True), time.monotonic())
    driver = DeciderShell(scheduler, clock=time.monotonic, observers=[metrics])
    shadow = ShadowDecisions(driver, sidecars, metrics, tls=None)
    decided, compared = [], []
    async with sidecar() as address:
        sidecars.register(WORKER.node_id, address)
        for number in range(-1, ROUNDS):
            began = time.process_time()
            for index in range(requests):
                driver.schedule(PlacementRequest(f"r{number}-{index}", "model"))
            between = time.process_time()
            for index in range(requests):
                await shadow.compare(PlacementRequest(f"s{number}-{index}", "model"))
            if number >= 0:  # the first round is warm-up
                decided.append((between - began) / requests)
                compared.append((time.process_time() - between) / requests)
    priced = registry.get_sample_value("roost_decision_regret_seconds_count")
    assert priced == requests * (ROUNDS + 1), f"the sidecar named a worker {priced} times"
    cost_s = statistics.median(compared)
    return {"decision_us": 1e6 * statistics.median(decided), "comparison_us": 1e6 * cost_s, "share": cost_s / SAMPLE_INTERVAL_S}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--questions", type=int, default=100, help="requests per round")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args()
    found = asyncio.run(measure(options.questions))
    if options.json:
        sys.stdout.write(json.dumps(found) + "\n")
        return
    sys.stdout.write(
        f"a decision {found['decision_us']:.1f} µs, a comparison {found['comparison_us']:.0f} µs: {found['share']:.2%} of one CPU\n"
    )


if __name__ == "__main__":
    main()
