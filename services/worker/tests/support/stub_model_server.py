"""A stub of a model server that sends whatever bytes a test gives it."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from engine_subjects import openai_spec

from roost.cluster.catalogue import ModelSpec

LISTING = json.dumps({"data": [{"id": "tiny"}]})
CHUNK = 'data: {"choices": [{"text": " a"}]}\n\n'
FINISH = 'data: {"choices": [{"text": "", "finish_reason": "stop"}]}\n\n'
WHOLE = '{"choices": [{"text": " a", "finish_reason": "stop"}], "usage": {"prompt_tokens": 3, "completion_tokens": 1}}'


@dataclass
class StubServer:
    """A stub model server that returns the configured response for each path and records the requests."""

    responses: dict[str, tuple[int, str]] = field(default_factory=lambda: {"/v1/models": (200, LISTING)})
    requests: list[str] = field(default_factory=list)
    heads: list[str] = field(default_factory=list)
    headers: str = ""
    is_silent_after: bool = False
    silent_paths: set[str] = field(default_factory=set)
    held: asyncio.Event | None = None
    rest: asyncio.Queue[str] | None = None  # gives the end of a response
    places: dict[str, str] = field(default_factory=dict)
    keeps_open: bool = False
    knows_counts: bool = True
    left: asyncio.Event = field(default_factory=asyncio.Event)
    address: str = ""
    stop_listening: Callable[[], object] = lambda: None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        self.heads.append(head)
        path = head.split()[1]
        lengths = [line.split(":")[1] for line in head.lower().splitlines() if line.startswith("content-length")]
        body = await reader.readexactly(int(lengths[0]) if lengths else 0)
        self.requests.append(f"{path} {body.decode()}" if body else path)
        if path in self.silent_paths:
            await reader.read()
        if self.held is not None and path != "/v1/models":
            await self.held.wait()
        status, text = self.responses.get(path, (404, ""))
        if b"stream_options" in body and not self.knows_counts:
            status, text = 422, '{"detail": [{"type": "extra_forbidden", "loc": ["body", "stream_options"]}]}'
        headers = self.headers if self.keeps_open else f"Connection: close\r\n{self.headers}"
        if path in self.places:
            status, headers = 307, f"{headers}Location: {self.places[path]}\r\n"
        writer.write(f"HTTP/1.1 {status} stub\r\nServer: stub\r\n{headers}\r\n{text}".encode())
        await writer.drain()
        if self.rest is not None:
            writer.write((await self.rest.get()).encode())
        if self.keeps_open:  # until it is used again
            await reader.read(1)
        if self.is_silent_after and path == "/v1/completions":
            await reader.read()
            self.left.set()
        writer.close()


@asynccontextmanager
async def stub_server() -> AsyncIterator[StubServer]:
    stub = StubServer()
    server = await asyncio.start_server(stub.serve, "127.0.0.1", 0)
    stub.stop_listening = server.close
    stub.address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server:
        yield stub


def spec_of(stub: StubServer, **options: str | float) -> ModelSpec:
    return openai_spec(stub.address, "tiny", **options)
