"""The worker's one parser of model servers' responses: find the SSE events, read token counts, and detect errors and truncation. No IO.

It also accepts what real servers send instead of SSE: JSON lines, `error:` lines, and events without a blank line between them.
"""

import codecs
import json
from typing import Any, Final

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.cluster.values import array, table
from roost.relay.json_fields import Fields, split_object, value_of
from roost.relay.prompt_reuse import UNKNOWN_REUSE, PromptReuse
from roost.relay.routes import StreamFormat
from roost.relay.sse import DONE
from roost.relay.stream_rules import is_failure

MAX_EVENT_BYTES: Final = 14 * 1024 * 1024  # an event may hold an image, and must fit one gRPC message
MAX_TOKENS: Final = 2**31 - 1  # the largest count that fits the protocol's fields
MIN_TIMED_TOKENS: Final = 32
MAX_PREFILL_MS: Final = 3_600_000
_LAST_TYPES: Final = frozenset({"message_stop", "response.completed", "response.incomplete"})
_FAILED_TYPES: Final = frozenset({"error", "response.failed"})
_ERROR_KEYS: Final = ("error", "error_code", "detail", "message")  # of a completion response without choices
_ERROR_EVENTS: Final = (b"event: error\n", b"event:error\n")
_TEXT_EVENTS: Final = (b"error", b"message", b"completion")  # an event with such a name must hold JSON
_TEXT_KEYS: Final = frozenset({"content", "role"})
_ABSENT: Final = Raw()


class StreamBroken(Exception):
    """The server reported an error in its stream, or sent something other than an event. `error` is the server's error object, if any."""

    def __init__(self, why: str, error: object = None) -> None:
        super().__init__(why)
        self.error = error


class _Choice(msgspec.Struct, gc=False):
    index: Any = 0
    delta: dict[str, Any] | None = None
    text: Any = None
    finish_reason: Any = None
    error: Any = None


class Event(msgspec.Struct, gc=False):
    """The fields of a streamed response's SSE event that Roost reads. All other JSON fields are skipped unparsed."""

    model: Raw = _ABSENT
    choices: list[_Choice] | None = None
    usage: Any = None
    timings: Any = None
    error: Any = None
    type: Any = None
    object: Any = None
    message: Raw = _ABSENT  # Anthropic's message_start has the model and usage here
    response: Raw = _ABSENT  # and the Responses API here
    error_code: Any = None  # FastChat's
    detail: Any = None  # FastAPI's


_EVENT: Final = msgspec.json.Decoder(Event)


