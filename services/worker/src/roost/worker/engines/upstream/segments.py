"""Join several calls to llama.cpp into one response. No IO.

Most responses are one call, or *segment*, whose tokens are counted as they stream. One that is *paused*, because the KV cache is full or
must grow, goes on as after a failover:

- A *continuation* has the text so far in its prompt. Half a tool call cannot be continued, so a call is passed on only once it has been
  promised its space. Until then it is held back, and a pause means that it is generated again.
- A *rerun* starts again with the same seed, and must repeat what the client has received. It is for a request with its own seed, which
  is continued only if the rerun differs. It is also the last resort for what cannot be continued, which then ends where it was paused.

A stream that ends at a limit with stop strings may need one more segment, its `Tail`, which is also a continuation or a rerun.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, Protocol

import msgspec

from roost.cluster.values import table
from roost.cluster.worker_state import PromptCacheMiss
from roost.relay.json_fields import Fields, raw, value_of
from roost.relay.splice import ChoicesRerun, Diverged, EventsRerun, SentChoices, Splice
from roost.relay.sse import split_events, write_event
from roost.relay.stream_rules import SentLog
from roost.worker.conversations.returns import ConversationUse
from roost.worker.engines.seeds import token_seed
from roost.worker.engines.upstream.continuation import continue_chat, continue_prompt
from roost.worker.engines.upstream.errors import is_client_error
from roost.worker.engines.upstream.generation_body import LIMIT_FIELDS, GenerationBody
from roost.worker.engines.upstream.segment_events import Totals, counts_at_limit, is_opening, is_text, text_of_events
from roost.worker.engines.upstream.segment_stream import SegmentStream
from roost.worker.engines.upstream.sse import StreamBroken
from roost.worker.engines.upstream.tail import Tail
from roost.worker.engines.upstream.whole_response import WholeResponse
from roost.worker.kvcache.admission import Allowance, Recovery

MAX_RETRIES: Final = 3  # after errors that are not the request's fault
MAX_INFLATION: Final = 1.1
TEMPLATE_TOKENS: Final = 16  # that a chat template may put around the output so far
# llama.cpp fails every running request for these, whichever has caused them.
_SHARED_ERRORS: Final = ("Context size has been exceeded", "Invalid input batch", "failed to process speculative batch")
_CONTEXT_SLACK: Final = 2  # llama.cpp ends a response this many tokens before its context's end, at most
_UNLIMITED: Final = Allowance(0, 0)
# A native event's `tokens` show whether a rerun is the same. Its text also depends on the stop strings, and its logprobs on rounding.
_UNCOMPARED_NATIVE_FIELDS: Final = frozenset({"content", "completion_probabilities"})


class CallSpace(Protocol):
    """A call's part of the KV cache."""

    @property
    def allowance(self) -> Allowance:
        """The terms of the call."""

    def record_progress(self, prompt_tokens: int, output_tokens: int, tokens_per_s: float) -> None:
        """Take the server's counts so far, and its speed if that is known, else 0.0."""

    def start_tool_call(self, *, is_awaited: bool) -> bool:
        """Return whether the tool call that has begun is sure to have its space. If not, ask again later.

        `is_awaited`: a client waits for the call's events until then.
        """

    def can_go_on(self, prompt_tokens: int, output_tokens: int) -> bool:
        """Return whether a further call would get more space than this one, which has reached its limit with these counts."""


