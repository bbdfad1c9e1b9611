"""Run the prompts of the web console's playground like any API request, and describe their progress for the page."""

import json
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Final

from roost.cluster.models.listing import listed
from roost.console.playground import PlaygroundPrompt
from roost.console.view_model import Json
from roost.flow.stream_events import Accepted, Completed, Progress, Resumed
from roost.gateway.backend import Backend
from roost.gateway.errors import REQUEST_MEMORY_FACTOR
from roost.gateway.http.call import FullResponse, HttpCall
from roost.gateway.http.errors import ApiError, rpc_error_of
from roost.gateway.requests.admission import OpenRequests
from roost.gateway.requests.generations import Generations
from roost.gateway.router.messages import Event, Scheduled
from roost.gateway.translation.from_chat import ChatOutput, TextPiece, error_of
from roost.relay.routes import CHAT, COMPLETIONS, Route
from roost.relay.sse import split_events

PROTOCOL: Final = "playground"  # the label in metrics and logs


class GatewayPlayground:
    """Runs the test prompts that users type into the web console.

    They have the same tenant, concurrency, memory and time limits as the gateway's API requests.
    """

    def __init__(
        self, backend: Backend, generations: Generations, requests: OpenRequests, *, max_body_bytes: int, clock: Callable[[], float]
    ) -> None:
        self._backend = backend
        self._generations = generations
        self._requests = requests
        self._clock = clock
        self.max_body_bytes = max_body_bytes

    async def models(self, *, only_chat: bool) -> Sequence[str]:
        """Return the names of the cluster's models, loaded ones first. Raises ClusterUnreachable."""
        models = listed(await self._generations.model_limits.models())
        models.sort(key=lambda each: (not each.ready_on, each.model.name))
        return [each.model.name for each in models if not (only_chat and each.model.cannot_generate)]

    async def run(self, prompt: PlaygroundPrompt) -> AsyncGenerator[dict[str, Json]]:
        """Run a prompt and yield its events. Each has a `kind`, and `at_s`, the seconds since the prompt arrived. Raises RoostError."""
        body, began_at = _body_of(prompt), self._clock()
        route, request_id = CHAT if prompt.is_chat else COMPLETIONS, f"playground-{secrets.token_hex(6)}"
        memory = self._generations.admission.request_memory.holding(REQUEST_MEMORY_FACTOR * len(body))
        try:
            with self._generations.reporter.recording_call(PROTOCOL, "", request_id), memory:
                async with self._requests.track(), aclosing(self._events(route, body, request_id)) as events:
                    async for event in events:
                        yield {**event, "at_s": round(self._clock() - began_at, 4)}
        except ApiError as error:
            raise rpc_error_of(error, prompt.model) from None

    async def _events(self, route: Route, body: bytes, request_id: str) -> AsyncGenerator[dict[str, Json]]:
        observed: list[Event] = []
        call = HttpCall("POST", route.path, [], body, request_id, PROTOCOL, on_event=observed.append, reports_acceptance=True)
        output, completed = ChatOutput(request_id), None
        async with aclosing(self._backend.send(call, route)) as reply:
            async for item in reply:
                while observed:
                    event = observed.pop(0)
                    if isinstance(event, Completed):  # a response that is not streamed comes after it
                        completed = event
                    else:
                        yield _describe(event, request_id)
                for piece in _pieces(output, item):
                    if piece.text or piece.thinking:
                        yield {"kind": "token", "text": piece.text, "reasoning": piece.thinking}
        if completed is not None:
            yield _describe(completed, request_id)


def _body_of(prompt: PlaygroundPrompt) -> bytes:
    """Build the OpenAI request. The model's own sampling applies where the user has set none."""
    fields: dict[str, object] = {"model": prompt.model, "max_tokens": prompt.max_tokens, "stream": True}
    if prompt.is_chat:
        fields["messages"] = [*(message.as_object() for message in prompt.history), {"role": "user", "content": prompt.text}]
    else:
        fields["prompt"] = prompt.text
    if prompt.temperature is not None:
        fields["temperature"] = prompt.temperature
    return json.dumps(fields, ensure_ascii=False).encode()


def _pieces(output: ChatOutput, item: object) -> list[TextPiece]:
    """Return the output in an item of a reply. Raises ApiError for a server's error."""
    if isinstance(item, bytes):
        return [output.read(data) for _, data in split_events(item) if data is not None]
    if not isinstance(item, FullResponse):
        return []
    if item.status >= 400:
        raise error_of(item)
    return [output.read_whole(item)]


def _describe(event: Event, request_id: str) -> dict[str, Json]:
    """Convert an event of a generation to the JSON fields that the playground page shows."""
    match event:
        case Scheduled(decision):
            return {
                "kind": "scheduled",
                "request_id": request_id,
                "worker": decision.worker_id,
                "model": decision.model,
                "action": decision.action.value,
                "waited_for_load": decision.waited_for_load,
                "reason": decision.reason,
                "previous": event.previous,
            }
        case Accepted():
            return {"kind": "accepted", "cache": "" if event.cache is None else event.cache.name.lower()}
        case Progress():
            return {"kind": "progress", "phase": event.phase.value, "ahead": event.ahead, "eta_s": event.eta_s}
        case Resumed():
            return {"kind": "resumed", "from": event.from_worker, "worker": event.to_worker, "is_migration": event.was_handed_over}
        case Completed(finish_reason, usage, timings):
            return {
                "kind": "completed",
                "finish_reason": finish_reason.value,
                "prompt_tokens": usage.prompt_tokens,
                "cached_tokens": usage.cached_tokens,
                "completion_tokens": usage.completion_tokens,
                "queued_s": timings.queued_s,
                "load_s": timings.load_s,
                "prefill_s": timings.prefill_s,
                "decode_s": timings.decode_s,
            }
