"""What a call costs a server, by what listens: gRPC's own server, ours, and gRPC's in C++. `python bench/bench_fronts.py [--json]`.

The first two have the coordinator's whole decision behind them, with roles, metrics and records (`scheduler_beside_echo.py`); the C++ one
answers with what it was sent. A client in C++ calls them in short turns, one after the other, so that whatever else the machine does falls
on all. Figures are medians over the rounds; ratios are of one round each. What is written in C++ is compiled when it is first needed; where
that cannot be (Debian: libgrpc++-dev, pkg-config and g++), that part is left out by name.

`schedule` and `stream` are Schedule and ScheduleStream; `report` are whole reports of 1,000 workers by ReportLoad; `tokens` are answers of
a thousand tokens with no engine behind them, written as fast as they are read, of which each token counts as a call.

Decisions are measured twice: for a cluster that could carry what is asked, and `overloaded`, for one that carries 8,000 requests a second,
where queues are seconds long and a copy is weighed for most requests.
"""

from __future__ import annotations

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
from scheduler_beside_echo import ECHO, MODELS, states

from roost.service.codec.workers import state_to_wire
from roost.v1.coordinator_pb2 import ReportLoadRequest
from roost.v1.scheduler_pb2 import ScheduleRequest, ScheduleStreamRequest
from roost.v1.worker_pb2 import GenerateResponse, Token

HERE: Final = Path(__file__).parent
BUILT: Final = Path(sys.prefix) / "bench"
CPP: Final = "C++ echo"
SLOTS_TO_CARRY_IT: Final = 64  # of each of 100 workers, at 50 ms a request: 128,000 a second


@dataclass(frozen=True, slots=True)
class Kind:
    """What is called. `shape`: as the programs in C++ name it."""

    name: str
    method: str
    shape: str
    in_flight: tuple[int, ...]
    messages: Sequence[Message]

    def requests(self) -> bytes:
        """As `cpp/caller.cc` reads them."""
        return b"".join(struct.pack("<I", message.ByteSize()) + message.SerializeToString() for message in self.messages)


def kinds() -> list[Kind]:
    asked = [ScheduleRequest(request_id=f"r{number}", model_required=name, priority=number % 10) for number, name in enumerate(MODELS)]
    reporters = [replace(state, node_id=f"reporter-{number}", epoch=0, timings={}) for number, state in enumerate(states(1000))]
    reports = [ReportLoadRequest(report=state_to_wire(replace(state, busy_slots=busy))) for busy in (1, 2) for state in reporters]
    return [
        Kind("schedule", "/roost.v1.Scheduler/Schedule", "unary", (1, 32, 128), asked),
        Kind("stream", "/roost.v1.Scheduler/ScheduleStream", "pipelined", (128,), [ScheduleStreamRequest(request=each) for each in asked]),
        Kind("report", "/roost.v1.Coordinator/ReportLoad", "unary", (128,), reports),
        Kind("tokens", f"/{ECHO}/Embed", "tokens", (8,), [GenerateResponse(token=Token(index=500, id=1, text=" token"))]),
    ]


@dataclass(frozen=True, slots=True)
class Turn:
    """What one server did in one turn."""

    calls_per_s: float
    cpu_us: float
    p50_us: float
    p99_us: float


@dataclass(frozen=True, slots=True)
class Result:
    """One line of the answer. `cpu_ratio`: to the C++ echo, or 0."""

    call: str
    server: str
    in_flight: int
    calls_per_s: float
    cpu_us: float
    cpu_ratio: float
    p50_us: float
    p99_us: float


class Server:
    """A child that prints its port, then its processor's time for each line that it reads."""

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
    """The program of `cpp/NAME.cc`; None where it cannot be made."""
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


async def turn(caller: Path, server: Server, kind: Kind, in_flight: int, seconds: float) -> Turn:
    before = await server.cpu_ns()
    process = await asyncio.create_subprocess_exec(
        str(caller), f"127.0.0.1:{server.port}", kind.method, kind.shape, str(in_flight), str(seconds), stdin=PIPE, stdout=PIPE
    )
    said, _ = await process.communicate(kind.requests())
    calls, failures, took_s, p50_us, p99_us = map(float, said.split())
    if failures:
        raise RuntimeError(f"{failures:.0f} of {calls:.0f} calls failed")
    return Turn(calls / took_s, (await server.cpu_ns() - before) / calls / 1000, p50_us, p99_us)


async def measure(options: argparse.Namespace, kind: Kind, caller: Path, echo: Path) -> list[Result]:
    ours = [sys.executable, str(HERE / "scheduler_beside_echo.py")]
    commands = {front: [*ours, f"--front={front}", f"--slots={SLOTS_TO_CARRY_IT}"] for front in ("native", "grpc")}
    if kind.name in ("schedule", "stream"):
        commands["native, overloaded"] = [*ours, "--front=native"]
    async with AsyncExitStack() as open_things:
        servers = {
            name: await open_things.enter_async_context(running(command))
            for name, command in {CPP: [str(echo), kind.shape], **commands}.items()
        }
        results = []
        for in_flight in kind.in_flight:
            turns: dict[str, list[Turn]] = {name: [] for name in servers}
            for _ in range(options.rounds + 1):
                for name, server in servers.items():
                    turns[name].append(await turn(caller, server, kind, in_flight, options.turn))
            results += [_result(kind, name, in_flight, turns[name][1:], turns[CPP][1:]) for name in servers]  # the first round warms up
    return results


def _result(kind: Kind, name: str, in_flight: int, turns: list[Turn], echoes: list[Turn]) -> Result:
    ratio = statistics.median(turn.cpu_us / echo.cpu_us for turn, echo in zip(turns, echoes, strict=True))
    calls_per_s, cpu_us, p50_us, p99_us = map(statistics.median, zip(*map(astuple, turns), strict=True))
    return Result(kind.name, name, in_flight, calls_per_s, cpu_us, ratio, p50_us, p99_us)


def show(results: list[Result]) -> None:
    table = Table(title="Calls, by what listens")
    for heading in ("call", "server", "in flight", "calls/s", "CPU µs a call", "C++ = 1", "p50 µs", "p99 µs"):
        table.add_column(heading, justify="right")
    for one in results:
        figures = (f"{one.calls_per_s:,.0f}", f"{one.cpu_us:,.0f}", f"{one.cpu_ratio:.2f}", f"{one.p50_us:,.0f}", f"{one.p99_us:,.0f}")
        table.add_row(one.call, one.server, str(one.in_flight), *figures)
    Console(width=120).print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description="Calls by gRPC's own server, by ours, and an echo in C++.")
    parser.add_argument("--json", action="store_true", help="one JSON object for each line of the table")
    parser.add_argument("--rounds", type=int, default=9, help="turns of each (default 9)")
    parser.add_argument("--turn", type=float, default=0.5, help="seconds of a turn (default 0.5)")
    names = [kind.name for kind in kinds()]
    parser.add_argument("--calls", nargs="+", choices=names, default=names, help="what is called (default: all)")
    options = parser.parse_args()
    caller, echo = built("caller"), built("echo")
    if caller is None or echo is None:
        sys.stderr.write("left out: all of it, for it needs g++, pkg-config and libgrpc++-dev; bench_rpc.py --front does without\n")
        return
    chosen = [kind for kind in kinds() if kind.name in options.calls]
    results = [result for kind in chosen for result in asyncio.run(measure(options, kind, caller, echo))]
    if options.json:
        print("\n".join(json.dumps(asdict(result)) for result in results))
    else:
        show(results)


if __name__ == "__main__":
    main()