class SegmentedResponse:
    """The state of one response across its segments. Call `begin` for each, and pass the server's output through `feed` or `take_whole`.

    - `seed` is used if the request has none, so that a rerun repeats itself.
    - `is_read_live`: the client gets a stream's events as they come. Otherwise it sees nothing before the end.
    - `prefers_rerun`: a continuation would change the output.
    """

    def __init__(self, request: GenerationBody, seed: int, *, can_continue: bool, is_read_live: bool, prefers_rerun: bool = False) -> None:
        self.request = request
        self.kept_tokens = 0  # of the output, which the next segment's prompt ends with
        self.generated_tokens = 0  # how far the response had come; the rest is generated again
        self.prompt_tokens: int | None = None  # of the next segment, once they have been counted
        self.may_grow = True  # false once a larger cache has been refused for the next segment
        self.may_evict = False  # true once it need not ask for a larger cache before it evicts another conversation
        self.starts_tool_call = False  # the next segment does, and asks for the space
        self.use: ConversationUse | None = None  # known from its first attempt to get a slot
        self.cache_miss: PromptCacheMiss | None = None
        self.exact_fields: Fields | None = None  # replace those of the next continuation
        self.began_with_text = False  # its first token was text, with no tag before it
        self.is_failover = False  # the request is a chat whose last message is what another worker has generated
        self.is_paused = False
        self.awaits_tail = False  # the pause is only for the call that generates its tail
        self.is_over = False  # it has ended, whether or not its segment has
        self.has_failed = False  # the pause is for an error
        self.broken: StreamBroken | None = None  # an error to pass on
        self.whole: bytes | None = None  # the response, if it has been made from a stream
        self._seed = request.seed
        self._own_seed = seed if request.prompts == 1 else None  # with one seed, equal prompts would get equal choices
        self._can_continue = can_continue
        self._prefers_rerun = prefers_rerun
        self._sent_tokens = 0  # at the furthest pause, for a continuation after a rerun that differs
        self._is_read_live = is_read_live
        self._content = self._reasoning = ""
        self._sent = SentLog()
        self._joined: WholeResponse | None = None
        self._totals = Totals()
        self._ending = b""  # the events with which the last segment would have ended the response
        self._retries = 0
        self._is_first = True
        self._tail: Tail | None = None
        self._may_be_damaged = False
        self._space: CallSpace | None = None
        self._allowance = _UNLIMITED
        self._stream = SegmentStream(request, is_counted=False)
        self._rerun: Splice | None = None
        self._has_call_space = False

    # --- requests ---

    @property
    def has_sent(self) -> bool:
        """Whether a part of the stream has been passed on."""
        return bool(self._sent) and self._joined is None

    @property
    def has_begun(self) -> bool:
        """Whether an earlier segment has generated anything."""
        return bool(self.generated_tokens or self._sent)

    @property
    def timings(self) -> object:
        """llama.cpp's last timings of the present segment alone."""
        return self._stream.timings

    @property
    def earlier_prefill_s(self) -> float:
        """The part of the response's prefill time that llama.cpp has reported for earlier calls."""
        return self._totals.prefix_s

    @property
    def context_tokens(self) -> int:
        """The prompt and output of the present segment."""
        return self._stream.prompt_tokens + self._stream.output_tokens

    @property
    def recovery(self) -> Recovery:
        if self._can_continue:
            # A rerun is promised twice the space that it has lost, so that it gets further each time.
            return Recovery.RERUN if self._prefers_rerun and self.generated_tokens else Recovery.CONTINUE
        return Recovery.NONE if self._is_read_live else Recovery.RERUN

    @property
    def continued_text(self) -> str:
        """The text that the next segment's prompt must end with, or "" if the segment starts from the beginning."""
        return self._content or self._reasoning

    @property
    def sent_text(self) -> tuple[str, str]:
        """The content and the reasoning from which the next segment continues."""
        return self._content, self._reasoning

    @property
    def tokens_left(self) -> int:
        """The limit for the rest of the response, or 0 if there is none."""
        limit = self.request.max_tokens if self._tail is None else self._tail.tokens
        return max(1, limit - self.kept_tokens) if limit else 0

    def prompt_fields(self) -> Fields:
        """Return the fields of the next segment's request, apart from its limit and seed."""
        if self.exact_fields is not None:
            return dict(self.exact_fields)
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
        if output_tokens > MAX_INFLATION * self.kept_tokens + TEMPLATE_TOKENS and not self.has_sent:
            self.start_over()
        elif self._tail is None and (self.request.has_tools or self.request.stop_strings):
            self.kept_tokens = max(0, min(self.kept_tokens, output_tokens))

    def record_prefix(self, timings: Mapping[str, Any]) -> None:
        """Take the timings of a call that has computed the start of the prompt, so that the response does not count it as cached."""
        self._totals.add_prefix(timings)

    def start_over(self) -> None:
        """Make this and all later segments reruns, because the server cannot continue the output."""
        self._can_continue = False
        self.exact_fields = None
        self._content = self._reasoning = ""
        self.kept_tokens = 0
        self.prompt_tokens = None
        if self._joined is not None and self._tail is None:
            self._joined, self._sent = WholeResponse(self.request), SentLog()

    def begin(self, space: CallSpace | None, *, may_be_damaged: bool = False) -> Fields:
        """Begin a segment, and return the fields of its request.

        `space` is None if the server manages its KV cache itself. `may_be_damaged`: that is from a file, so errors are retried.
        """
        request = self.request
        allowance = _UNLIMITED if space is None else space.allowance
        self._space, self._allowance = space, allowance
        self._may_be_damaged = may_be_damaged
        if allowance.is_watched and not request.is_stream and self._joined is None:
            self._joined = WholeResponse(request)
        is_streamed = request.is_stream or self._joined is not None
        may_withhold = is_streamed and request.is_single and self._tail is None and request.may_withhold
        is_counted = allowance.is_watched or self._joined is not None or may_withhold or self._tail is not None
        self._stream = SegmentStream(request, is_counted=is_counted, may_withhold=may_withhold)
        self._has_call_space = not allowance.is_watched and allowance.is_last
        self._rerun = None
        self.is_paused = self.awaits_tail = self.has_failed = self.starts_tool_call = False
        if self._sent and not self.continued_text:
            sent = b"".join(event for event, data in split_events(self._sent.read()) if data is None or not is_opening(data))
            self._rerun = EventsRerun(sent, _UNCOMPARED_NATIVE_FIELDS) if request.is_native else ChoicesRerun(SentChoices(sent))
        else:
            self._ending = b""
        if self._seed is None and (is_counted or not allowance.is_last):
            self._seed = self._own_seed
        return self._segment_fields()

    def _segment_fields(self) -> Fields:
        fields = self.prompt_fields() | self._stream.request_fields()
        if self._joined is not None:
            fields |= {"stream": raw(True), "stream_options": raw({"include_usage": True})}
        if self._tail is not None:
            del fields["stop"]
        if self._seed is not None and self._seed != self.request.seed:
            fields["seed"] = raw(self._seed)
        if self._seed is not None and self.kept_tokens:  # or it would draw the same random numbers again
            fields["seed"] = raw(token_seed(self._seed, self.kept_tokens))
        must_repeat = self._prefers_rerun or (self._tail is not None and not self.continued_text)
        if must_repeat and self._totals.was_mostly_computed:  # a cached prompt is rounded differently
            fields["cache_prompt"] = raw(False)
        has_other_limit = self.kept_tokens or self._tail is not None
        limit = self._allowance.max_tokens or (self.tokens_left if has_other_limit else 0)
        if limit:
            fields = {name: value for name, value in fields.items() if name not in LIMIT_FIELDS}
            fields["n_predict"] = raw(limit)
        return fields

    def move_to(self, space: CallSpace) -> None:
        """Count a segment that has stalled in the space of the retry that takes it over."""
        self._space = space

    # --- streams ---

    def feed(self, data: bytes, *, is_end: bool) -> bytes:
        """Take the next bytes of a segment's stream, and return the events to pass on."""
        stream = self._stream
        events = stream.feed(data, is_end=is_end)
        if self._space is not None and stream.prompt_tokens and self._allowance.is_watched:
            self._space.record_progress(stream.prompt_tokens, stream.output_tokens, stream.tokens_per_s)
        try:
            passed = self._pass_or_hold(self._rewritten(events))
            if stream.broken:
                self._stream_failed(stream.broken)
            elif is_end or stream.is_over:
                passed += self._end_stream()
        except Diverged:
            if self._prefers_rerun and self._can_continue:
                self._continue_instead()
                return b""
            if self._tail is not None:
                return self._end_tail(self._tail, b"")
            self.is_over = True
            if not self._ending:
                self.broken = StreamBroken("the KV cache could not hold the response, and a rerun produced different output")
            return self._ending
        return passed

    def interrupt(self) -> None:
        """Pause a segment whose call has been closed, unless that had ended."""
        if self.is_paused or self.is_over or self.broken or self._stream.is_over:
            return
        if not self._stream.output_tokens:
            self.is_paused = True
            self.record_prefix(self._stream.prefill_timings)
            return
        self._pause_stream()

    @property
    def _is_unchanged(self) -> bool:
        return self._is_first and not self._totals.prefix

    def _rewritten(self, events: bytes) -> bytes:
        """Make a later segment's events those of the whole response."""
        if self._is_unchanged:
            return events
        kept = []
        for event, data in split_events(events):
            if data is None:
                kept.append(event)
            elif self._is_first or not (self._sent and is_opening(data)):
                kept.append(write_event(self._totals.applied(data, self.kept_tokens) if self.request.is_single else data))
        return b"".join(kept)

    def _pass_or_hold(self, events: bytes) -> bytes:
        """Pass on what a pause could not take back."""
        stream = self._stream
        if not self.request.is_single:  # only a rerun that nobody has seen the start of can help it
            return self._send(events) if self._is_read_live else stream.hold_all(events)
        if self._tail is not None:
            return stream.hold_all(events if self._rerun is None else self._rerun.filter(events))
        if self._allowance.is_last and not stream.is_counted:
            return self._send(events)
        passed = stream.split(events, passes_calls=self._has_call_space and self._joined is None)
        if stream.holds_tool_call and not self._has_call_space and self._space is not None:
            is_promised = self._space.start_tool_call(is_awaited=self._is_read_live and self._can_continue)
            self._has_call_space = is_promised or self.recovery is Recovery.NONE  # holding it would not make that continuable
            if self._has_call_space and self._joined is None:
                passed += stream.split(stream.take_held(), passes_calls=True)
        if passed and 0 < self.tokens_left <= stream.output_tokens:  # after a pause, a call must have a token left to generate
            return stream.hold_first(passed)
        return self._send(passed)

    def _send(self, events: bytes) -> bytes:
        if self._rerun is not None:
            events = self._rerun.filter(events)
        if self._is_first and not self._sent:
            self._totals.identify(events)
        self._sent.add(events)
        if self._joined is None:
            return events
        self._joined.add(events)
        return b""

    def _end_stream(self) -> bytes:
        stream = self._stream
        if self._tail is not None:
            if self._rerun is not None:
                self._rerun.check_complete()
            return self._end_tail(self._tail, stream.take_held())
        delayed = self._rewritten(stream.delayed)
        last_events = stream.held + delayed
        results = [data for _, data in split_events(last_events) if data is not None]
        if self._must_go_on(results):
            with suppress(Diverged):  # it has not come as far as the last segment
                self._ending = last_events if self._rerun is None else self._rerun.filter(last_events)
            self._pause_stream()
            return b""
        if stream.withheld_tokens and counts_at_limit(results) is not None:
            return self._pause_for_tail(delayed)
        return self._finish(stream.take_held() + delayed)

    def _finish(self, last_events: bytes) -> bytes:
        passed = self._send(last_events)
        if self._rerun is not None:
            self._rerun.check_complete()
        if self._joined is not None:
            self.is_over = True
            self.whole = self._joined.encode(self._content if self._tail is None else self._tail.continued_text)
            self.broken = None if self.whole else StreamBroken("the stream ended before the response was complete")
        return passed

    def _pause_for_tail(self, delayed: bytes) -> bytes:
        """Pause a segment that has ended with the events `delayed`, and return the output before them."""
        stream = self._stream
        passed = self._send(stream.take_held())
        own_events = delayed if self._rerun is None else self._rerun.filter(delayed)
        self._totals.identify(own_events)
        self._tail = Tail(self.kept_tokens + stream.output_tokens, own_events, self._content, self.request.stop_strings)
        if value_of(self.request.fields, "temperature", float) == 0 and not self.continued_text:
            self._prefers_rerun = True  # a continuation may split the text into other tokens, and then end differently
        self._pause()
        self._keep_sent_text(self._tail.tokens - stream.withheld_tokens)
        self.awaits_tail = True
        return passed

    def _end_tail(self, tail: Tail, generated: bytes) -> bytes:
        self._rerun = None
        self.is_over = True
        return self._finish(tail.last_events(generated))

    def _must_go_on(self, results: list[dict[str, Any]]) -> bool:
        """Return whether a segment has ended at the limit of its space rather than the request's, and the next would get more."""
        allowance, stream = self._allowance, self._stream
        if allowance.is_last or self._space is None or (counts := counts_at_limit(results)) is None:
            return False
        prompt_tokens = stream.prompt_tokens or self.prompt_tokens or 0
        output_tokens = stream.output_tokens
        if min(counts) < 0:
            output_tokens = max(output_tokens, allowance.max_tokens or allowance.context - prompt_tokens)
        is_full = 0 < allowance.max_tokens <= output_tokens or prompt_tokens + output_tokens >= allowance.context - _CONTEXT_SLACK
        if not is_full or 0 < self.tokens_left <= output_tokens:  # another limit, such as one on the time, has ended it
            return False
        stream.output_tokens = output_tokens
        return self._space.can_go_on(prompt_tokens, output_tokens)

    def _stream_failed(self, error: StreamBroken) -> None:
        if not self._retries_after(str(error)):
            self.broken = error
        elif self._stream.output_tokens:
            self._pause_stream()
        else:
            self._keep_sent_text(None)
            self.generated_tokens = max(self.generated_tokens, self.kept_tokens)

    def _continue_instead(self) -> None:
        """Pause a rerun that differs from what the client has, and continue from that."""
        self._prefers_rerun = False
        self._pause()
        self._keep_sent_text(self._sent_tokens)
        self.generated_tokens = self.kept_tokens

    def _pause_stream(self) -> None:
        stream = self._stream
        tokens = self.kept_tokens + stream.output_tokens
        self._pause()
        if self._tail is not None:  # nothing of it has been sent, so it begins again
            return
        if stream.holds_tool_call and (stream.tokens_before_call or self.kept_tokens):
            unsent_tokens = stream.output_tokens - stream.tokens_before_call
        else:
            unsent_tokens = stream.withheld_tokens + sum(map(is_text, stream.held.split(b"\n\n")))
        stream.take_held()
        self._keep_sent_text(tokens - unsent_tokens)

    def _keep_sent_text(self, tokens: int | None) -> None:
        """Have the next segment continue or repeat what the client has. That is `tokens`, or else one for each event."""
        sent = text_of_events(self._sent.read()) if self._can_continue else None
        if sent is None:
            self.start_over()
            return
        if not (self.continued_text or self._sent_tokens):
            self.began_with_text = self._stream.began_with_text
        if self._prefers_rerun:
            self._sent_tokens = max(self._sent_tokens, sent.events if tokens is None else tokens)
            return
        self.exact_fields = None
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
        except ValueError, RecursionError:
            return body
        results = [each for each in (response if isinstance(response, list) else [response]) if isinstance(each, dict)]
        self._stream.count(dict(table(results[0].get("timings"))) if results else {})
        if self._must_go_on(results):
            self._pause()
            self.start_over()
        elif self.request.is_single and isinstance(response, dict) and not self._is_unchanged:
            body = msgspec.json.encode(self._totals.applied(response, 0))
        return body

    def _call_failed(self, status: int, message: str) -> None:
        if status >= 500 and self._retries_after(message):
            return
        if self.continued_text:
            self.start_over()
            self.is_paused = True
        elif self.has_sent:
            self.broken = StreamBroken(f"status {status} while the response went on: {message[:500]}")

    # --- pauses ---

    def _retries_after(self, message: str) -> bool:
        """Pause the response if an error is not its own fault, and return whether it did."""
        if self._space is None:  # the worker can make no room on such a server
            return False
        is_shared = any(phrase in message for phrase in _SHARED_ERRORS)
        if self._retries >= MAX_RETRIES or not (is_shared or (self._may_be_damaged and not is_client_error(message))):
            return False
        self._retries += 1
        self.is_paused = self.has_failed = True
        self._is_first = self._is_first and not self._sent
        self.prompt_tokens = None
        return True

    def _pause(self) -> None:
        self._totals.add(table(self.timings), self.kept_tokens)
        self.generated_tokens = self.kept_tokens + self._stream.output_tokens
        self.is_paused = self.may_grow = True
        self._is_first = False
        self.prompt_tokens = None
