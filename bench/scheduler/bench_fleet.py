"""Load-test one coordinator with a large fleet.

    python bench/scheduler/bench_fleet.py [--workers 1000] [--reports 20] [--decisions 5000] [--json]

The coordinator is an unmodified process. Each fake worker has its own connection and `Connect` stream, and sends delta reports with its
load and decision outcomes. Decisions are requested open-loop on one stream. Prints the achieved rates, the decision latency and the
coordinator's CPU use.
"""

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
import time
from collections import deque
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import grpc
import httpx
import uvloop
from scheduler_server import MODELS, states

from roost.client.transport.channels import connect
from roost.cluster.worker_state import CacheCounters, WorkerState
from roost.infra.codec.workers import state_to_wire
from roost.infra.process.lifecycle import freeze_after_start, raise_open_file_limit
from roost.infra.rpc.h2.client.channel import open_native_channel
from roost.v1.coordinator_pb2 import ConnectRequest
from roost.v1.coordinator_pb2_grpc import CoordinatorStub
from roost.v1.messages_pb2 import CACHE_RESULT_HIT, ScheduleRequest
from roost.v1.scheduler_pb2 import ScheduleStreamRequest, ScheduleStreamResponse
from roost.v1.scheduler_pb2_grpc import SchedulerStub

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/support", "tests/support"))
from subprocesses import await_listening, cpu_s, started
from unique_ports import free_port

TICK_S = 0.002
WARM_S = 2.0
ACCEPTED = 'roost_reports_total{result="accepted"}'


class Reporter:
    """A fake worker's report stream. `next` is its next report."""

    def __init__(self, state: WorkerState, channel: grpc.aio.Channel) -> None:
        self._call = CoordinatorStub(channel).Connect()
        self._message = ConnectRequest(report=state_to_wire(replace(state, queue_by_priority=(0,) * 10, cache=CacheCounters())))
        self.next = self._message.report

    async def begin(self) -> None:
        await self._call.write(self._message)
        await self._call.read()
        del self.next.loaded_models[:], self.next.timings[:], self.next.models[1:]

    async def report(self) -> None:
        report = self.next
        report.base_sequence = report.sequence
        report.sequence += 1
        report.busy_slots = report.models[0].in_flight = report.sequence % 2
        await self._call.write(self._message)
        del report.outcomes[:]


class Load:
    """Send reports and scheduling requests at fixed rates. Latency is measured from each request's due time."""

    def __init__(self, reporters: dict[str, Reporter], channel: grpc.aio.Channel) -> None:
        self.took_s: list[float] = []
        self._reporters = reporters
        self._call = SchedulerStub(channel).ScheduleStream()
        self._due: deque[float] = deque()

    async def send(self, reports_per_s: float, decisions_per_s: float) -> None:
        reporters, began_at, reported, sent = list(self._reporters.values()), time.monotonic(), 0, 0
        requests = [ScheduleStreamRequest(request=ScheduleRequest(request_id=name, model_required=name)) for name in MODELS]
        while True:
            await asyncio.sleep(TICK_S)
            passed_s = time.monotonic() - began_at
            while reported < passed_s * reports_per_s:
                await reporters[reported % len(reporters)].report()
                reported += 1
            while sent < passed_s * decisions_per_s:
                self._due.append(began_at + sent / decisions_per_s)
                await self._call.write(requests[sent % len(requests)])
                sent += 1

    async def receive(self) -> None:
        while isinstance(response := await self._call.read(), ScheduleStreamResponse):
            if response.HasField("refusal"):
                raise RuntimeError(f"a request was rejected: {response.refusal}")
            self.took_s.append(time.monotonic() - self._due.popleft())
            decided = response.response
            self._reporters[decided.worker_id].next.outcomes.add(decision_id=decided.decision_id, cache_result=CACHE_RESULT_HIT)


async def measure(options: argparse.Namespace, pid: int, port: int, metrics_port: int) -> dict[str, float]:
    async with AsyncExitStack() as stack, httpx.AsyncClient(trust_env=False, timeout=60) as http, asyncio.TaskGroup() as tasks:

        async def dial() -> grpc.aio.Channel:
            channel = open_native_channel(f"127.0.0.1:{port}")
            stack.push_async_callback(channel.close, None)
            await connect(channel, 30)
            return channel

        async def counts() -> tuple[float, ...]:
            lines = (await http.get(f"http://127.0.0.1:{metrics_port}/metrics")).text.splitlines()
            samples = dict(line.rsplit(" ", 1) for line in lines)
            return time.monotonic(), cpu_s(pid), float(samples[ACCEPTED]), float(samples["roost_gc_pause_seconds_sum"])

        reporters = {state.node_id: Reporter(state, await dial()) for state in states(options.workers)}
        await asyncio.gather(*(each.begin() for each in reporters.values()))
        load = Load(reporters, await dial())
        freeze_after_start()
        running = tasks.create_task(load.send(options.workers * options.reports, options.decisions)), tasks.create_task(load.receive())
        await asyncio.sleep(WARM_S)
        before = await counts()
        load.took_s.clear()
        await asyncio.sleep(options.seconds)
        seconds, used_s, reports, paused_s = (now - then for now, then in zip(await counts(), before, strict=True))
        for task in running:
            task.cancel()
    took_s = statistics.quantiles(load.took_s, n=100)
    return {
        "reports_per_s": round(reports / seconds),
        "decisions_per_s": round(len(load.took_s) / seconds),
        "share_of_a_core": round(used_s / seconds, 2),
        "decision_ms_p50": round(1000 * took_s[49], 1),
        "decision_ms_p99": round(1000 * took_s[98], 1),
        "gc_pauses_ms_per_s": round(1000 * paused_s / seconds, 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=1000)
    parser.add_argument("--reports", type=float, default=20, help="reports per second per worker (default 20, a real worker's maximum)")
    parser.add_argument("--decisions", type=float, default=5000, help="decisions per second")
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    raise_open_file_limit()
    port, metrics_port = free_port(), free_port()
    command = "-m", "roost.coordinator", f"--port={port}", f"--metrics-port={metrics_port}"
    with tempfile.TemporaryDirectory() as folder, started(Path(folder), port, *command) as pid:
        await_listening(port)
        row = uvloop.run(measure(options, pid, port, metrics_port))
    print(json.dumps(row) if options.json else ", ".join(f"{key} {value}" for key, value in row.items()))


if __name__ == "__main__":
    main()
