"""Describe a model call in a span that follows OpenTelemetry's semantic conventions for generative AI. No prompt or output is recorded."""

import re
from typing import Final

from roost.flow.stream_events import Completed
from roost.gateway.router.messages import Event, RouteOptions
from roost.infra.telemetry.tracing import OpenSpan, Spans
from roost.relay import routes
from roost.relay.routes import HttpChunk

PROVIDER: Final = "roost"
_OPERATIONS: Final = {
    routes.CHAT.path: "chat",
    routes.MESSAGES.path: "chat",
    routes.RESPONSES.path: "chat",
    routes.COMPLETIONS.path: "text_completion",
    routes.EMBEDDINGS.path: "embeddings",
}
# Quotes inside JSON strings are escaped, so these patterns never match generated text.
_USAGE: Final = re.compile(rb'[{,]\s*"(prompt|input|completion|output)_tokens"\s*:\s*(\d{1,12})')
_FINISH: Final = re.compile(rb'[{,]\s*"(?:finish|stop)_reason"\s*:\s*"(\w{1,32})"')
_OVERLAP_BYTES: Final = 96  # of a chunk that are searched again with the next one, because a field may be split between them
_MAX_SEARCHED_BYTES: Final = 65_536  # at the end of a chunk; usage comes last, and embeddings can take hundreds of MB
_MAX_REASONS: Final = 8


class InferenceSpan:
    """The open span of one model call, including all its retries. Collects token counts and finish reasons from the response."""

    def __init__(self, span: OpenSpan, attributes: dict[str, str | int | float]) -> None:
        self._span = span
        self._attributes = attributes
        self._reasons: dict[str, None] = {}
        self._tail = b""

    def observe(self, event: Event | HttpChunk) -> None:
        """Record on the span any token counts and finish reasons in one event or HTTP chunk of the response."""
        if isinstance(event, Completed) and event.usage.prompt_tokens:
            self._attributes["gen_ai.usage.input_tokens"] = event.usage.prompt_tokens
            if self._attributes["gen_ai.operation.name"] != "embeddings":
                self._attributes["gen_ai.usage.output_tokens"] = event.usage.completion_tokens
                self._reasons = self._reasons or {event.finish_reason.value: None}
        elif isinstance(event, HttpChunk):
            text = self._tail + event.body[-_MAX_SEARCHED_BYTES:]
            for kind, count in _USAGE.findall(text):
                self._attributes[f"gen_ai.usage.{'input' if kind in (b'prompt', b'input') else 'output'}_tokens"] = int(count)
            if len(self._reasons) < _MAX_REASONS:
                self._reasons.update(dict.fromkeys(reason.decode() for reason in _FINISH.findall(text)))
            self._tail = text[-_OVERLAP_BYTES:]

    def end(self, error: str) -> None:
        """End the span. A non-empty `error` marks it as failed."""
        reasons = {"gen_ai.response.finish_reasons": tuple(self._reasons)} if self._reasons else {}
        self._span.end(error, {**self._attributes, **reasons})


def begin_inference_span(spans: Spans, parent: str, model: str, path: str, options: RouteOptions) -> InferenceSpan | None:
    """Start an OpenTelemetry GenAI span, such as `chat MODEL`. Return None unless the request is a traced chat, completion or embedding."""
    operation = _OPERATIONS.get(path, "")
    if not operation or (span := spans.begin(f"{operation} {model}", parent, is_client=True)) is None:
        return None
    limit = {"gen_ai.request.max_tokens": tokens} if (tokens := options.get("max_tokens")) else {}
    return InferenceSpan(
        span, {"gen_ai.operation.name": operation, "gen_ai.provider.name": PROVIDER, "gen_ai.request.model": model, **limit}
    )
