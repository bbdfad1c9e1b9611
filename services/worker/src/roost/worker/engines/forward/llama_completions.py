"""Relay llama.cpp's completions: add what its OpenAI route lacks, and count the tokens of its own routes. No IO."""

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from roost.cluster.errors import InvalidField
from roost.cluster.values import table
from roost.relay.logprobs import completion_logprobs
from roost.worker.engines.forward.response_relay import ResponseRelay
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.sse import Event, token_count

_COUNTED_FIELDS: Final = ("index", "stop", "stop_type", "timings", "tokens_predicted")  # of a result, which `response_fields` could hide


def echoed_prompts(request: UpstreamBody) -> list[list[object]]:
    """Return the prompts that the response must start with, each as a list of texts and token ids. Raises InvalidField."""
    if not request.field("echo", bool):
        return []
    if request.field("logprobs", int) is not None:
        raise InvalidField("echo", "cannot be combined with logprobs on llama.cpp, which computes none for a prompt; vLLM does")
    prompt = request.field("prompt", object)
    is_batch = isinstance(prompt, list) and not any(isinstance(part, int) for part in prompt)
    prompts = prompt if is_batch and isinstance(prompt, list) else [prompt]
    return [each if isinstance(each, list) else [table(each).get("prompt_string", each)] for each in prompts]


class LlamaCompletionRelay(ResponseRelay):
    """Relays a response of /v1/completions that needs its prompt (`echo`) or logprobs. llama.cpp sends logprobs as for a chat.

    Set `echoed` to the texts of the prompts that the choices must start with.
    """

    def __init__(self, request: UpstreamBody) -> None:
        super().__init__(request.client_model, request.route.stream)
        self.echoed: Sequence[str] = ()
        self._choices = max(1, int(request.choices))
        self._alternatives = request.field("logprobs", int)
        self._offsets: Counter[int] = Counter()  # the characters that each choice has sent
        # A server that did echo would repeat the prompt. With 0 alternatives, llama.cpp would leave out the chosen token's logprob too.
        self.request_fields = {"echo": False, "logprobs": 1} if self._alternatives == 0 else {"echo": False}

    def whole_body(self, body: bytes, model_field: str) -> bytes:
        return self._rewritten(super().whole_body(body, model_field))

    def _output(self, event: Event, data: bytes) -> bytes:
        return self._rewritten(super()._output(event, data))

    def _rewritten(self, data: bytes) -> bytes:
        try:
            response = msgspec.json.decode(data)
            for choice in response["choices"]:
                self._rewrite(choice)
        except ValueError, LookupError, TypeError, AttributeError:  # not a completion
            return data
        return msgspec.json.encode(response)

    def _rewrite(self, choice: dict[str, Any]) -> None:
        index = choice.get("index", 0)
        if self.echoed and index not in self._offsets:
            choice["text"] = self.echoed[index // self._choices] + choice["text"]
        if self._alternatives is not None and (entries := (choice.get("logprobs") or {}).get("content")):
            shown: list[Any] = entries if self._alternatives else [{**entry, "top_logprobs": []} for entry in entries]
            with suppress(KeyError):  # with `post_sampling_probs`, they are not logarithms
                choice["logprobs"] |= completion_logprobs(shown, self._offsets[index])
        self._offsets[index] += len(choice["text"])


class LlamaNativeRelay(ResponseRelay):
    """Relays a response of /completion or /infill. It has one result for each prompt and choice, which ends with `stop` and `timings`."""

    def __init__(self, request: UpstreamBody) -> None:
        super().__init__(request.client_model, request.route.stream)
        self._client_model = request.client_model
        self._choices = max(1, int(request.choices))
        self._open: set[object] = set()
        self._hidden: list[str] = []
        if wanted := request.field("response_fields", list[str]):
            self._hidden = [name for name in _COUNTED_FIELDS if name not in wanted]
            self.request_fields = {"response_fields": [*wanted, *self._hidden]}

    @property
    def is_whole(self) -> bool:
        return bool(self.finish_reason) and not self._open

    def whole_body(self, body: bytes, model_field: str) -> bytes:  # noqa: ARG002
        try:
            response = msgspec.json.decode(body, type=dict[str, Any] | list[dict[str, Any]])
        except ValueError, RecursionError:
            return body
        for result in response if isinstance(response, list) else [response]:
            self._finish(result)
        return msgspec.json.encode(response)

    def _output(self, event: Event, data: bytes) -> bytes:
        try:
            result = msgspec.json.decode(data, type=dict[str, Any])
        except ValueError, RecursionError:
            return super()._output(event, data)
        if result.get("stop") is True:
            self._finish(result)
            return msgspec.json.encode(result)
        self._open.add(token_count(result.get("index"), 0))
        if "prompt_progress" not in result:
            self.events += 1
        return data

    def _finish(self, result: dict[str, Any]) -> None:
        """Count a final result, and give it the form that the client asked for."""
        index, timings = token_count(result.get("index"), 0), table(result.get("timings"))
        self._open.discard(index)
        self.finish_reason = "length" if result.get("stop_type") == "limit" else "stop"
        self.completion_tokens = max(0, self.completion_tokens) + token_count(result.get("tokens_predicted"), 0)
        if timings and index % self._choices == 0:  # the other choices share this one's prompt
            self._count_prompt(timings)
        if "model" in result:
            result["model"] = self._client_model
        for name in self._hidden:
            result.pop(name, None)

    def _count_prompt(self, timings: Mapping[str, Any]) -> None:
        cached = token_count(timings.get("cache_n"), 0)
        self.prompt_tokens = max(0, self.prompt_tokens) + cached + token_count(timings.get("prompt_n"), 0)
        is_first = self.usage is None
        cached += 0 if is_first else self.usage["prompt_tokens_details"]["cached_tokens"]
        self.usage = {"prompt_tokens": self.prompt_tokens, "prompt_tokens_details": {"cached_tokens": cached}}
        self.timings = timings if is_first else None  # those of one prompt say nothing about several
