"""Compare the cost per call of grpcio's server, Roost's native server and a C++ gRPC echo.

    python bench/scheduler/bench_grpc_servers.py [--json]

The first two run the coordinator's full decision path, with roles, metrics and records (`scheduler_server.py`). A C++ client calls the
servers in short interleaved runs, so that other load affects them equally. Figures are medians over rounds; ratios are taken within a
round. The C++ programs are compiled on first use (Debian: libgrpc++-dev, pkg-config, g++); without them the benchmark is skipped.

`schedule` and `stream` call Schedule and ScheduleStream. `report` sends full ReportLoad reports for 1,000 workers. `tokens` streams
1,000-token responses without an engine; each token counts as a call.

Decisions are measured on a cluster with enough capacity, and on an `overloaded` one (8,000 requests/s), where queues are seconds long and
most decisions consider a new replica.
"""

import argparse
import asyncio
import json
import shutil
import statistics
import struct
import subprocess
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, astuple, dataclass, replace
from pathlib import Path
from typing import Final

from google.protobuf.message import Message
from rich.console import Console
from rich.table import Table
from scheduler_server import ECHO, MODELS, states

from roost.infra.codec.workers import state_to_wire
from roost.v1.coordinator_pb2 import ReportLoadRequest
from roost.v1.scheduler_pb2 import ScheduleRequest, ScheduleStreamRequest
from roost.v1.worker_pb2 import ForwardResponse, HttpChunk

HERE: Final = Path(__file__).parent
BUILT: Final = Path(sys.prefix) / "bench"
CPP: Final = "C++ echo"
AMPLE_SLOTS: Final = 64  # per worker; 100 workers at 50 ms per request serve 128,000 requests/s


@dataclass(frozen=True, slots=True)
class RpcCase:
    """An RPC to benchmark. `shape` is the call pattern's name in the C++ programs."""

    name: str
    method: str
    shape: str
    in_flight: tuple[int, ...]
    messages: Sequence[Message]

    def requests(self) -> bytes:
        """Serialize the messages in the input format of `cpp/caller.cc`."""
        return b"".join(struct.pack("<I", message.ByteSize()) + message.SerializeToString() for message in self.messages)


def kinds() -> list[RpcCase]:
    requests = [ScheduleRequest(request_id=f"r{number}", model_required=name, priority=number % 10) for number, name in enumerate(MODELS)]
    reporters = [replace(state, node_id=f"reporter-{number}", epoch=0, timings={}) for number, state in enumerate(states(1000))]
    reports = [ReportLoadRequest(report=state_to_wire(replace(state, busy_slots=busy))) for busy in (1, 2) for state in reporters]
    return [
        RpcCase("schedule", "/roost.v1.Scheduler/Schedule", "unary", (1, 32, 128), requests),
        RpcCase(
            "stream", "/roost.v1.Scheduler/ScheduleStream", "pipelined", (128,), [ScheduleStreamRequest(request=each) for each in requests]
        ),
        RpcCase("report", "/roost.v1.Coordinator/ReportLoad", "unary", (128,), reports),
        RpcCase("tokens", f"/{ECHO}/Embed", "tokens", (8,), [ForwardResponse(http=HttpChunk(body=b" token", tokens=1, stream=True))]),
    ]


@dataclass(frozen=True, slots=True)
class Sample:
    """One server's measurements in one run."""

    calls_per_s: float
    cpu_us: float
    p50_us: float
    p99_us: float


@dataclass(frozen=True, slots=True)
class Result:
    """A result row. `cpu_ratio` is relative to the C++ echo."""

    call: str
    server: str
    in_flight: int
    calls_per_s: float
    cpu_us: float
    cpu_ratio: float
    p50_us: float
    p99_us: float


class Server:
    """A server subprocess that prints its port, then its CPU time for each line on stdin."""

    def __init__(self, process: Process, port: int) -> None:
        self._process = process
        self.port = port

    async def cpu_ns(self) -> int:
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        return await _number(self._process)


async def _number(process: Process) -> int:
    assert process.stdout is not None
    return int((await asyncio.wait_for(process.stdout.readline(), 60)).split()[0])


@asynccontextmanager
async def running(command: Sequence[str]) -> AsyncIterator[Server]:
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    try:
        yield Server(process, await _number(process))
    finally:
        assert process.stdin is not None
        process.stdin.close()
        await asyncio.wait_for(process.wait(), 30)


