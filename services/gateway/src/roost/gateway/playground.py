"""Run the prompts of the web console's playground like any API request, and describe their progress for the page."""

import json
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Final

from roost.client import Accepted, Completed, Event, Progress, Resumed, RoostClient, Scheduled, Token
from roost.client.requests import GenerateOptions
from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.models.listing import listed
from roost.console.playground import PlaygroundPrompt
from roost.console.view_model import Json
from roost.gateway.builtin.request import INHERITED_SAMPLING
from roost.gateway.errors import REQUEST_MEMORY_FACTOR
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.open_requests import OpenRequests
from roost.gateway.requests.request import GatewayRequest

PROTOCOL: Final = "playground"  # the label in metrics and logs
DEFAULT_TEMPERATURE: Final = 1.0  # OpenAI's, for an engine that has none of its own


class GatewayPlayground:
    """Runs the test prompts that users type into the web console.

    They have the same tenant, concurrency, memory and time limits as the gateway's API requests.
    """

    def __init__(
        self, client: RoostClient, generations: Generations, requests: OpenRequests, *, max_body_bytes: int, clock: Callable[[], float]
    ) -> None:
        self._client = client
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
        content = Chat((*prompt.history, ChatMessage("user", prompt.text))) if prompt.is_chat else prompt.text
        request = GatewayRequest(PROTOCOL, prompt.model, content, f"playground-{secrets.token_hex(6)}", _options(prompt))
        began_at = self._clock()
        with self._generations.admission.request_memory.holding(
            REQUEST_MEMORY_FACTOR * len((content if isinstance(content, str) else content.text).encode())
        ):
            async with self._requests.track(), aclosing(self._generations.generate(request)) as events:
                async for event in events:
                    yield {**_describe(event, request.request_id), "at_s": round(self._clock() - began_at, 4)}


def _options(prompt: PlaygroundPrompt) -> GenerateOptions:
    """Sample as an API request does: the model's own values apply where the user has set none."""
    if prompt.temperature is None:
        return GenerateOptions(max_tokens=prompt.max_tokens, temperature=DEFAULT_TEMPERATURE, inherited_sampling=INHERITED_SAMPLING)
    inherited = [name for name in INHERITED_SAMPLING if name != "temperature"]
    return GenerateOptions(max_tokens=prompt.max_tokens, temperature=prompt.temperature, inherited_sampling=inherited)


def _describe(event: Event, request_id: str) -> dict[str, Json]:
    """Convert an event of a generation to the JSON fields that the playground page shows."""
    match event:
        case Token():
            delta = json.loads(event.delta) if event.delta else {}
            return {"kind": "token", "text": event.text, "reasoning": str(delta.get("reasoning_content") or delta.get("reasoning") or "")}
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
