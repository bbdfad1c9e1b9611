"""Read a chat or completion response, whole or streamed, for the Anthropic, Ollama and gRPC translations."""

import json
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from roost.cluster.values import array, table
from roost.gateway.http.call import FullResponse, RawHeaders, Reply
from roost.gateway.http.errors import ApiError, api_error_of_response
from roost.gateway.translation.to_chat import Json
from roost.relay.logprobs import from_completion_logprobs
from roost.relay.routes import WARNING_HEADER
from roost.relay.tool_calls import JoinedCall, ToolCallJoiner


class BadServerOutput(ApiError):
    """The model server's response is malformed, so the gateway cannot translate it to the client's API. Reported as HTTP 502."""

    def __init__(self, problem: str) -> None:
        super().__init__(502, "server_error", "engine_failed", f"the model server {problem}")


@dataclass(frozen=True, slots=True)
class TextPiece:
    """The reasoning, text, log probabilities and repaired pieces of tool calls that one stream event adds to a chat completion."""

    thinking: str
    text: str
    logprobs: list[Any]
    calls: Sequence[Json] = ()


class ChatOutput:
    """Parses one chat completion and keeps its tool calls, finish reason and token usage. Text is returned, not stored."""

    def __init__(self, request_id: str) -> None:
        self._joiner = ToolCallJoiner(request_id)
        self.model = ""  # that answered: the name in the request, or the model that its group chose
        self.calls = self._joiner.calls
        self.finish_reason = ""
        self.matched_stop: object = None  # only vLLM and SGLang report it
        self.usage: Mapping[str, Any] = {}
        self.timings: Mapping[str, Any] = {}  # llama.cpp's

    def read(self, data: Mapping[str, Any]) -> TextPiece:
        """Parse one stream event or a complete chat completion: record its tool calls and token usage, and return its text."""
        self.model = self.model or _text(data.get("model"))
        self.usage = table(data.get("usage")) or self.usage
        self.timings = table(data.get("timings")) or self.timings
        choice = table(next(iter(array(data.get("choices"))), None))
        message = table(choice.get("delta") or choice.get("message"))
        fragments = message.get("tool_calls")
        calls = self._joiner.add(fragments, are_whole="delta" not in choice) if fragments else ()
        if reason := _text(choice.get("finish_reason")):
            self.finish_reason, self.matched_stop = reason, choice.get("stop_reason") or choice.get("matched_stop")
        text = message.get("content") or message.get("refusal") or choice.get("text") or ""
        if not isinstance(text, str):
            raise BadServerOutput("sent content that is not a string")
        thinking = _text(message.get("reasoning_content") or message.get("reasoning"))
        reported = choice.get("logprobs")
        logprobs = array(table(reported).get("content")) or from_completion_logprobs(table(reported)) if reported else []
        return TextPiece(thinking, text, logprobs, calls)

    def read_whole(self, whole: FullResponse) -> TextPiece:
        """Read a response that is not streamed. Raises BadServerOutput."""
        try:
            data = table(json.loads(whole.body))
        except ValueError, RecursionError:
            data = {}
        if not array(data.get("choices")):
            raise BadServerOutput("sent a response without choices")
        return self.read(data)

    def complete_calls(self) -> list[tuple[JoinedCall, Json]]:
        """Return each tool call with its parsed arguments, omitting a call that the token limit cut off. Raises BadServerOutput."""
        complete = []
        for call in self.calls:
            is_cut = self.finish_reason == "length" and call is self.calls[-1]
            arguments = None if is_cut and not call.fragments else call.arguments()
            if arguments is not None and call.name:
                complete.append((call, arguments))
            elif not is_cut:
                raise BadServerOutput("sent a tool call without a name, or with arguments that are not a JSON object")
        return complete

    def tokens(self, name: str, details: str = "") -> int:
        """Return the token count `usage[name]` of an OpenAI response, or 0 if it is absent.

        If `details` is given, read `usage[details][name]` instead.
        """
        count = (table(self.usage.get(details)) if details else self.usage).get(name)
        return count if type(count) is int and count > 0 else 0


def error_of(whole: FullResponse) -> ApiError:
    """Convert a model server's error response (or a non-streamed reply to a streaming request) into an ApiError for the client."""
    return api_error_of_response(400 if whole.status == 422 else whole.status, whole.body)  # neither protocol has 422


async def read_full_response(reply: Reply) -> FullResponse:
    """Return the complete response to a non-streaming request. Raises ApiError, also if the model server returned an error."""
    async with aclosing(reply):
        wholes = [item async for item in reply if isinstance(item, FullResponse)]
    if not wholes:
        raise BadServerOutput("streamed a response that was requested whole")
    if wholes[0].status >= 400:
        raise error_of(wholes[0])
    return wholes[0]


def routing_headers(headers: RawHeaders) -> RawHeaders:
    """Keep only the `x-roost-*` headers. The model server's headers describe the untranslated body, which the client never gets."""
    return [header for header in headers if header[0].startswith(b"x-roost-")]


def warning_headers(warning: str) -> RawHeaders:
    """Return the header that says what a translation has left out, if anything."""
    return [(WARNING_HEADER.encode(), warning.encode())] if warning else []


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""
