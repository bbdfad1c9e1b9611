"""What is said to and by an OpenAI-compatible server, without the connection: addresses, requests, refusals, answers. Pure."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from email.utils import parsedate_to_datetime
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Chat, ChatMessage, Prompt
from roost.cluster.errors import EngineFailed, InvalidField, NoCapacity, RoostError
from roost.cluster.model_spec import LLAMA_SERVER, MAX_CONTEXT_TOKENS
from roost.flow import config
from roost.worker.engines.interface import Finished, FinishReason, GeneratedToken, Resume, Sampling
from roost.worker.engines.openai.sse import Chunk
from roost.worker.engines.openai.tool_calls import ToolCalls
from roost.worker.engines.text import TokenEmitter

DEFAULT_TIMEOUT_S: Final = config.DEFAULT_TIMEOUT_S  # the longest silence; some servers load the model first
DEFAULT_CHECK_TIMEOUT_S: Final = 5.0  # a listing of models is at hand in milliseconds, also where the server computes
RETRY_AFTER_S: Final = 1.0  # where a busy server names no time
MIN_RETRY_AFTER_S: Final = 0.1  # an error with 0 would carry no RetryInfo, which means "do not retry"
MAX_RETRY_AFTER_S: Final = 3600.0

_OTHER_WAY: Final = "Did you mean to use v1/"  # OpenAI, with a 404, of a text for a model that only chats
_BUSY: Final = (429, 503, 529)  # the last one is Anthropic's
# What llama-server says of requests with a 500, as if it were to blame: of texts to embed, of images, of JSON that is not as it should be.
_TOO_LARGE: Final = "too large to process"
_OF_THE_REQUEST: Final = ("input is not supported", "Failed to parse messages", "Failed to parse tools", "[json.exception.", _OTHER_WAY)
_UNKNOWN_ID: Final = -1
MOST_CHARACTERS: Final = 8  # for each token that was asked for, in a text whose pieces may be less than a token: few texts have more
SHORT_TEXT: Final = 64  # characters that say nothing yet
_REASONS: Final = {
    "content_filter": FinishReason.CONTENT_FILTER,
    "length": FinishReason.LENGTH,
    "tool_calls": FinishReason.TOOL_CALLS,
}
_CUT: Final = (FinishReason.CONTENT_FILTER, FinishReason.LENGTH)
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True, slots=True)
class Server:
    """One OpenAI-compatible server as the catalogue names it: "http://HOST:PORT/v1#MODEL"."""

    base_url: str
    model: str
    timeout_s: float
    check_timeout_s: float
    residency: str
    lists_all: bool

    @classmethod
    def of(cls, spec: ModelSpec, source: str = "") -> Server:
        """As the entry says; `source` in place of the entry's own."""
        url, _, model = (source or spec.source).partition("#")
        return cls(
            base_url=url.rstrip("/"),
            model=model,
            timeout_s=float(spec.options.get("timeout_s", DEFAULT_TIMEOUT_S)),
            check_timeout_s=float(spec.options.get("check_timeout_s", DEFAULT_CHECK_TIMEOUT_S)),
            residency=str(spec.options.get("residency", "none")),
            lists_all=spec.options.get("listing", "complete") == "complete",
        )

    def __str__(self) -> str:
        """The address for a reader, without the password that may stand in it."""
        scheme, _, rest = self.base_url.partition("://")
        return f"{scheme}://{rest.rpartition('@')[2]}"

    @property
    def root_url(self) -> str:
        """Where the server's own calls live, beside the OpenAI ones."""
        return self.base_url.removesuffix("/v1")

    def residency_call(self, *, is_wanted: bool) -> tuple[str, Mapping[str, str | int]] | None:
        """(URL, JSON body) of the POST that takes the weights in or out; None where the server decides itself."""
        match self.residency:
            case "vllm-sleep":  # docs.vllm.ai, "Sleep Mode": needs --enable-sleep-mode and VLLM_SERVER_DEV_MODE=1
                return f"{self.root_url}/{'wake_up' if is_wanted else 'sleep?level=1'}", {}
            case "ollama":  # ollama/ollama docs/api.md, "Load a model" and "Unload a model"
                return f"{self.root_url}/api/generate", {"model": self.model, "keep_alive": -1 if is_wanted else 0}
            case _:
                return None


def naming(request_id: str) -> Mapping[str, str]:
    """The header that tells a server the request's name; none for a name that no header may have."""
    is_fit = request_id.isascii() and request_id.isprintable() and request_id == request_id.strip()
    return {"X-Request-Id": request_id} if request_id and is_fit else {}


