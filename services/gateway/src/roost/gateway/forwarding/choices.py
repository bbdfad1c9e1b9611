"""Run a request for several choices as one request for each, and merge their responses.

That is for a model that cannot generate them together: it has too few slots, needs a seed for each, or would withhold their last text.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from typing import Any, Final

from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.gateway.http.call import JSON, FullResponse, Reply, StreamStart
from roost.gateway.http.errors import ApiError, api_error_of_response
from roost.relay.json_fields import is_set, join_object, raw, split_object, value_of
from roost.relay.routes import COMPLETIONS, LLAMA_COMPLETION, TEXT_ROUTES, Route
from roost.relay.sse import DONE, split_events, write_event
from roost.relay.stream_rules import RANDOM_SEEDS

MAX_CHOICES: Final = 128  # OpenAI's limit for n
_Item = FullResponse | StreamStart | bytes


class Choices:
    """The choices of one request. Each prompt gets `n` consecutive ones. Raises InvalidField if that is invalid, or too many."""

    def __init__(self, route: Route, body: bytes) -> None:
        self._fields = fields = split_object(body)
        name = "n_cmpl" if is_set(fields, "n_cmpl") else "n"  # llama.cpp's own name comes first
        n = value_of(fields, name, float) if is_set(fields, name) else 1.0
        if n is None or n < 1 or not n.is_integer():
            raise InvalidField(name, "must be a whole number, 1 or more")
        self.n = int(n)
        self._is_native = route not in TEXT_ROUTES
        listed = (value_of(fields, "prompt", list[Raw]) or []) if route in (COMPLETIONS, LLAMA_COMPLETION) else []
        is_batch = bool(listed) and not any(bytes(each)[:1].isdigit() for each in listed)  # a list with token ids is one prompt
        self._prompts: Sequence[Raw | None] = listed if is_batch else [None]
        self.count = self.n * len(self._prompts)
        self.is_one = self.count == 1 and not is_batch
        if self.count > MAX_CHOICES:
            got = f"got {self.n}" if len(self._prompts) == 1 else f"got {self.n} for each of {len(self._prompts)} prompts"
            raise InvalidField("n", f"is too large: a response has at most {MAX_CHOICES} choices ({got:.80})")

    def bodies(self, model: str) -> Iterator[tuple[int, bytes]]:
        """Yield the index of each choice's prompt, and its request. A seed counts up, so that the choices differ."""
        shared = {name: value for name, value in self._fields.items() if name not in ("n", "n_cmpl")}
        seed = value_of(shared, "seed", int)
        for index, prompt in enumerate(self._prompts):
            for sample in range(self.n):
                fields = {**shared, "model": raw(model)}
                if prompt is not None:
                    fields["prompt"] = prompt
                if sample and seed is not None and seed not in RANDOM_SEEDS:
                    fields["seed"] = raw((seed + sample) % (2**32 - 1))
                yield index, join_object(fields)

    async def merged(self, replies: Sequence[Reply]) -> Reply:
        """Yield the one reply that those of `bodies` make. The first error ends them all."""
        merger = _Merger(self.n)
        async with aclosing(_interleaved(replies)) as items:
            async for index, item in items:
                if isinstance(item, bytes):
                    yield _native_events(index, item) if self._is_native else merger.renumbered(index, item)
                elif isinstance(item, StreamStart):
                    if not merger.is_stream:
                        merger.is_stream = True
                        yield item
                elif merger.is_stream:
                    raise api_error_of_response(item.status, item.body)
                elif item.status >= 400:
                    yield item
                    return
                else:
                    merger.add_whole(index, item)
        if not self._is_native:
            yield merger.stream_end() if merger.is_stream else merger.whole()


class _Merger:
    """Gives the responses of all choices one id, and adds up their usage. No IO."""

    def __init__(self, choices_per_prompt: int) -> None:
        self.is_stream = False
        self._choices_per_prompt = choices_per_prompt
        self._head: dict[str, Any] = {}
        self._usages: dict[int, dict[str, Any]] = {}
        self._choices: dict[int, dict[str, Any]] = {}
        self._headers = [JSON]

    def renumbered(self, index: int, events: bytes) -> bytes:
        """Return the events of one choice's stream as part of the merged stream."""
        passed = []
        for event, data in split_events(events):
            if data is None:
                if event != DONE and index == 0:  # one choice's keep-alive comments are enough
                    passed.append(event)
            elif choices := self._take(index, data):
                usage = {"usage": None} if "usage" in data else {}
                passed.append(write_event({**data, **self._head, "choices": choices, **usage}))
        return b"".join(passed)

    def stream_end(self) -> bytes:
        """Return the usage event, if the streams had any, and `[DONE]`."""
        return write_event({**self._head, "choices": [], "usage": self._usage()}) + DONE if self._usages else DONE

    def add_whole(self, index: int, response: FullResponse) -> None:
        """Take one choice's response. Raises ApiError."""
        try:
            self._choices[index] = self._take(index, json.loads(response.body))[0]
        except ValueError, AttributeError, LookupError, RecursionError:
            raise ApiError(502, "server_error", "engine_failed", "the model server sent a response without choices") from None
        if index == 0:
            self._headers = response.headers

    def whole(self) -> FullResponse:
        """Return the response that is not streamed."""
        body = {**self._head, "choices": [self._choices[index] for index in sorted(self._choices)], "usage": self._usage()}
        return FullResponse(200, self._headers, [json.dumps(body).encode()])

    def _take(self, index: int, data: dict[str, Any]) -> list[dict[str, Any]]:
        self._head = self._head or {name: data[name] for name in ("id", "object", "created", "model", "service_tier") if name in data}
        if isinstance(usage := data.get("usage"), dict):
            self._usages[index] = usage
        return [{**choice, "index": index} for choice in data.get("choices") or () if isinstance(choice, dict)]

    def _usage(self) -> dict[str, int]:
        """Sum the token counts. A prompt that several choices share counts once."""
        firsts = [usage for index, usage in self._usages.items() if index % self._choices_per_prompt == 0]
        prompt_tokens = sum(_count(usage, "prompt_tokens") for usage in firsts)
        completion_tokens = sum(_count(usage, "completion_tokens") for usage in self._usages.values())
        return {"prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens, "total_tokens": prompt_tokens + completion_tokens}


def _native_events(index: int, events: bytes) -> bytes:
    """Renumber the events of one choice on a route of llama.cpp's own, where each choice has its own counts and ending."""
    return b"".join(event if data is None else write_event({**data, "index": index}) for event, data in split_events(events))


def _count(usage: dict[str, Any], name: str) -> int:
    return count if type(count := usage.get(name)) is int else 0


async def _interleaved(replies: Sequence[Reply]) -> AsyncGenerator[tuple[int, _Item]]:
    """Yield the items of all replies as they come, each with its reply's index."""
    queue: asyncio.Queue[tuple[int, _Item] | Exception | None] = asyncio.Queue(len(replies))

    async def pump(index: int) -> None:
        try:
            async with aclosing(replies[index]) as items:
                async for item in items:
                    await queue.put((index, item))
        except Exception as error:  # noqa: BLE001  # raised by the reader
            await queue.put(error)
        else:
            await queue.put(None)

    tasks = [asyncio.create_task(pump(index)) for index in range(len(replies))]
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
