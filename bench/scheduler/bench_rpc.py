"""Measure Schedule against an echo RPC on the same server.

    python bench/scheduler/bench_rpc.py [--json]

Calls both services of scheduler_server.py in short interleaved runs, so that other load affects them equally. A ratio is the median
over rounds of Schedule's rate divided by the echo's. Server CPU is measured by the server and excludes the client. Its ratio predicts the
relative rate of a saturated server, and is steadier on a busy machine.
"""

import argparse
import asyncio
import gc
import json
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass
from typing import Final

import grpc
from rich.console import Console
from rich.table import Table
from scheduler_server import ECHO, MODELS, add_options, server

from roost.infra.process.lifecycle import freeze_after_start
from roost.infra.rpc.channels import open_channel
from roost.v1.scheduler_pb2 import ScheduleRequest as Request
from roost.v1.scheduler_pb2 import ScheduleResponse as Response
from roost.v1.scheduler_pb2 import ScheduleStreamRequest as StreamRequest
from roost.v1.scheduler_pb2 import ScheduleStreamResponse as StreamResponse

CONCURRENCIES: Final = (1, 32)
IN_FLIGHT: Final = 64  # outstanding requests on a stream
HEADINGS: Final = (
    "in flight",
    "echo/s",
    "Schedule/s",
    "ratio",
    "p50 µs: echo",
    "Schedule",
    "p99 µs: echo",
    "Schedule",
    "CPU µs: echo",
    "Schedule",
    "ratio",
)


@dataclass(slots=True)
class Sample:
    """Measurements of one RPC in one run."""

    calls_per_s: float
    server_us: float
    latencies_us: list[float]


@dataclass(frozen=True, slots=True)
class Result:
    """A result row. Latencies are pooled over all rounds, and 0 if not measured."""

    what: str
    concurrency: int
    echo_per_s: float
    schedule_per_s: float
    ratio: float
    server_cpu_ratio: float
    echo_p50_us: float
    schedule_p50_us: float
    echo_p99_us: float
    schedule_p99_us: float
    echo_server_us: float
    schedule_server_us: float


class Caller:
    def __init__(self, channel: grpc.aio.Channel, metadata: tuple[tuple[str, str], ...] = ()) -> None:
        """Create the RPC stubs. `metadata` is sent with each unary call."""

        def unary(path: str) -> grpc.aio.UnaryUnaryMultiCallable[Request, Response]:
            return channel.unary_unary(path, request_serializer=Request.SerializeToString, response_deserializer=Response.FromString)

        def stream(path: str) -> grpc.aio.StreamStreamMultiCallable[StreamRequest, StreamResponse]:
            return channel.stream_stream(
                path, request_serializer=StreamRequest.SerializeToString, response_deserializer=StreamResponse.FromString
            )

        self.unary = {"echo": unary(f"/{ECHO}/Complete"), "schedule": unary("/roost.v1.Scheduler/Schedule")}
        self.stream = {"echo": stream(f"/{ECHO}/Chat"), "schedule": stream("/roost.v1.Scheduler/ScheduleStream")}
        self._cpu: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/{ECHO}/ListModels")
        self._numbers = iter(range(10**12))
        self._metadata = metadata

    def request(self) -> Request:
        number = next(self._numbers)
        return Request(request_id=f"r{number}", model_required=MODELS[number % len(MODELS)], priority=number % 10)

    async def take_sample(self, calling: Awaitable[list[float]], calls: int | None = None) -> Sample:
        cpu, started = int(await self._cpu(b"", metadata=self._metadata)), time.perf_counter()
        latencies = await calling
        seconds = time.perf_counter() - started
        count = calls or len(latencies)
        return Sample(count / seconds, (int(await self._cpu(b"", metadata=self._metadata)) - cpu) / count / 1000, latencies)

    async def call_unary(self, kind: str, concurrency: int, seconds: float) -> list[float]:
        """Make calls from `concurrency` tasks for `seconds`, and return the latencies in µs."""
        call, latencies, end = self.unary[kind], list[float](), time.perf_counter() + seconds

        async def caller() -> None:
            while (started := time.perf_counter()) < end:
                await call(self.request(), timeout=10, metadata=self._metadata)
                latencies.append((time.perf_counter() - started) * 1e6)

        async with asyncio.TaskGroup() as tasks:
            for _ in range(concurrency):
                tasks.create_task(caller())
        return latencies

    async def call_stream(self, kind: str, messages: int) -> list[float]:
        """Send all messages on one stream, with IN_FLIGHT outstanding. Returns no latencies, which would only reflect that window."""
        window = asyncio.Semaphore(IN_FLIGHT)

        async def requests() -> AsyncIterator[StreamRequest]:
            for _ in range(messages):
                await window.acquire()
                yield StreamRequest(request=self.request())

        succeeded = 0
        async for response in self.stream[kind](requests(), timeout=60):
            succeeded += response.HasField("response")
            window.release()
        if succeeded != messages:
            raise RuntimeError(f"{succeeded} of {messages} requests got a worker")
        return []


