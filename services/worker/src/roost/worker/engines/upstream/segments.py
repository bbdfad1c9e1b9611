"""Join several calls to llama.cpp into one response. No IO.

Each call, or *segment*, has a limit on its tokens, so that it keeps to its part of the KV cache. Most responses end in their first segment.
One that reaches the limit is *paused*, and goes on as after a failover:

- A *continuation* has the text so far in its prompt. Half a tool call cannot be continued, so tool calls are held back until their
  segment has ended well, and are otherwise generated again.
- A *rerun* is for a request that cannot be continued. It starts again with the same seed, and must repeat what the client has received.
  If it does not, the response ends where it was paused.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from roost.cluster.values import table
from roost.cluster.worker_state import PromptCacheMiss
from roost.relay.json_fields import Fields, raw
from roost.relay.routes import StreamFormat
from roost.relay.sent_log import SentLog
from roost.relay.splice import ChoicesRerun, Diverged, EventsRerun, SentChoices, Splice
from roost.relay.sse import split_events, write_event
from roost.worker.engines.seeds import token_seed
from roost.worker.engines.upstream.continuation import continue_chat, continue_prompt
from roost.worker.engines.upstream.errors import is_client_error
from roost.worker.engines.upstream.generation_body import LIMIT_FIELDS, GenerationBody
from roost.worker.engines.upstream.segment_events import (
    Totals,
    has_reached,
    is_opening,
    is_text,
    joined_whole,
    text_of_events,
    text_of_whole,
    without_stop_prefix,
)
from roost.worker.engines.upstream.sse import StreamBroken, StreamParser, token_count

MAX_RETRIES: Final = 3  # after errors that are not the request's fault
MAX_INFLATION: Final = 1.1
TEMPLATE_TOKENS: Final = 16  # that a chat template may put around the output so far
# llama.cpp fails every running request for these, whichever has caused them.
_SHARED_ERRORS: Final = ("Context size has been exceeded", "failed to process speculative batch")
# A quote inside a JSON string is escaped, so generated text cannot match these.
_HELD_FROM: Final = (b'"tool_calls"', b'"finish_reason":"', b'"stop":true')


class SegmentedResponse:
    """The state of one response across its segments. Call `begin` for each, and pass the server's output through `feed` or `take_whole`.

    - `seed` is used if the request has none, so that a rerun repeats itself.
    - `is_read_live`: the client gets a stream's events as they come. Otherwise they are all held back.
    """

    def __init__(self, request: GenerationBody, seed: int, *, can_continue: bool, is_read_live: bool) -> None:
        self.request = request
        self.kept_tokens = 0  # of the output, which the next segment's prompt ends with
        self.generated_tokens = 0  # how far the response had come; the rest is generated again
        self.prompt_tokens: int | None = None  # of the next segment, once they have been counted
        self.may_grow = True  # false once a larger cache has been refused for the next segment
        self.may_evict = False  # true once it need not ask for a larger cache before it evicts another conversation
        self.cache_miss: PromptCacheMiss | None = None
        self.is_paused = False
        self.is_over = False  # it has ended although its segment has not
        self.has_failed = False  # the pause is for an error
        self.broken: StreamBroken | None = None  # an error to pass on
        self.timings: object = None  # of the present segment alone
        self._seed = request.seed
        self._own_seed = seed if request.prompts == 1 else None  # with one seed, equal prompts would get equal choices
        self._can_continue = can_continue
        self._holds_all = not is_read_live or request.prompts > 1
        self._content = self._reasoning = ""
        self._sent = SentLog()
        self._totals = Totals()
        self._ending = b""  # the events with which the last segment would have ended the response
        self._whole: dict[str, Any] = {}  # or that response, if it is not streamed
        self._retries = 0
        self._max_tokens = 0
        self._is_first = self._is_last = True
        self._may_be_damaged = False
        self._parser = StreamParser(StreamFormat.OPENAI)
        self._rerun: Splice | None = None
        self._held: list[bytes] = []

    # --- requests ---

    @property
    def has_sent(self) -> bool:
        """Whether a part of the stream has been passed on."""
        return bool(self._sent)

    @property
    def continued_text(self) -> str:
        """The text that the next segment's prompt must end with, or "" if the segment starts from the beginning."""
        return self._content or self._reasoning

    @property
    def tokens_left(self) -> int:
        """The limit for the rest of the response, or 0 if there is none."""
        return max(1, self.request.max_tokens - self.kept_tokens) if self.request.max_tokens else 0

    def prompt_fields(self) -> Fields:
        """Return the fields of the next segment's request, apart from its limit and seed."""
        fields = dict(self.request.fields)
        if self.continued_text and self.request.is_chat:
            continue_chat(fields, self._content, self._reasoning)
        elif self.continued_text:
            continue_prompt(fields, self._content)
        return fields

    def record_count(self, prompt_tokens: int) -> None:
        """Record the length of the next segment's prompt. That shows how much output was dropped as part of a call or stop string.

        Output that becomes many more tokens than the model generated, such as invalid UTF-8, would be another context. If the client has
        none of it yet, the response starts over, and its prompt must be counted again.
        """
        self.prompt_tokens = prompt_tokens
        if not (self.continued_text and self._totals.prompt_tokens):
            return
        output_tokens = prompt_tokens - self._totals.prompt_tokens
        if output_tokens > MAX_INFLATION * self.kept_tokens + TEMPLATE_TOKENS and not self._sent:
            self.start_over()
        elif self.request.has_tools or self.request.stop_strings:
            self.kept_tokens = max(0, min(self.kept_tokens, output_tokens))

    def record_prefix(self, timings: Mapping[str, Any]) -> None:
        """Take the timings of a call that has computed the start of the prompt, so that the response does not count it as cached."""
        self._totals.prefix = self._totals.prefix or timings

    def start_over(self) -> None:
        """Make this and all later segments reruns, because the server cannot continue the output."""
        self._can_continue = False
        self._content = self._reasoning = ""
        self.kept_tokens = 0
        self.prompt_tokens = None

    def begin(self, max_tokens: int, *, is_last: bool, may_be_damaged: bool = False) -> Fields:
        """Begin a segment of at most `max_tokens`, or 0 for the request's own limit. Return the fields of its request.

        After the last segment, reaching the limit ends the response. `may_be_damaged`: its KV cache is from a file, so errors are retried.
        """
        self._max_tokens = max_tokens
        self._is_last = is_last
        self._may_be_damaged = may_be_damaged
        self._parser = StreamParser(StreamFormat.OPENAI)
        self._held = []
        self._rerun = None
        self.is_paused = self.has_failed = False
        self.timings = None
        if self._sent and not self.continued_text:
            sent = b"".join(event for event, data in split_events(self._sent.read()) if data is None or not is_opening(data))
            self._rerun = EventsRerun(sent) if self.request.is_native else ChoicesRerun(SentChoices(sent))

        fields = self.prompt_fields()
        if self._seed is None and not is_last:
            self._seed = self._own_seed
        if self._seed is not None and self._seed != self.request.seed:
            fields["seed"] = raw(self._seed)
        if self._seed is not None and self.kept_tokens:  # or it would draw the same random numbers again
            fields["seed"] = raw(token_seed(self._seed, self.kept_tokens))
        limit = max_tokens or (self.tokens_left if self.kept_tokens else 0)
        if limit:
            fields = {name: value for name, value in fields.items() if name not in LIMIT_FIELDS}
            fields["n_predict"] = raw(limit)
        return fields

    # --- streams ---

    def feed(self, data: bytes, *, is_end: bool) -> bytes:
        """Take the next bytes of a segment's stream, and return the events to pass on."""
        parser = self._parser
        events = parser.feed(data) if data else b""
        if is_end and not parser.broken:
            events += parser.feed(b"")
        self.timings = parser.timings
        try:
            passed = self._pass_or_hold(events if self._is_unchanged else self._rewritten(events))
            if parser.broken:
                self._stream_failed(parser.broken)
            elif is_end or parser.is_over:
                passed += self._end_stream()
        except Diverged:
            self.is_over = True
            if not self._ending:
                self.broken = StreamBroken("the response was interrupted, and a rerun produced different output")
            return self._ending
        return passed

    @property
    def _is_unchanged(self) -> bool:
        return self._is_first and not self._totals.prefix

    def _rewritten(self, events: bytes) -> bytes:
        """Make a later segment's events those of the whole response."""
        kept = []
        for event, data in split_events(events):
            if data is None:
                kept.append(event)
            elif self._is_first or not (self._sent and is_opening(data)):
                kept.append(write_event(self._totals.applied(data, self.kept_tokens) if self.request.is_single else data))
        return b"".join(kept)

    def _pass_or_hold(self, events: bytes) -> bytes:
        if self._is_last:
            return self._send(events)
        if not (self._held or self._holds_all or any(mark in events for mark in _HELD_FROM)):
            return self._send(events)
        parts = [event + b"\n\n" for event in events.split(b"\n\n")[:-1]]
        if self._held or self._holds_all:
            self._held += parts
            return b""
        first = next(at for at, event in enumerate(parts) if any(mark in event for mark in _HELD_FROM))
        if first and b'"tool_calls":' not in parts[first] and is_text(parts[first - 1]):
            first -= 1  # with its finish reason, llama.cpp sends text that may be the start of a tag
        self._held = parts[first:]
        return self._send(b"".join(parts[:first]))

    def _send(self, events: bytes) -> bytes:
        if self._rerun is not None:
            events = self._rerun.filter(events)
        if self._is_first and not self._sent:
            self._totals.identify(events)
        self._sent.add(events)
        return events

    def _end_stream(self) -> bytes:
        held, self._held = b"".join(self._held), []
        events = [data for _, data in split_events(held) if data is not None]
        if self._is_last or not has_reached(events, self._max_tokens, 0 if self._is_first else self.kept_tokens):
            passed = self._send(held)
            if self._rerun is not None:
                self._rerun.check_complete()
            return passed
        with suppress(Diverged):  # it has not come as far as the last segment
            self._ending = held if self._rerun is None else self._rerun.filter(held)
        self._pause(self.kept_tokens + self._max_tokens)
        self._keep_sent_text(self.generated_tokens - sum(map(is_text, held.split(b"\n\n"))))
        return b""

    def _stream_failed(self, error: StreamBroken) -> None:
        if not self._retries_after(str(error)):
            self.broken = error
            return
        self._keep_sent_text(None)
        self.generated_tokens = max(self.generated_tokens, self.kept_tokens)

    def _keep_sent_text(self, tokens: int | None) -> None:
        """Have the next segment continue from what the client has. That is `tokens`, or else one for each event."""
        if not self._can_continue:
            return
        sent = text_of_events(self._sent.read())
        if sent is None:
            self.start_over()
            return
        self._content, self._reasoning, events = sent
        if not self.continued_text:
            self.kept_tokens = 0
        else:
            self.kept_tokens = max(self.kept_tokens, events) if tokens is None else tokens

    # --- responses that are not streamed ---

    def take_whole(self, status: int, body: bytes) -> bytes:
        """Take a segment's response that is not a stream, such as an error. Return the response to pass on, unless `is_paused`."""
        if status != 200:
            self._call_failed(status, body[:2000].decode(errors="replace"))
            return body
        try:
            response = msgspec.json.decode(body)
        except (ValueError, RecursionError):
            return body
        results = [each for each in (response if isinstance(response, list) else [response]) if isinstance(each, dict)]
        is_single = self.request.is_single and isinstance(response, dict)
        self.timings = dict(table(response.get("timings"))) if is_single else None
        is_reached = not self._is_last and has_reached(results, self._max_tokens, 0)
        if is_single and not self._is_unchanged:
            response = self._totals.applied(response, self.kept_tokens)
            if self.continued_text:
                response = joined_whole(self._whole, response, self._content, self._reasoning)
            body = msgspec.json.encode(response)
        if is_reached:
            self._pause(self.kept_tokens + self._max_tokens)
            if self._can_continue:
                self._keep_whole_text(response)
        return body

    def _keep_whole_text(self, response: dict[str, Any]) -> None:
        self._whole = response
        content, self._reasoning = text_of_whole(response, self.request.fields)
        self._content = without_stop_prefix(content, self.request.stop_strings)
        self.kept_tokens = self.generated_tokens if self.continued_text else 0

    def _call_failed(self, status: int, message: str) -> None:
        if status >= 500 and self._retries_after(message):
            return
        if self.continued_text:
            self.start_over()
            self.is_paused = True
        elif self._sent:
            self.broken = StreamBroken(f"status {status} while the response went on: {message[:500]}")

    # --- pauses ---

    def _retries_after(self, message: str) -> bool:
        """Pause the response if an error is not its own fault, and return whether it did."""
        is_shared = any(phrase in message for phrase in _SHARED_ERRORS)
        if self._retries >= MAX_RETRIES or not (is_shared or (self._may_be_damaged and not is_client_error(message))):
            return False
        self._retries += 1
        self.is_paused = self.has_failed = True
        self._is_first = self._is_first and not self._sent
        self.prompt_tokens = None
        return True

    def _pause(self, generated_tokens: int) -> None:
        self._totals.add(table(self.timings), self.kept_tokens)
        self.generated_tokens = max(generated_tokens, self.kept_tokens + token_count(table(self.timings).get("predicted_n"), 0))
        self.is_paused = self.may_grow = True
        self._is_first = False
        self.prompt_tokens = None