def refusal(spec: ModelSpec, status: int, said: str, retry_after_s: float = RETRY_AFTER_S) -> RoostError:
    """What an error status means to whoever asked for text. `said` is the server's sentence."""
    what = f"the server answered {status}: {said}" if said else f"the server answered {status}"
    is_too_large = status == 413 or _TOO_LARGE in said
    if is_too_large or status in (400, 422, 501) or any(words in said for words in _OF_THE_REQUEST):
        is_length = is_too_large or any(word in said.lower() for word in ("context", "too long", "length", "exceed"))
        if spec.engine == LLAMA_SERVER and "context size" in said:
            what += ": limits.context_tokens in models.toml"
        return InvalidField("prompt" if is_length else "request", what)
    if status in _BUSY:
        return NoCapacity(f"{spec.name}: {what}", retry_after_s)
    if status in (401, 403):
        named = spec.options.get("api_key_env")
        hint = f"check the key in the environment variable {named}" if named else "name the variable with a key in options.api_key_env"
        return EngineFailed(spec.name, f"{what}; {hint}")
    return EngineFailed(spec.name, what)


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Seconds until a refused request may come again, by what the server's headers say: a number, or a date beside its own."""
    value = headers.get("retry-after", "")
    try:
        seconds = float(value)
    except ValueError:
        seconds = _seconds_between(headers.get("date", ""), value)
    if not 0 <= seconds < math.inf:
        return RETRY_AFTER_S
    return min(max(seconds, MIN_RETRY_AFTER_S), MAX_RETRY_AFTER_S)


def _seconds_between(earlier: str, later: str) -> float:
    """Between two dates of HTTP; infinite where one is none."""
    try:
        return (parsedate_to_datetime(later) - parsedate_to_datetime(earlier)).total_seconds()
    except (ValueError, TypeError, IndexError, OverflowError):
        return math.inf


def path_of(prompt: Prompt) -> str:
    """Where the server is asked, after its base URL."""
    return "/chat/completions" if isinstance(prompt, Chat) else "/completions"


def continued(prompt: Prompt, told: str) -> Prompt:
    """The prompt with what was told of its answer. A chat ends with a message that is to be gone on with, as vLLM is told it."""
    if isinstance(prompt, str):
        return prompt + told
    options = {**prompt.option_values(), "continue_final_message": True, "add_generation_prompt": False}
    return Chat((*prompt.messages, ChatMessage("assistant", told)), json.dumps(options))


