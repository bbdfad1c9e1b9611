"""The cost of the request path: Roost, smg and nginx take turns in front of one stand-in model server.

`bench_request_path.py [--smg PROGRAM] [--nginx PROGRAM] [--baseline PYTHON]`. Linux only. The figures are the CPU time of all of a
router's processes (for Roost: gateway, coordinator and worker), and the time to the first token. Each is the median of the rounds.
Roost is also called over gRPC. Install smg in an environment of its own.
A peer that is not found is left out.
"""

import argparse
import asyncio
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httptools
import uvloop

from roost.client import AsyncClient
from roost.infra.process.lifecycle import raise_open_file_limit

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/support", "tests/support"))
from subprocesses import cpu_s
from unique_ports import free_port

HOST = "127.0.0.1"
GRPC = "Roost over gRPC"
START_S = 60.0
TOKEN_S = 0.02  # between the tokens of a long stream
NGINX = """daemon off; worker_processes 1; pid {folder}/nginx.pid; error_log {folder}/nginx.log;
events {{ worker_connections 4096; }}
http {{
  access_log off; client_body_buffer_size 1m; keepalive_requests 1000000;
  upstream model {{ server {host}:{server}; keepalive 128; keepalive_requests 1000000; }}
  server {{
    listen {host}:{port};
    location / {{ proxy_pass http://model; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off; }}
  }}
}}
"""


@dataclass(frozen=True)
class Workload:
    """One closed-loop workload. Its figure is CPU per request, CPU per token (`per_token`), or the time to the first token."""

    name: str
    callers: int
    prompt_bytes: int = 40
    tokens: int = 1
    stream: bool = False
    per_token: bool = False
    ttft: bool = False
    key: str = ""


WORKLOADS = (
    Workload("CPU per short request, 16 callers", 16),
    Workload("CPU per streamed token, 64 streams", 64, tokens=200, stream=True, per_token=True),
    Workload("CPU per 100 kB prompt, 16 callers", 16, prompt_bytes=100_000),
    Workload("time to first token, 1 caller", 1, stream=True, ttft=True),
)


class StandInServer(asyncio.Protocol):
    """A stand-in for a model server. It responds at once, and streams one token every TOKEN_S."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.write, self.is_closing = transport.write, transport.is_closing
        self.parser = httptools.HttpRequestParser(self)
        self.body: list[bytes] = []

    def data_received(self, data: bytes) -> None:
        self.parser.feed_data(data)

    def on_body(self, body: bytes) -> None:
        self.body.append(body)

    def on_message_complete(self) -> None:
        request, self.body = json.loads(b"".join(self.body) or b"{}"), []
        if request.get("stream"):
            self.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
            self.stream(request["max_tokens"])
            return
        choice = {"index": 0, "message": {"role": "assistant", "content": "Paris."}, "finish_reason": "stop"}
        usage = {"prompt_tokens": 9, "completion_tokens": 2, "total_tokens": 11}
        listing = {"object": "list", "data": [{"id": "m", "object": "model", "owned_by": "vllm"}]}
        reply = {"id": "c", "object": "chat.completion", "created": 0, "model": "m", "choices": [choice], "usage": usage}
        body = json.dumps(reply if request else listing).encode()
        self.write(b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))

    def stream(self, left: int) -> None:
        if self.is_closing():
            return
        head = b'data: {"id":"chatcmpl-0123456789abcdef","object":"chat.completion.chunk","created":1700000000,"model":"m","choices":'
        events = head + b'[{"index":0,"delta":{"content":" word"},"logprobs":null,"finish_reason":null}]}\n\n'
        if left > 1:
            self.write(b"%x\r\n%s\r\n" % (len(events), events))
            asyncio.get_running_loop().call_later(TOKEN_S, self.stream, left - 1)
        else:
            events += head + b'[{"index":0,"delta":{},"finish_reason":"stop"}]}\n\ndata: [DONE]\n\n'
            self.write(b"%x\r\n%s\r\n0\r\n\r\n" % (len(events), events))


class Caller(asyncio.Protocol):
    """One connection that sends a request, checks the response, and repeats."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.write = transport.write
        self.parser = httptools.HttpResponseParser(self)
        self.done: asyncio.Future[None] = asyncio.Future()
        self.body: list[bytes] = []
        self.first_at = 0.0

    def data_received(self, data: bytes) -> None:
        self.parser.feed_data(data)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.done.done():
            self.done.set_exception(ConnectionError(exc))

    def on_body(self, body: bytes) -> None:
        self.first_at = self.first_at or time.perf_counter()
        self.body.append(body)

    def on_message_complete(self) -> None:
        self.done.set_result(None)

    async def call(self, request: bytes, load: Workload) -> float:
        """Return the seconds to the first byte of the body."""
        self.done, self.body, self.first_at, began_at = asyncio.Future(), [], 0.0, time.perf_counter()
        self.write(request)
        await self.done
        body = b"".join(self.body)
        if body.count(b" word" if load.stream else b"Paris.") != load.tokens:
            raise ConnectionError(f"wrong response: {body[:300]!r}")
        return self.first_at - began_at


