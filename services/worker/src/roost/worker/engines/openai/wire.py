"""Build the request bodies for OpenAI-compatible servers, and turn their responses into tokens. No IO."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from roost.cluster.chat import Chat, ChatMessage, Prompt
from roost.cluster.errors import EngineFailed
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.relay.prompt_reuse import UNKNOWN_REUSE
from roost.relay.routes import CHAT, COMPLETIONS, Route
from roost.worker.engines.interface import Finished, FinishReason, GeneratedToken, Resume, Sampling
from roost.worker.engines.openai.chunks import Chunk
from roost.worker.engines.openai.tool_calls import ToolCalls
from roost.worker.engines.text import TokenEmitter

_UNKNOWN_ID: Final = -1
MAX_AVERAGE_CHARACTERS: Final = 8  # per requested token; few texts average more, so more means that the server ignores max_tokens
SLACK_CHARACTERS: Final = 64  # extra characters allowed, because short texts vary more
_REASONS: Final = {
    "content_filter": FinishReason.CONTENT_FILTER,
    "length": FinishReason.LENGTH,
    "tool_calls": FinishReason.TOOL_CALLS,
}
_CUT: Final = (FinishReason.CONTENT_FILTER, FinishReason.LENGTH)
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


def route_of(prompt: Prompt) -> Route:
    """Return the route that completes the prompt."""
    return CHAT if isinstance(prompt, Chat) else COMPLETIONS


def continued(prompt: Prompt, sent_text: str) -> Prompt:
    """Build the prompt that resumes a generation after a failover, by appending the output so far.

    For a chat, append the output as an assistant message and set vLLM's `continue_final_message`.
    """
    if isinstance(prompt, str):
        return prompt + sent_text
    options = {**prompt.option_values(), "continue_final_message": True, "add_generation_prompt": False}
    return Chat((*prompt.messages, ChatMessage("assistant", sent_text)), json.dumps(options))


def request_body(model: str, prompt: Prompt, sampling: Sampling) -> Mapping[str, object]:
    """Build the body for /completions or /chat/completions.

    Stop strings are not sent. Servers differ in how many they accept (OpenAI: 4), and llama-server drops text that it held back for a
    partial match at the end. Roost applies them itself and closes the connection to stop the server.
    """
    fields = {**prompt.option_values(), "messages": prompt.as_objects()} if isinstance(prompt, Chat) else {"prompt": prompt}
    body: dict[str, object] = {
        **fields,
        "model": model,
        "temperature": sampling.temperature,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    if sampling.max_tokens_is_explicit:  # otherwise the server fills its context, and would reject a larger value
        body["max_tokens"] = sampling.max_tokens
    if sampling.temperature > 0:
        body["top_p"] = sampling.top_p
    if sampling.temperature > 0 and sampling.top_k > 0:
        body["top_k"] = sampling.top_k  # not in OpenAI's API, but vLLM, llama-server and Ollama accept it
    if sampling.seed is not None:
        body["seed"] = sampling.seed
    if sampling.presence_penalty:
        body["presence_penalty"] = sampling.presence_penalty
    if sampling.frequency_penalty:
        body["frequency_penalty"] = sampling.frequency_penalty
    if sampling.repeat_penalty != 1.0:  # not in OpenAI's API: vLLM uses the first name, llama-server and Ollama the second
        body["repetition_penalty"] = body["repeat_penalty"] = sampling.repeat_penalty
    if sampling.logprobs is not None:
        body |= {"logprobs": True, "top_logprobs": sampling.logprobs} if isinstance(prompt, Chat) else {"logprobs": sampling.logprobs}
    return body


@dataclass(frozen=True, slots=True)
class ListedModel:
    """An entry of a server's model list: its `owned_by`, and its context length (0 if not given)."""

    owner: str = ""
    context_tokens: int = 0


