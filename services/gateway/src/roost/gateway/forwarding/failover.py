"""Read what scheduling and failover need from a request's body, and decide how its stream resumes when its worker dies. No IO.

The first step that applies is taken:
1. If nothing was sent to the client, run the request again on another worker.
2. If only plain text was sent, and the next model server is known to continue text correctly, have it continue that text.
3. Run the request again, check that the output repeats what was sent, and send only the new part. This suits deterministic requests.
4. End the stream with an error.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.cluster.names import check_model_name
from roost.gateway.http.errors import ApiError
from roost.relay.json_fields import Fields, is_set, repaired, split_object, value_of, with_short_media
from roost.relay.multipart import find_field
from roost.relay.routes import CHAT, COMPLETIONS, HttpChunk, Route, StreamFormat
from roost.relay.splice import ChoicesContinuation, ChoicesRerun, Diverged, EventsRerun, SentChoices, Splice
from roost.relay.sse import DONE
from roost.relay.stream_rules import REWRITTEN_FIELDS, SentLog, has_long_stop, request_continues

MAX_INT32: Final = 2**31 - 1
# Clients move these markers to the newest messages on every turn. They do not reach the prompt.
_CACHE_CONTROL: Final = re.compile(rb'"cache_control"\s*:\s*\{[^{}]{0,256}\}(\s*,\s*)?')
_MAX_CUTS: Final = 256  # per prompt, to bound the time that a request can take
_MAX_SESSION_CHARACTERS: Final = 256
_GZIP: Final = b"\x1f\x8b"
_MAX_MESSAGES_BYTES: Final = 4 * 1024 * 1024  # listing more to find the last one could take many times their size


class _Message(msgspec.Struct, gc=False):
    role: str = ""


_MESSAGES: Final = msgspec.json.Decoder(list[_Message])


@dataclass(slots=True)
class RequestSummary:
    """The fields of an HTTP inference request that scheduling and failover need."""

    model: str
    body: bytes
    is_stream: bool = False
    priority: int = 0
    max_tokens: int = 0  # 0 if unset
    has_deadline: bool = field(default=False, kw_only=True)
    prompt_start: bytes = b""
    is_background: bool = field(default=False, kw_only=True)
    user: str = ""
    session: str = field(default="", kw_only=True)  # `prompt_cache_key`
    can_continue: bool = False  # whether another model server could resume from partial output
    has_long_stop: bool = field(default=False, kw_only=True)  # a stop string of several characters, for which servers hold text back
    is_deterministic: bool = False
    is_joined: bool = field(default=False, kw_only=True)  # its client has asked for no stream; see `joining`


def summarize_json(route: Route, body: bytes, *, has_default_limit: bool = False) -> RequestSummary:
    """Extract the fields that scheduling and failover need from a JSON body, and validate only those. Raises InvalidField.

    `has_default_limit`: the worker limits the output if the body does not.
    """
    try:
        fields = split_object(body)
    except InvalidField:
        if body.startswith(_GZIP):
            raise InvalidField("body", "is compressed; send it with Content-Encoding: gzip") from None
        body = repaired(body)
        fields = split_object(body)
    model = value_of(fields, "model", str)
    if not model:
        raise InvalidField("model", "is required, as a string")
    summary = RequestSummary(check_model_name(model), body, value_of(fields, "stream", bool) is True)
    if is_set(fields, "priority"):
        priority = value_of(fields, "priority", int)
        if priority is None:
            raise InvalidField("priority", "must be a whole number, such as 0 (the default) to 9 (served first)")
        summary.priority = priority
    summary.is_background = "service_tier" in fields and (value_of(fields, "service_tier", str) or "").lower() == "flex"
    if "user" in fields:
        summary.user = (value_of(fields, "user", str) or "")[:128]
    for name in route.max_tokens_fields:
        summary.max_tokens = min(MAX_INT32, max(summary.max_tokens, value_of(fields, name, int) or 0))
    prompt = b"".join([memoryview(fields[name]) for name in route.prompt_fields if name in fields])
    summary.prompt_start = _without_cache_markers(with_short_media(prompt))
    if "prompt_cache_key" in fields:
        summary.session = (value_of(fields, "prompt_cache_key", str) or "")[:_MAX_SESSION_CHARACTERS]
    if summary.is_stream:
        seed = value_of(fields, "seed", int)
        summary.is_deterministic = (seed is not None and seed != -1) or value_of(fields, "temperature", float) == 0
        summary.can_continue = _can_continue(route, fields, has_limit=has_default_limit or is_set(fields, "max_tokens"))
        summary.has_long_stop = has_long_stop(fields)
    return summary


def summarize_form(body: bytes, content_type: str) -> RequestSummary:
    """Extract the `model` and `stream` fields from a multipart/form-data body. Raises InvalidField."""
    model, stream = (find_field(body, content_type, name) for name in ("model", "stream"))
    if model is None:
        raise InvalidField("model", "is required, as a form field")
    is_stream = stream is not None and body[stream].lower() == b"true"
    return RequestSummary(check_model_name(body[model].decode("utf-8", "replace")), body, is_stream)


def _without_cache_markers(prompt: bytes) -> bytes:
    """Remove each `cache_control` member and one comma beside it."""
    if prompt.rfind(b'"cache_control"') < 0:  # twice as fast as `find` on English text
        return prompt
    parts, start = [], 0
    for found in _matches(_CACHE_CONTROL, b'"cache_control"', prompt):
        before = prompt[start : found.start()]
        parts.append(before if found[1] else before.rstrip().removesuffix(b","))
        start = found.end()
    return b"".join([*parts, prompt[start:]]) if parts else prompt


def _matches(pattern: re.Pattern[bytes], opening: bytes, prompt: bytes) -> Iterator[re.Match[bytes]]:
    """Yield the matches of a pattern that starts with `opening`. Several times faster than `finditer`."""
    at = 0
    for _ in range(_MAX_CUTS):
        if (at := prompt.find(opening, at)) < 0:
            return
        if found := pattern.match(prompt, at):
            yield found
        at = found.end() if found else at + len(opening)


def _can_continue(route: Route, fields: Fields, *, has_limit: bool) -> bool:
    names = {name for name in fields.keys() - REWRITTEN_FIELDS if is_set(fields, name)}
    if not request_continues(names) or value_of(fields, "n", int) not in (None, 1):
        return False
    if route is COMPLETIONS:  # without max_tokens, the server's default would count from the continuation's start
        return bytes(memoryview(fields.get("prompt", Raw()))[:1]) == b'"' and has_limit
    if route is not CHAT or len(fields.get("messages", Raw())) > _MAX_MESSAGES_BYTES:
        return False
    try:
        return request_continues(names, _MESSAGES.decode(fields["messages"])[-1].role)
    except msgspec.DecodeError, UnicodeDecodeError, LookupError:
        return False


class RerunNeeded(Exception):
    """After a failover, the new server restarted the response instead of continuing it. The caller should rerun the whole request."""


class StreamComplete(Exception):
    """Signals that no failover is needed, because the client had received all output before the worker died.

    `lacks_done` is true if the gateway must still send the stream's closing `[DONE]` event.
    """

    def __init__(self, *, lacks_done: bool) -> None:
        super().__init__()
        self.lacks_done = lacks_done


class StreamFailover:
    """Records the stream events sent to one client, so that a retry on another worker sends the client no duplicates."""

    __slots__ = ("_format", "_log", "_received_tokens", "_sent_tokens", "_splice", "can_continue")

    def __init__(self, stream_format: StreamFormat, *, can_continue: bool) -> None:
        self._format = stream_format
        self._log = SentLog()
        self._splice: Splice | None = None
        self._received_tokens = self._sent_tokens = 0  # by the workers' count, which includes tokens without text
        self.can_continue = can_continue

    def sent_text(self) -> tuple[str, int]:
        """Return the text that the client already has and its token count, or ("", 0) if a new worker cannot continue from it.

        Raises StreamComplete if the client already has the whole response.
        """
        if not self._log or self._format is not StreamFormat.OPENAI:
            return "", 0
        events = self._log.read()
        sent = self._sent_choices(events)
        if events.endswith(DONE) or sent.has_usage:
            raise StreamComplete(lacks_done=not events.endswith(DONE))
        text = sent.plain_text if self.can_continue else ""
        return (text, sent.tokens) if text and _is_unicode(text) else ("", 0)

    def accept(self, chunk: HttpChunk) -> bytes:
        """Record a chunk of a worker's stream, and return the events that the client has not received yet.

        Raises RerunNeeded or ApiError if the output after a failover does not match what the client already has.
        """
        if chunk.status and self._log:
            self._splice = self._new_splice(is_continuation=chunk.is_continuation)
        self._received_tokens += chunk.tokens
        events = chunk.body
        if self._splice is not None:
            try:
                events = self._splice.filter(events)
            except Diverged:
                raise self._diverged() from None
        if events and self._received_tokens > self._sent_tokens:
            self._sent_tokens = self._received_tokens
        self._log.add(events)
        return events

    def check_complete(self) -> None:
        """After a failover, check that the new worker's finished stream caught up with the output that the client already had.

        Raises RerunNeeded or ApiError if it ended too early.
        """
        try:
            if self._splice is not None:
                self._splice.check_complete()
        except Diverged:
            raise self._diverged() from None

    def _new_splice(self, *, is_continuation: bool) -> Splice:
        if self._format is not StreamFormat.OPENAI:
            return EventsRerun(self._log.read())
        sent = self._sent_choices(self._log.read())
        self._received_tokens = sent.tokens if is_continuation else 0
        return ChoicesContinuation(sent) if is_continuation else ChoicesRerun(sent)

    def _sent_choices(self, events: bytes) -> SentChoices:
        sent = SentChoices(events)
        sent.tokens = max(sent.tokens, self._sent_tokens)
        return sent

    def _diverged(self) -> Exception:
        if isinstance(self._splice, ChoicesContinuation):
            self.can_continue = False
            return RerunNeeded()
        why = "the worker was lost, and a rerun produced different output; send the request again, or set a seed to make reruns repeatable"
        return ApiError(502, "server_error", "generation_interrupted", why)


def _is_unicode(text: str) -> bool:
    """Return whether `text` can be encoded as UTF-8, which is required to resume a response from it after a failover.

    Encoding fails if the stream was cut between the halves of a UTF-16 surrogate pair.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