class StreamParser:
    """Parses one response and tracks its state. The token counts are -1 until the server reports them.

    Subclasses see each event by overriding `_output`.
    """

    def __init__(self, stream_format: StreamFormat) -> None:
        self._format = stream_format
        self._partial: list[bytes] = []  # of a line
        self._head = b""  # the lines of the current event before its data
        self._data = b""
        self._pending_bytes = 0
        self._is_first = True
        self._is_after_cr = False
        self._open_choices: set[object] = set()
        self._finished_choices: set[object] = set()
        self.has_early_reason = False  # text followed a finish reason, so only the stream's end shows that it is complete
        self.events = 0  # that carry output
        self.prompt_tokens = -1
        self.completion_tokens = -1
        self.timings: Any = None  # llama.cpp's
        self.usage: Any = None  # the last one that counted the prompt
        self.finish_reason = ""
        self.is_plain_text = True
        self.is_over = False  # the last event of the format has arrived
        self.broken: StreamBroken | None = None

    @property
    def is_whole(self) -> bool:
        """Whether the response is complete if the stream ends now. Some servers send no `[DONE]` after the finish reason."""
        if self._format is StreamFormat.OPENAI:
            return bool(self.finish_reason) and not self._open_choices
        return self.is_over or self._format is StreamFormat.OTHER

    def check_whole(self, body: bytes) -> Fields | None:
        """Read a response that was not streamed. Return its fields, or None if it is not JSON. Raises StreamBroken if it is a failure."""
        try:
            fields = split_object(body)
        except InvalidField:
            return None
        if self._format is StreamFormat.OPENAI:
            _check_completion(fields, body)
        self._count(value_of(fields, "usage", dict))
        self.timings = value_of(fields, "timings", dict)
        return fields

    def feed(self, data: bytes) -> bytes:  # noqa: C901, PLR0912
        """Parse the next bytes of a model server's stream, and return its complete events as standard SSE.

        Pass b"" at the end of the stream. An error in the stream is stored in `self.broken`.
        """
        if self._is_after_cr and data.startswith(b"\n"):  # the second half of a line end
            data, self._is_after_cr = data[1:], False
            if not data:
                return b""
        self._is_after_cr = data.endswith(b"\r")
        if data and b"\n" not in data and b"\r" not in data:
            self._partial.append(data)
            self._count_pending(len(data))
            return b""
        if self._partial:
            data, self._partial = b"".join([*self._partial, data or b"\n\n"]), []
        if self._is_first:
            data, self._is_first = data.removeprefix(codecs.BOM_UTF8), False
        lines = data.splitlines() or [b""]
        if data and data[-1] not in b"\r\n":
            self._partial.append(lines.pop())
        events = []
        try:
            for line in lines:
                if self.is_over:
                    break
                # A bare object is NDJSON, or an error that lacks "data:".
                if line.startswith(b"data:") or (line.startswith(b"{") and self._format is StreamFormat.OPENAI):
                    payload = line.removeprefix(b"data:")
                    self._data = self._data + b" " + payload if self._data else payload.strip()
                    events.append(self._event(may_continue=True))
                elif not line:
                    if self._data:
                        events.append(self._event(may_continue=False))
                elif line.startswith((b"event:", b"id:")):
                    self._head += line + b"\n"
                    self._count_pending(len(line))
                elif line.startswith(b"error:"):  # llama.cpp's
                    raise StreamBroken(line[6:506].strip().decode("utf-8", "replace"))  # noqa: TRY301
        except StreamBroken as error:
            self.broken = error
        return b"".join(events)

    def _count_pending(self, size: int) -> None:
        self._pending_bytes += size
        if self._pending_bytes > MAX_EVENT_BYTES:
            self.broken = StreamBroken(f"an event exceeds {MAX_EVENT_BYTES} bytes")

    def _event(self, *, may_continue: bool) -> bytes:
        """Parse the buffered event and return it as standard SSE.

        If its JSON is incomplete and more `data:` lines may follow (`may_continue`), keep it buffered and return b"".
        """
        data = self._data
        if data == b"[DONE]":
            self._data, self.is_over = b"", True
            return DONE if self.is_whole else b""
        if data == b"null":  # llama.cpp begins each further prompt of a batch with one
            self._data = b""
            return b""
        try:
            event: Event | None = _EVENT.decode(data)
        except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
            data = data.decode("utf-8", "replace").encode()
            event = _lenient_event(data)
        if event is None and may_continue:
            self._count_pending(len(data))
            return b""
        head, self._head, self._data, self._pending_bytes = self._head, b"", b"", 0
        if event is not None:
            self._inspect(event, data, head)
            if not (data := self._output(event, data)):
                return b""
        elif self._format is not StreamFormat.OTHER and (b"event:" not in head or any(name in head for name in _TEXT_EVENTS)):
            raise StreamBroken(f"an event is not a JSON object: {data[:200].decode('utf-8', 'replace')}")
        return b"%sdata: %s\n\n" % (head, data)

    def _output(self, event: Event, data: bytes) -> bytes:  # noqa: ARG002
        """Return the JSON to pass on for an event that is no error, or b"" to leave the event out."""
        return data

    def _inspect(self, event: Event, data: bytes, head: bytes) -> None:
        if (
            event.error
            or event.error_code
            or event.object == "error"
            or (type(event.type) is str and event.type in _FAILED_TYPES)
            or (head and any(name in head for name in _ERROR_EVENTS))
            or (event.choices is None and self._format is StreamFormat.OPENAI and (event.detail or event.message))
        ):
            whole = json.loads(data)
            raise StreamBroken(json.dumps(event.error or whole)[:500], event.error or whole)
        if event.usage:
            self._count(event.usage)
        if event.timings:
            self.timings = event.timings
        if self._format is StreamFormat.OPENAI:
            for choice in event.choices or ():
                self._inspect_choice(choice)
        elif type(event.type) is str:
            self.events += event.type.endswith("delta")
            self.is_over = event.type in _LAST_TYPES

    def _inspect_choice(self, choice: _Choice) -> None:
        delta, reason = choice.delta, choice.finish_reason
        if reason or choice.error:
            _check_choice(choice)
        if delta and not delta.keys() <= _TEXT_KEYS and any(value for key, value in delta.items() if key not in _TEXT_KEYS):
            self.is_plain_text = False
            self.events += 1
        elif choice.text or (delta and delta.get("content")):
            self.events += 1
        elif not reason:
            return
        index = choice.index if type(choice.index) is int else 0
        if self._finished_choices and index in self._finished_choices and (choice.text or (delta and delta.get("content"))):
            self.has_early_reason = True
        if not reason:
            self._open_choices.add(index)
        else:
            self._finished_choices.add(index)
            self._open_choices.discard(index)
            self.finish_reason = str(reason)

    def _count(self, usage: object) -> None:
        if isinstance(usage, dict):
            if "prompt_tokens" in usage or "input_tokens" in usage:
                self.usage = usage if self.usage is None else self.usage | usage  # Anthropic's last one may lack the cached tokens
            self.prompt_tokens = token_count(usage.get("prompt_tokens", usage.get("input_tokens")), self.prompt_tokens)
            self.completion_tokens = token_count(usage.get("completion_tokens", usage.get("output_tokens")), self.completion_tokens)
            if self.prompt_tokens < 0 and self.completion_tokens < 0:  # a reranker may give only the total
                self.prompt_tokens = token_count(usage.get("total_tokens"))