def listed_models(text: str) -> dict[str, ListedModel]:
    """Map each name in a /models response, including llama.cpp's aliases, to its entry. Empty if the text is not a model list."""
    try:
        listing = json.loads(text)
    except ValueError, RecursionError:
        return {}
    models = listing.get("data") if isinstance(listing, dict) else None
    named = [model for model in models if isinstance(model, dict) and model.get("id")] if isinstance(models, list) else []
    listed: dict[str, ListedModel] = {}
    for model in named:
        aliases = model.get("aliases")
        names = [model["id"], *(aliases if isinstance(aliases, list) else ())]
        listed.update(dict.fromkeys(map(str, names), ListedModel(str(model.get("owned_by", "")), _context_tokens(model))))
    return listed


def _context_tokens(model: Mapping[str, object]) -> int:
    """Return vLLM's `max_model_len` or llama.cpp's `meta.n_ctx`, or 0. `meta.n_ctx_train` is not the server's limit."""
    meta = model.get("meta")
    tokens = model.get("max_model_len") or (meta.get("n_ctx") if isinstance(meta, dict) else None)
    return tokens if type(tokens) is int and 0 < tokens <= MAX_CONTEXT_TOKENS else 0


class ResponseParser:
    """Parses a streamed completion into tokens, a finish reason and token usage, which may arrive in any order.

    Chunks beyond `max_tokens` are buffered. The server's final token count then shows whether it exceeded the limit or only split tokens
    across chunks. After a failover, `sent_text` is the output that the client already has.
    """

    def __init__(self, model: str, sampling: Sampling, sent_text: str = "") -> None:
        self._model = model
        self._max_tokens = sampling.max_tokens
        self._taken = 0
        self._characters = 0
        self._held: list[Chunk] = []
        self._half = ""
        self._calls = ToolCalls(sampling.request_id)
        self._stop = TokenEmitter(sampling.stop)
        if sent_text:
            self._stop.push_replayed(GeneratedToken(_UNKNOWN_ID, sent_text))
        self._reason: FinishReason | None = None
        self._text_after_finish = False
        self._prompt_tokens = -1
        self._completion_tokens = -1
        self._prompt_token_s = 0.0
        self._reuse = UNKNOWN_REUSE
        self.is_over = False

    @property
    def is_complete(self) -> bool:
        """Whether the server has sent all generated text, so that only token usage may follow.

        A finish reason normally signals this. For servers that put a finish reason in every chunk, only the end of the stream does.
        """
        return self._reason is not None and not self._text_after_finish

    def take(self, chunk: Chunk) -> list[GeneratedToken]:
        """Parse a chunk and return the tokens that are safe to send. Raises EngineFailed if the stream ends early."""
        tokens = self._take_text(chunk)
        self._prompt_tokens = max(self._prompt_tokens, chunk.prompt_tokens)
        self._prompt_token_s = chunk.prompt_token_s or self._prompt_token_s
        if chunk.reuse is not UNKNOWN_REUSE:
            self._reuse = chunk.reuse
        self._completion_tokens = max(self._completion_tokens, chunk.completion_tokens)  # includes this chunk's text
        if chunk.finish_reason and not self.is_over:
            self._reason = _REASONS.get(chunk.finish_reason, FinishReason.STOP)
            if self.is_complete and not self._held:
                tokens += self._rest()
        if chunk.is_done:
            self.is_over = True
            tokens += self._end()
        return tokens

    def _take_text(self, chunk: Chunk) -> list[GeneratedToken]:
        if not (chunk.text or chunk.delta or chunk.id >= 0) or (self.is_complete and not chunk.text):
            return []
        self._text_after_finish = self._reason is not None
        self._characters += len(chunk.text) or 1
        if self._generated >= self._max_tokens:
            if (
                self._completion_tokens < self._max_tokens
                and self._characters <= MAX_AVERAGE_CHARACTERS * self._max_tokens + SLACK_CHARACTERS
            ):
                self._held.append(chunk)
                return []
            self._reason, self.is_over = FinishReason.LENGTH, True  # the server ignores max_tokens
            return self._rest()
        return self._emit(chunk)

    def _emit(self, chunk: Chunk) -> list[GeneratedToken]:
        tokens = self._skipped_before(chunk)
        self._taken += 1
        tokens += self._stop.push(GeneratedToken(chunk.id, self._whole_characters(chunk.text), self._calls.normalize(chunk.delta)))
        if self._stop.is_stopped:
            self._reason, self.is_over = FinishReason.STOP, True
        return tokens

    def _skipped_before(self, chunk: Chunk) -> list[GeneratedToken]:
        """Keep the token count right by returning an empty token for each one that llama-server skipped before `chunk`.

        llama-server does not stream a token that ends in the middle of a UTF-8 character.
        """
        skipped = chunk.completion_tokens - self._generated - 1 if chunk.id >= 0 else 0
        self._taken += max(0, skipped)
        return [known for _ in range(skipped) for known in self._stop.push(GeneratedToken(_UNKNOWN_ID, ""))]

    @property
    def _generated(self) -> int:
        """The number of tokens generated so far: the server's count, or the number of chunks with text if that is higher."""
        return max(self._taken, self._completion_tokens)

    def _whole_characters(self, text: str) -> str:
        """Repair characters that the server split across 2 streamed chunks, by buffering the first half of a UTF-16 surrogate pair."""
        text = self._half + text
        self._half = ""
        if not _SURROGATE.search(text):
            return text
        if "\ud800" <= text[-1] <= "\udbff":
            text, self._half = text[:-1], text[-1]
        return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")

    def _rest(self) -> list[GeneratedToken]:
        """Flush the output that is still buffered when the stream ends: a partial stop string match or an incomplete character."""
        half, self._half = self._half, ""
        held = self._stop.push(GeneratedToken(_UNKNOWN_ID, "\ufffd")) if half else []
        return held + self._stop.flush()

    def _emit_held(self) -> list[GeneratedToken]:
        """At the end of a stream, return or drop the buffered chunks that arrived after the first `max_tokens` chunks.

        A server may split a token across chunks, so extra chunks need not be extra tokens. They are returned if the server's final token
        count is within `max_tokens`.
        """
        held, self._held = self._held, []
        tokens: list[GeneratedToken] = []
        if held and not 0 < self._completion_tokens <= self._max_tokens:
            self._reason = FinishReason.LENGTH
            return tokens
        for chunk in held:
            if not self._stop.is_stopped:
                tokens += self._emit(chunk)
        return tokens

    def _end(self) -> list[GeneratedToken]:
        tokens = self._emit_held()
        if self._reason is None:
            if self._generated < self._max_tokens:
                raise EngineFailed(self._model, "the server ended the stream before the text was complete")
            self._reason = FinishReason.LENGTH
        missing = "" if self._reason in _CUT else self._calls.missing()
        return tokens + self._rest() + ([GeneratedToken(_UNKNOWN_ID, "", missing)] if missing else [])

    def finished(self) -> Finished:
        """Return the finish reason and token counts of a stream that has ended."""
        reason = self._reason or FinishReason.STOP
        if self._calls and reason is FinishReason.STOP:  # some servers report "stop" after tool calls, but clients rely on the reason
            reason = FinishReason.TOOL_CALLS
        return Finished(
            reason, self._prompt_tokens, self._completion_tokens, self._prompt_token_s, self._reuse, self._completion_tokens < 0
        )


def usage_after_resume(finished: Finished, resume: Resume | None) -> Finished:
    """Correct the token usage after a failover, by moving the earlier output from the prompt count to the completion count.

    The new server received that output as part of its prompt.
    """
    if resume is None:
        return finished
    prompt_tokens, completion_tokens = finished.prompt_tokens, finished.completion_tokens
    return replace(
        finished,
        prompt_tokens=max(1, prompt_tokens - resume.first_index) if prompt_tokens >= 0 else prompt_tokens,
        completion_tokens=completion_tokens + resume.first_index if completion_tokens >= 0 else completion_tokens,
    )