Measure = Callable[[str], Awaitable[Sample]]


async def compare(what: str, concurrency: int, measure: Measure, rounds: int) -> Result:
    """Measure the echo and Schedule alternately, swapping their order each round."""
    await measure("echo")
    await measure("schedule")
    samples: dict[str, list[Sample]] = {"echo": [], "schedule": []}
    for number in range(rounds):
        for kind in ("echo", "schedule") if number % 2 else ("schedule", "echo"):
            samples[kind].append(await measure(kind))
    pairs = list(zip(samples["echo"], samples["schedule"], strict=True))
    echo, schedule = (
        sorted(latency for sample in samples[kind] for latency in sample.latencies_us) or [0.0] for kind in ("echo", "schedule")
    )
    return Result(
        what=what,
        concurrency=concurrency,
        echo_per_s=statistics.median(sample.calls_per_s for sample in samples["echo"]),
        schedule_per_s=statistics.median(sample.calls_per_s for sample in samples["schedule"]),
        ratio=statistics.median(schedule.calls_per_s / echo.calls_per_s for echo, schedule in pairs),
        server_cpu_ratio=statistics.median(echo.server_us / schedule.server_us for echo, schedule in pairs),
        echo_p50_us=echo[len(echo) // 2],
        schedule_p50_us=schedule[len(schedule) // 2],
        echo_p99_us=echo[len(echo) * 99 // 100],
        schedule_p99_us=schedule[len(schedule) * 99 // 100],
        echo_server_us=statistics.median(sample.server_us for sample in samples["echo"]),
        schedule_server_us=statistics.median(sample.server_us for sample in samples["schedule"]),
    )


async def measure_all(options: argparse.Namespace) -> list[Result]:
    async with server(options.workers, options.policy, options.front) as (port, _), open_channel(f"127.0.0.1:{port}") as channel:
        caller = Caller(channel)
        freeze_after_start()
        results = []
        for concurrency in CONCURRENCIES:

            async def unary(kind: str, concurrency: int = concurrency) -> Sample:
                return await caller.take_sample(caller.call_unary(kind, concurrency, options.turn))

            results.append(await compare("Schedule", concurrency, unary, options.rounds))

        async def stream(kind: str) -> Sample:
            return await caller.take_sample(caller.call_stream(kind, options.messages), options.messages)

        results.append(await compare("ScheduleStream", IN_FLIGHT, stream, options.rounds))
    return results


def show(results: list[Result]) -> None:
    table = Table("RPC", title="Schedule against an echo on the same server")
    for heading in HEADINGS:
        table.add_column(heading, justify="right")
    for result in results:
        table.add_row(*cells(result))
    Console(width=150).print(table)


def cells(result: Result) -> Iterator[str]:
    yield from (result.what, f"{result.concurrency}", f"{result.echo_per_s:,.0f}", f"{result.schedule_per_s:,.0f}", f"{result.ratio:.2f}")
    latencies = (result.echo_p50_us, result.schedule_p50_us, result.echo_p99_us, result.schedule_p99_us)
    yield from (f"{latency:,.0f}" if latency else "" for latency in latencies)
    yield from (f"{result.echo_server_us:,.0f}", f"{result.schedule_server_us:,.0f}", f"{result.server_cpu_ratio:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Schedule and ScheduleStream against an echo on the same server.")
    parser.add_argument("--json", action="store_true", help="one JSON object per table row")
    add_options(parser)
    parser.add_argument("--rounds", type=int, default=15, help="runs per RPC (default 15)")
    parser.add_argument("--turn", type=float, default=0.2, help="seconds per unary run (default 0.2)")
    parser.add_argument("--messages", type=int, default=1000, help="messages per streaming run (default 1000)")
    options = parser.parse_args()
    gc.collect()
    results = asyncio.run(measure_all(options))
    if options.json:
        for result in results:
            print(json.dumps(asdict(result)))
    else:
        show(results)


if __name__ == "__main__":
    main()