async def run_load(port: int, load: Workload, seconds: float) -> list[float]:
    """Run the load for that long, and return each request's time to the first byte."""
    messages = [{"role": "user", "content": "word " * (load.prompt_bytes // 5)}]
    body = json.dumps({"model": "m", "messages": messages, "max_tokens": load.tokens, "stream": load.stream}).encode()
    request = b"POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s"
    request = request.replace(b"host:", f"authorization: Bearer {load.key}\r\nhost:".encode()) if load.key else request
    until, times = time.monotonic() + seconds, list[float]()

    async def loop(number: int) -> None:
        transport, caller = await asyncio.get_running_loop().create_connection(Caller, HOST, port)
        try:
            await asyncio.sleep(TOKEN_S * number / load.callers)  # real streams do not emit their tokens in step
            while not times or time.monotonic() < until:
                times.append(await caller.call(request % (len(body), body), load))
        finally:
            transport.close()

    await asyncio.gather(*map(loop, range(load.callers)))
    return times


async def run_grpc_load(port: int, load: Workload, seconds: float) -> list[float]:
    """Run the same load through `roost.api.v1`, and return each request's time to its first text."""
    prompt = "word " * (load.prompt_bytes // 5)
    until, times = time.monotonic() + seconds, list[float]()

    async def call(client: AsyncClient) -> float:
        began_at = time.perf_counter()
        if not load.stream:
            response = await client.chat("m", prompt, max_tokens=load.tokens)
            assert response.message.content == "Paris."
            return time.perf_counter() - began_at
        arrivals = [time.perf_counter() async for event in client.stream_chat("m", prompt, max_tokens=load.tokens) if event.delta.content]
        assert len(arrivals) == load.tokens
        return arrivals[0] - began_at

    async def loop(number: int) -> None:
        async with AsyncClient(f"{HOST}:{port}", load.key) as client:
            await asyncio.sleep(TOKEN_S * number / load.callers)
            while not times or time.monotonic() < until:
                times.append(await call(client))

    await asyncio.gather(*map(loop, range(load.callers)))
    return times


def with_children(pid: int) -> list[int]:
    children = [child for task in Path(f"/proc/{pid}/task").iterdir() for child in (task / "children").read_text().split()]
    return [pid, *(each for child in children for each in with_children(int(child)))]


def tree_cpu_s(pid: int) -> float:
    """Return the CPU seconds that a process and its children have used."""
    return sum(map(cpu_s, with_children(pid)))


def resident_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6


@contextmanager
def process(log: Path, *command: object) -> Iterator[int]:
    with log.open("ab") as output, subprocess.Popen(list(map(str, command)), stdout=output, stderr=output) as child:
        try:
            yield child.pid
        finally:
            child.terminate()


def start_roost(
    stack: ExitStack, folder: Path, server: int, gateways: int = 1, python: str = sys.executable, grpc_port: int = 0
) -> tuple[int, list[int]]:
    """Start Roost with default settings, except for slots. Return the HTTP port and the process ids."""
    models, port, coordinator = folder / "models.toml", free_port(), free_port()
    models.write_text(f'[models.m]\nengine = "openai"\nsource = "http://{HOST}:{server}/v1#m"\nlimits = {{ parallel = 1024 }}\n')
    gateway = ("gateway", "--cluster", f"{HOST}:{coordinator}", "--http-port", port, "--port", grpc_port or free_port())
    commands = [
        *[(*gateway, *(["--share-ports"] if gateways > 1 else []))] * gateways,
        ("coordinator", "--port", coordinator, "--models", models),
        ("worker", "--port", free_port(), "--coordinator-port", coordinator, "--models", models, "--slots", 1024),
    ]
    return port, [
        stack.enter_context(process(folder / "roost.log", python, "-m", f"roost.{name}", *flags, "--metrics-port", free_port()))
        for name, *flags in commands
    ]


def start_routers(stack: ExitStack, folder: Path, server: int, options: argparse.Namespace) -> dict[str, tuple[int, list[int]]]:
    grpc_port = free_port()
    routers = {"Roost": start_roost(stack, folder, server, options.gateways, grpc_port=grpc_port)}
    routers[GRPC] = grpc_port, routers["Roost"][1]
    if options.baseline:
        routers["baseline"] = start_roost(stack, folder, server, options.gateways, options.baseline)
    if shutil.which(options.smg):
        port = free_port()
        flags = ("--worker-urls", f"http://{HOST}:{server}", "--host", HOST, "--port", port, "--prometheus-port", free_port())
        routers["smg"] = port, [stack.enter_context(process(folder / "smg.log", options.smg, "launch", *flags, "--log-level", "warn"))]
    if shutil.which(options.nginx):
        port = free_port()
        (folder / "nginx.conf").write_text(NGINX.format(folder=folder, host=HOST, server=server, port=port))
        routers["nginx"] = port, [stack.enter_context(process(folder / "nginx.log", options.nginx, "-c", folder / "nginx.conf"))]
    return routers


async def wait_ready(name: str, port: int, load: Workload = WORKLOADS[0]) -> None:
    until = time.monotonic() + START_S
    while True:
        with suppress(OSError):
            await run_load(port, load, 0.5)
            return
        if time.monotonic() > until:
            sys.exit(f"{name} did not respond within {START_S:g} s")
        await asyncio.sleep(0.5)


async def measure(
    port: int, pids: Sequence[int], load: Workload, seconds: float, *, is_grpc: bool = False
) -> tuple[float, list[float], float]:
    """Return the load's figure in microseconds, each process's share of it, and the requests per second."""
    before, began_at = [tree_cpu_s(pid) for pid in pids], time.monotonic()
    times = await (run_grpc_load if is_grpc else run_load)(port, load, seconds)
    units = len(times) * (load.tokens if load.per_token else 1)
    shares = [(tree_cpu_s(pid) - earlier) / units * 1e6 for pid, earlier in zip(pids, before, strict=True)]
    return statistics.median(times) * 1e6 if load.ttft else sum(shares), shares, len(times) / (time.monotonic() - began_at)


async def compare(routers: dict[str, tuple[int, list[int]]], options: argparse.Namespace) -> None:
    for name, (port, _) in routers.items():
        if name != GRPC:
            await wait_ready(name, port)
    for load in (load for load in WORKLOADS if options.only in load.name):
        runs = []
        order = list(routers)
        for _ in range(options.rounds):
            random.shuffle(order)  # a turn pays for some of what the turn before it has left
            runs.append({name: await measure(*routers[name], load, options.seconds, is_grpc=name == GRPC) for name in order})
        medians = {name: sorted(run[name] for run in runs)[len(runs) // 2] for name in routers}
        figures = ", ".join(f"{name} {figure:,.0f} µs" for name, (figure, _, _) in medians.items())
        peers = [peer for peer in ("smg", "baseline") if peer in routers]
        ratio = "".join(f"; {statistics.median(run['Roost'][0] / run[peer][0] for run in runs):.2f} × {peer}" for peer in peers)
        ratio += f"; gRPC {statistics.median(run[GRPC][0] / run['Roost'][0] for run in runs):.2f} × HTTP"
        shares = " + ".join(f"{share:.0f}" for share in medians["Roost"][1])
        print(
            f"{load.name}: {figures}{ratio} (gateway + coordinator + worker CPU: {shares}; {medians['Roost'][2]:.0f} requests/s)",
            flush=True,
        )
    if options.streams:
        port, pids = routers["Roost"]
        running = asyncio.create_task(run_load(port, Workload("", options.streams, tokens=500, stream=True), 0.0))
        peaks = [0.0] * len(pids)
        while not (await asyncio.wait({running}, timeout=0.5))[0]:
            peaks = [max(peak, resident_mb(pid)) for peak, pid in zip(peaks, pids, strict=True)]
        running.result()
        print(f"peak memory with {options.streams} open streams: {' + '.join(f'{peak:.0f}' for peak in peaks)} MB")


async def serve(port: int) -> None:
    await (await asyncio.get_running_loop().create_server(StandInServer, HOST, port, backlog=4096)).serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--smg", default="smg", help="smg's program")
    parser.add_argument("--nginx", default="nginx", help="nginx's program")
    parser.add_argument("--baseline", help="the Python of an environment with another version of Roost")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4.0, help="of each measurement")
    parser.add_argument("--only", default="", help="run only the loads with this word in their name")
    parser.add_argument("--streams", type=int, default=1000, help="open streams for the memory figure; 0 skips it")
    parser.add_argument("--gateways", type=int, default=1, help="gateway processes that share the port")
    parser.add_argument("--serve", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    raise_open_file_limit()
    if options.serve:
        uvloop.run(serve(options.serve))
        return
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder, server = Path(name), free_port()
        stack.enter_context(process(folder / "server.log", sys.executable, __file__, "--serve", server))
        uvloop.run(compare(start_routers(stack, folder, server, options), options))


if __name__ == "__main__":
    main()