def prompt_token_s(timings: object) -> float:
    """Return the prefill seconds per token that llama-server reports in a response's `timings` field.

    Return 0.0 if the timings are missing, or if the prefill was so short that fixed overhead dominates.
    """
    if not isinstance(timings, dict) or token_count(timings.get("cache_n")) < 0 or token_count(timings.get("prompt_n")) < MIN_TIMED_TOKENS:
        return 0.0
    return prefill_s(timings) / token_count(timings["prompt_n"])


def prefill_s(timings: object) -> float:
    """Return the prefill time that llama-server reports in a response's `timings` field, or 0.0."""
    milliseconds = table(timings).get("prompt_ms")
    if isinstance(milliseconds, bool) or not isinstance(milliseconds, int | float) or not 0 < milliseconds < MAX_PREFILL_MS:
        return 0.0
    return milliseconds / 1000


def prompt_reuse(usage: object, timings: object) -> PromptReuse:
    """Read the cached prompt tokens from llama.cpp's `timings`, or from `usage` in the format of chats, Responses or Anthropic."""
    reused, recomputed = token_count(table(timings).get("cache_n")), token_count(table(timings).get("prompt_n"))
    if reused < 0 or recomputed < 0:
        counts = table(usage)
        total = token_count(counts.get("prompt_tokens", counts.get("input_tokens")))
        reused = token_count(table(counts.get("prompt_tokens_details", counts.get("input_tokens_details"))).get("cached_tokens"))
        recomputed = total - reused
        if reused < 0 <= total:  # Anthropic's input_tokens leave out the cached ones
            reused = token_count(counts.get("cache_read_input_tokens"))
            recomputed = total + token_count(counts.get("cache_creation_input_tokens"), 0)
    return UNKNOWN_REUSE if reused < 0 or recomputed < 0 else PromptReuse(reused, recomputed)


def token_count(value: object, otherwise: int = -1) -> int:
    """Return the value as a token count, or `otherwise` if it is not one."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= MAX_TOKENS or value != int(value):
        return otherwise
    return int(value)


def _check_completion(fields: Fields, body: bytes) -> None:
    """Raise StreamBroken if a non-streaming completion reports a failure, although its status was 200."""
    if "choices" not in fields and any(value_of(fields, name, object) for name in _ERROR_KEYS):
        raise StreamBroken(body[:500].decode("utf-8", "replace"))
    for choice in value_of(fields, "choices", list[_Choice]) or ():
        _check_choice(choice)


def _check_choice(choice: _Choice) -> None:
    if choice.error:
        raise StreamBroken(json.dumps(choice.error)[:500], choice.error)
    if is_failure(choice.finish_reason):
        raise StreamBroken(f'the generation ended with finish_reason "{choice.finish_reason}"')


def _lenient_event(data: bytes) -> Event | None:
    """Parse an SSE event that the strict JSON decoder rejected. Return None if it is not a JSON object.

    Some servers send -Infinity as a logprob, unpaired UTF-16 surrogates, or fields of unexpected types.
    """
    try:
        fields = json.loads(data)
    except ValueError, RecursionError:
        return None
    if not isinstance(fields, dict):
        return None
    choices = [
        _Choice(
            one.get("index"),
            one["delta"] if isinstance(one.get("delta"), dict) else None,
            *map(one.get, ("text", "finish_reason", "error")),
        )
        for one in array(fields.get("choices"))
        if isinstance(one, dict)
    ]
    model = Raw(json.dumps(fields["model"]).encode()) if "model" in fields else _ABSENT
    others: dict[str, Any] = {name: fields.get(name) for name in ("usage", "timings", "error", "type", "object", "error_code", "detail")}
    return Event(model, None if fields.get("choices") is None else choices, **others)
