"""Serve OpenAI chat, completion and embedding requests through a worker's gRPC `Generate` method.

Each entry in the response's `choices` is a separate generation.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, nullcontext
from dataclasses import replace
from typing import Final

from roost.client import Scheduled, Token
from roost.cluster.errors import RoostError
from roost.gateway.builtin.request import Body, BuiltinRequest, read_body, read_chat, read_completion, read_embedding
from roost.gateway.builtin.response import BuiltinResponse
from roost.gateway.forwarding.summary import RequestSummary
from roost.gateway.http.call import EVENT_STREAM, JSON, FullResponse, HttpCall, RawHeaders, Reply, StreamStart
from roost.gateway.http.deadlines import time_left_s
from roost.gateway.http.keepalive import stream_headers, worker_headers
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.request import GatewayEvent, GatewayRequest
from roost.relay.messages import HttpChunk
from roost.relay.routes import CHAT, COMPLETIONS, EMBEDDINGS, Route

BUILTIN_ROUTES: Final[Mapping[Route, Callable[[Body], BuiltinRequest]]] = {
    CHAT: read_chat,
    COMPLETIONS: read_completion,
    EMBEDDINGS: read_embedding,
}
COPIES_PER_CHOICE: Final = 2  # of the prompt: the message to the worker, and that message's bytes

_Events = AsyncGenerator[GatewayEvent]


async def run_builtin(generations: Generations, models: ModelDirectory, call: HttpCall, route: Route, summary: RequestSummary) -> Reply:  # noqa: C901
    """Run an OpenAI request through the `Worker.Generate` RPC and yield the reply in OpenAI's format. Raises RoostError."""
    try:
        parsed = BUILTIN_ROUTES[route](read_body(summary.body))
    except RoostError as error:
        generations.reporter.log_rejection(call.protocol, call.request_id, error)
        raise
    if parsed.choices > 1:  # all must come from the same model
        parsed = replace(parsed, model=await models.choose(parsed.model, call.request_id, parsed.prompts[0]))
    parsed.options["priority"], parsed.options["background"] = summary.priority, summary.is_background
    if summary.has_deadline:
        parsed.options["timeout_s"] = time_left_s(call, is_stream=summary.is_stream)
    response = BuiltinResponse(parsed, call.request_id, int(time.time()))
    streams = [generations.run(request) for request in _requests(call, parsed)]
    extra_bytes = len(summary.body) * (parsed.n - 1) * COPIES_PER_CHOICE
    has_started, routing = False, RawHeaders()
    with generations.admission.request_memory.holding(extra_bytes) if extra_bytes else nullcontext():
        async with aclosing(_single(streams[0]) if len(streams) == 1 else _merged(streams)) as events:
            async for index, event in events:
                if call.on_event is not None and not isinstance(event, Token | HttpChunk):
                    call.on_event(event)
                    yield b""
                if isinstance(event, Scheduled):
                    routing = worker_headers(event.decision)
                    if event.decision.model:
                        response.name_model(event.decision.model)
                elif isinstance(event, HttpChunk):
                    continue
                elif not parsed.is_stream:
                    response.choices[index].collect(event)
                elif part := response.choices[index].stream(event):
                    if not has_started:
                        has_started = True
                        yield StreamStart([EVENT_STREAM, *stream_headers(routing, part)])
                    yield part
    if not parsed.is_stream:
        yield FullResponse(200, [JSON, *routing], [response.whole()])


def _requests(call: HttpCall, parsed: BuiltinRequest) -> list[GatewayRequest]:
    """Split an OpenAI request into one generation request per entry of `choices`, each with its own id and seed."""
    requests = []
    for index in range(parsed.choices):
        prompt, sample = divmod(index, parsed.n)
        options, seed = parsed.options.copy(), parsed.options.get("seed")
        if seed is not None:
            options["seed"] = (seed + sample) % 2**32
        request_id = f"{call.request_id}-{index}" if index else call.request_id
        request = GatewayRequest(
            call.protocol,
            parsed.model,
            parsed.prompts[prompt],
            request_id,
            options,
            parsed.user,
            prompt_index=prompt,
            is_joined=not parsed.is_stream,
        )
        requests.append(request)
    return requests


async def _single(stream: _Events) -> AsyncGenerator[tuple[int, GatewayEvent]]:
    """Yield each event of a single-choice OpenAI response, paired with choice index 0.

    This fast path avoids the task and queue that merging the streams of several choices needs.
    """
    async with aclosing(stream) as events:
        async for event in events:
            yield 0, event


async def _merged(streams: Sequence[_Events]) -> AsyncGenerator[tuple[int, GatewayEvent]]:
    """Yield the events of all streams as they come, each with its stream's index. The first error ends all streams."""
    queue: asyncio.Queue[tuple[int, GatewayEvent] | Exception | None] = asyncio.Queue(len(streams))

    async def pump(index: int) -> None:
        try:
            async with aclosing(streams[index]) as events:
                async for event in events:
                    await queue.put((index, event))
        except Exception as error:  # noqa: BLE001  # raised by the reader
            await queue.put(error)
        else:
            await queue.put(None)

    tasks = [asyncio.create_task(pump(index)) for index in range(len(streams))]
    try:
        for _ in tasks:
            while (item := await queue.get()) is not None:
                if isinstance(item, Exception):
                    raise item
                yield item
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