def request_body(model: str, prompt: Prompt, sampling: Sampling) -> Mapping[str, object]:
    """What is asked of /completions, or of /chat/completions.

    Stop strings are not sent: servers differ in how many they take (OpenAI 4) and in what they do with text held back for one at
    the end (llama-server drops it). The answer is cut here, and closing the connection stops the server.
    """
    asked = {**prompt.option_values(), "messages": prompt.as_objects()} if isinstance(prompt, Chat) else {"prompt": prompt}
    body: dict[str, object] = {
        **asked,
        "model": model,
        "temperature": sampling.temperature,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    if sampling.max_tokens_is_explicit:  # else it is as many as fit, which servers know and refuse more than
        body["max_tokens"] = sampling.max_tokens
    if sampling.temperature > 0:
        body["top_p"] = sampling.top_p
    if sampling.temperature > 0 and sampling.top_k > 0:
        body["top_k"] = sampling.top_k  # not OpenAI's, but vLLM, llama-server and Ollama know it
    if sampling.seed is not None:
        body["seed"] = sampling.seed
    if sampling.presence_penalty:
        body["presence_penalty"] = sampling.presence_penalty
    if sampling.frequency_penalty:
        body["frequency_penalty"] = sampling.frequency_penalty
    if sampling.repeat_penalty != 1.0:  # not OpenAI's: vLLM knows the first name, llama-server and Ollama the second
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
    """Map each name in a /models response, including llama.cpp's aliases, to its entry. Empty if the text is no model list."""
    try:
        listing = json.loads(text)
    except (ValueError, RecursionError):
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
    """What one stream has said so far: text, why it ended, what it cost, in whatever order and number they come. Pure.

    More pieces than tokens were asked for come from servers that know no max_tokens, and from those that send a token in several pieces.
    Which it is, their count tells at the end: until then such pieces are kept.

    `told` is the text that was told before the stream began, and that it continues.
    """

    def __init__(self, model: str, sampling: Sampling, told: str = "") -> None:
        self._model = model
        self._max_tokens = sampling.max_tokens
        self._taken = 0
        self._characters = 0
        self._kept: list[Chunk] = []
        self._half = ""
        self._calls = ToolCalls(sampling.request_id)
        self._stop = TokenEmitter(sampling.stop)
        if told:
            self._stop.push_replayed(GeneratedToken(_UNKNOWN_ID, told))
        self._reason: FinishReason | None = None
        self._goes_on = False
        self._prompt_tokens = -1
        self._completion_tokens = -1
        self._prompt_token_s = 0.0
        self.has_begun = False
        self.is_over = False

    @property
    def is_complete(self) -> bool:
        """Whether the text is whole; only the counts of tokens may still follow.

        Some servers say with each piece of text why it ended. Of those only the end of the stream tells.
        """
        return self._reason is not None and not self._goes_on

    def take(self, chunk: Chunk) -> list[GeneratedToken]:
        """The tokens that became certain. Raises EngineFailed if the server reports an error, or ends before the text does."""
        self.has_begun = True
        if chunk.error:
            return self._broken_off(chunk.error)
        tokens = self._take_text(chunk)
        self._prompt_tokens = max(self._prompt_tokens, chunk.prompt_tokens)
        self._prompt_token_s = chunk.prompt_token_s or self._prompt_token_s
        self._completion_tokens = max(self._completion_tokens, chunk.completion_tokens)  # which includes the text beside it
        if chunk.finish_reason and not self.is_over:
            self._reason = _REASONS.get(chunk.finish_reason, FinishReason.STOP)
            if self.is_complete and not self._kept:
                tokens += self._rest()
        if chunk.is_done:
            self.is_over = True
            tokens += self._end()
        return tokens

    def _broken_off(self, error: str) -> list[GeneratedToken]:
        if not self.is_complete:
            raise EngineFailed(self._model, f"the server broke off: {error}")
        self.is_over = True  # the text is whole, and nothing of use follows
        return self._end()

    def _take_text(self, chunk: Chunk) -> list[GeneratedToken]:
        if not (chunk.text or chunk.delta or chunk.id >= 0) or (self.is_complete and not chunk.text):
            return []
        self._goes_on = self._reason is not None
        self._characters += len(chunk.text) or 1
        if self._generated >= self._max_tokens:
            if self._completion_tokens < self._max_tokens and self._characters <= MOST_CHARACTERS * self._max_tokens + SHORT_TEXT:
                self._kept.append(chunk)
                return []
            self._reason, self.is_over = FinishReason.LENGTH, True  # the server knows no max_tokens
            return self._rest()
        return self._tell(chunk)

    def _tell(self, chunk: Chunk) -> list[GeneratedToken]:
        tokens = self._untold_before(chunk)
        self._taken += 1
        tokens += self._stop.push(GeneratedToken(chunk.id, self._whole_characters(chunk.text), self._calls.tidied(chunk.delta)))
        if self._stop.is_stopped:
            self._reason, self.is_over = FinishReason.STOP, True
        return tokens

    def _untold_before(self, chunk: Chunk) -> list[GeneratedToken]:
        """Tokens that a server which tells ids left out, because their bytes were no whole character yet."""
        untold = chunk.completion_tokens - self._generated - 1 if chunk.id >= 0 else 0
        self._taken += max(0, untold)
        return [known for _ in range(untold) for known in self._stop.push(GeneratedToken(_UNKNOWN_ID, ""))]

    @property
    def _generated(self) -> int:
        """Tokens so far: what the server says where it does, else the chunks with text."""
        return max(self._taken, self._completion_tokens)

    def _whole_characters(self, text: str) -> str:
        """The text without halves of characters: servers that cut at UTF-16 units send a pair in two chunks."""
        text = self._half + text
        self._half = ""
        if not _SURROGATE.search(text):
            return text
        if "\ud800" <= text[-1] <= "\udbff":
            text, self._half = text[:-1], text[-1]
        return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")

    def _rest(self) -> list[GeneratedToken]:
        """What was held back; nothing follows it."""
        half, self._half = self._half, ""
        held = self._stop.push(GeneratedToken(_UNKNOWN_ID, "\ufffd")) if half else []
        return held + self._stop.flush()

    def _tell_kept(self) -> list[GeneratedToken]:
        """At the end: what was kept belongs to the text if all of it is no more than was asked for."""
        kept, self._kept = self._kept, []
        tokens: list[GeneratedToken] = []
        if kept and not 0 < self._completion_tokens <= self._max_tokens:
            self._reason = FinishReason.LENGTH
            return tokens
        for chunk in kept:
            if not self._stop.is_stopped:
                tokens += self._tell(chunk)
        return tokens

    def _end(self) -> list[GeneratedToken]:
        tokens = self._tell_kept()
        if self._reason is None:
            if self._generated < self._max_tokens:
                raise EngineFailed(self._model, "the server ended the stream before the text was complete")
            self._reason = FinishReason.LENGTH
        missing = "" if self._reason in _CUT else self._calls.missing()
        return tokens + self._rest() + ([GeneratedToken(_UNKNOWN_ID, "", missing)] if missing else [])

    def finished(self) -> Finished:
        """The last event of an answer that is over."""
        reason = self._reason or FinishReason.STOP
        if self._calls and reason is FinishReason.STOP:  # which is what some say then, and what clients go by
            reason = FinishReason.TOOL_CALLS
        return Finished(reason, self._prompt_tokens, self._completion_tokens, self._prompt_token_s)


def counted_once(finished: Finished, resume: Resume | None) -> Finished:
    """The counts of the whole generation: its server took what was told before for part of the prompt."""
    if resume is None:
        return finished
    prompt_tokens, completion_tokens = finished.prompt_tokens, finished.completion_tokens
    return replace(
        finished,
        prompt_tokens=max(1, prompt_tokens - resume.first_index) if prompt_tokens >= 0 else prompt_tokens,
        completion_tokens=completion_tokens + resume.first_index if completion_tokens >= 0 else completion_tokens,
    )