def built(name: str) -> Path | None:
    """Compile `cpp/NAME.cc` if needed and return the executable, or None if the toolchain is missing."""
    source, program = HERE / "cpp" / f"{name}.cc", BUILT / name
    if program.exists() and program.stat().st_mtime > source.stat().st_mtime:
        return program
    if not all(map(shutil.which, ("g++", "pkg-config"))):
        return None
    flags = subprocess.run(["pkg-config", "--cflags", "--libs", "grpc++"], capture_output=True, text=True, check=False)  # noqa: S607
    if flags.returncode:
        return None
    BUILT.mkdir(exist_ok=True)
    subprocess.run(["g++", "-O2", "-std=c++17", "-o", program, source, *flags.stdout.split()], check=True)  # noqa: S607
    return program


async def take_sample(caller: Path, server: Server, kind: RpcCase, in_flight: int, seconds: float) -> Sample:
    before = await server.cpu_ns()
    process = await asyncio.create_subprocess_exec(
        str(caller), f"127.0.0.1:{server.port}", kind.method, kind.shape, str(in_flight), str(seconds), stdin=PIPE, stdout=PIPE
    )
    output, _ = await process.communicate(kind.requests())
    calls, failures, took_s, p50_us, p99_us = map(float, output.split())
    if failures:
        raise RuntimeError(f"{failures:.0f} of {calls:.0f} calls failed")
    return Sample(calls / took_s, (await server.cpu_ns() - before) / calls / 1000, p50_us, p99_us)


async def measure(options: argparse.Namespace, kind: RpcCase, caller: Path, echo: Path) -> list[Result]:
    ours = [sys.executable, str(HERE / "scheduler_server.py")]
    commands = {front: [*ours, f"--front={front}", f"--slots={AMPLE_SLOTS}"] for front in ("native", "grpc")}
    if kind.name in ("schedule", "stream"):
        commands["native, overloaded"] = [*ours, "--front=native"]
    async with AsyncExitStack() as stack:
        servers = {
            name: await stack.enter_async_context(running(command)) for name, command in {CPP: [str(echo), kind.shape], **commands}.items()
        }
        results = []
        for in_flight in kind.in_flight:
            samples: dict[str, list[Sample]] = {name: [] for name in servers}
            for _ in range(options.rounds + 1):
                for name, server in servers.items():
                    samples[name].append(await take_sample(caller, server, kind, in_flight, options.turn))
            results += [_result(kind, name, in_flight, samples[name][1:], samples[CPP][1:]) for name in servers]  # the first round warms up
    return results


def _result(kind: RpcCase, name: str, in_flight: int, samples: list[Sample], echoes: list[Sample]) -> Result:
    ratio = statistics.median(sample.cpu_us / echo.cpu_us for sample, echo in zip(samples, echoes, strict=True))
    calls_per_s, cpu_us, p50_us, p99_us = map(statistics.median, zip(*map(astuple, samples), strict=True))
    return Result(kind.name, name, in_flight, calls_per_s, cpu_us, ratio, p50_us, p99_us)


def show(results: list[Result]) -> None:
    table = Table(title="Cost per call, by server")
    for heading in ("call", "server", "in flight", "calls/s", "CPU µs/call", "C++ = 1", "p50 µs", "p99 µs"):
        table.add_column(heading, justify="right")
    for one in results:
        figures = (f"{one.calls_per_s:,.0f}", f"{one.cpu_us:,.0f}", f"{one.cpu_ratio:.2f}", f"{one.p50_us:,.0f}", f"{one.p99_us:,.0f}")
        table.add_row(one.call, one.server, str(one.in_flight), *figures)
    Console(width=120).print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare grpcio's server, the native server and a C++ echo.")
    parser.add_argument("--json", action="store_true", help="one JSON object per table row")
    parser.add_argument("--rounds", type=int, default=9, help="runs per server (default 9)")
    parser.add_argument("--turn", type=float, default=0.5, help="seconds per run (default 0.5)")
    names = [kind.name for kind in kinds()]
    parser.add_argument("--calls", nargs="+", choices=names, default=names, help="RPCs to measure (default: all)")
    options = parser.parse_args()
    caller, echo = built("caller"), built("echo")
    if caller is None or echo is None:
        sys.stderr.write("skipped: needs g++, pkg-config and libgrpc++-dev; bench_rpc.py --front works without them\n")
        return
    chosen = [kind for kind in kinds() if kind.name in options.calls]
    results = [result for kind in chosen for result in asyncio.run(measure(options, kind, caller, echo))]
    if options.json:
        print("\n".join(json.dumps(asdict(result)) for result in results))
    else:
        show(results)


if __name__ == "__main__":
    main()
