"""Read the stream of one call to llama.cpp: count its tokens, and hold back the events that a pause would have to take back. No IO."""

from collections.abc import Mapping
from typing import Any, Final

from roost.cluster.values import table
from roost.relay.json_fields import Fields, raw, value_of
from roost.relay.routes import StreamFormat
from roost.relay.sse import split_events, write_event
from roost.worker.engines.upstream.generation_body import GenerationBody
from roost.worker.engines.upstream.segment_events import ENDINGS, is_opening, is_text, without_timings
from roost.worker.engines.upstream.sse import StreamBroken, StreamParser, token_count

MIN_TIMED_TOKENS: Final = 16  # fewer say little about the server's speed
CHARACTER_TOKENS: Final = 4  # at most, of one character
# A quote inside a JSON string is escaped, so generated text cannot match these.
_CALL: Final = b'"tool_calls":'
_LOGPROBS: Final = b'"logprobs":{'
_DETAILS: Final = b'"__verbose":'
_STOPPED: Final = b'"finish_reason":"stop"'
_PROGRESS: Final = b'"prompt_progress":'


class SegmentStream:
    """With `is_counted`, the server is asked for its counts in each event. An event may stand for several tokens, so its own are no guide.

    It is also asked for the progress of its prefill, because it notices a closed connection only when it has something to send.
    The client sees neither unless it has asked too. `prompt_tokens` is 0 until the server has said it.

    `may_withhold`: the call has stop strings, so the server may keep the text of its last tokens. It still sends their ids and logprobs.
    Those must not arrive twice if the tokens are generated again, so `feed` delays all events after the last output that has a count.
    Such a chat names its matched stop string in `stop_reason`, as on vLLM. llama.cpp has that only in its `verbose` details.
    """

    def __init__(self, request: GenerationBody, *, is_counted: bool, may_withhold: bool = False) -> None:
        self.is_counted = is_counted
        self.timings: Mapping[str, Any] | None = None
        self.prefill_timings: Mapping[str, Any] = {}  # of a prefill that is under way
        self.prompt_tokens = 0
        self.output_tokens = 0  # of the longest choice
        self.tokens_per_s = 0.0
        self.holds_tool_call = False
        self.began_with_text = False
        self.tokens_before_call = 0  # the output up to the last event before a tool call
        self._awaits_text = self._awaits_call = is_counted and request.is_chat
        self._hides_timings = is_counted and not value_of(request.fields, "timings_per_token", bool)
        self._hides_progress = is_counted and not value_of(request.fields, "return_progress", bool)
        self._hides_details = may_withhold and request.is_chat and request.is_stream and not value_of(request.fields, "verbose", bool)
        self._stopped = _STOPPED
        self._may_withhold = may_withhold
        self._shown_tokens = 0  # at the last output, or -1 if the server has counted none
        self._delayed: list[bytes] = []
        self._parser = StreamParser(StreamFormat.OPENAI)
        self._held: list[bytes] = []

    @property
    def is_over(self) -> bool:
        return self._parser.is_over

    @property
    def broken(self) -> StreamBroken | None:
        return self._parser.broken

    @property
    def held(self) -> bytes:
        return b"".join(self._held)

    @property
    def withheld_tokens(self) -> int:
        """The tokens after the last output, whose text the server may have kept because it could begin a stop string."""
        if not self._may_withhold or self._shown_tokens < 0:
            return 0
        return self.output_tokens - self._shown_tokens

    @property
    def delayed(self) -> bytes:
        """The events that `feed` has not returned yet. At the stream's end, they include its ending."""
        return self._as_asked(b"".join(self._delayed)).replace(_STOPPED, self._stopped)

    def request_fields(self) -> Fields:
        """Return the fields to add to the call's request."""
        wanted = {"timings_per_token": self._hides_timings, "return_progress": self._hides_progress, "verbose": self._hides_details}
        return {name: raw(True) for name, is_added in wanted.items() if is_added}

    def feed(self, data: bytes, *, is_end: bool) -> bytes:
        """Take the next bytes, and return their whole events as the client has asked for them."""
        parser = self._parser
        events = parser.feed(data) if data else b""
        if is_end and not parser.broken:
            events += parser.feed(b"")
        if _PROGRESS in events:
            events = self._read_progress(events)
        if self._hides_details and _DETAILS in events:
            events = self._read_details(events)
        if self._awaits_text:
            self._find_first_text(events)
        if self._awaits_call and _CALL in events:
            self._find_first_call(events)
        if parser.timings is not self.timings and isinstance(parser.timings, dict):
            self.count(parser.timings)
        if self._may_withhold:
            events = self._up_to_last_output(events)
        return self._as_asked(events)

    def _as_asked(self, events: bytes) -> bytes:
        return without_timings(events) if self._hides_timings else events

    def _up_to_last_output(self, events: bytes) -> bytes:
        passed = []
        for event, data in split_events(events):
            if not self._delayed and data is not None and is_opening(data) and _LOGPROBS not in event:
                passed.append(event)
                continue
            self._delayed.append(event)
            if data is None or not (_CALL in event or is_text(event)):
                continue
            tokens = token_count(table(data.get("timings")).get("predicted_n"))
            if tokens > 0 or self._shown_tokens <= 0:  # a server that never counts must still stream
                self._shown_tokens = tokens
                passed += self._delayed
                self._delayed = []
        return b"".join(passed)

    def count(self, timings: Mapping[str, Any]) -> None:
        """Take llama.cpp's latest timings."""
        self.timings = timings
        output_tokens = token_count(timings.get("predicted_n"), 0)
        if not output_tokens:
            return
        self.output_tokens = max(self.output_tokens, output_tokens)
        self.prompt_tokens = token_count(timings.get("cache_n"), 0) + token_count(timings.get("prompt_n"), 0)
        speed = timings.get("predicted_per_second")
        if output_tokens >= MIN_TIMED_TOKENS and isinstance(speed, float):
            self.tokens_per_s = speed

    def _find_first_text(self, events: bytes) -> None:
        for event, data in split_events(events):
            if data is not None and (_CALL in event or is_text(event)):
                most_tokens = 1 if event.isascii() else CHARACTER_TOKENS
                self.began_with_text = 0 < token_count(table(data.get("timings")).get("predicted_n")) <= most_tokens
                self._awaits_text = False
                return

    def _find_first_call(self, events: bytes) -> None:
        self._awaits_call = False
        self.tokens_before_call = self.output_tokens
        for event, data in split_events(events):
            if _CALL in event:
                return
            self.tokens_before_call = token_count(table(table(data).get("timings")).get("predicted_n"), self.tokens_before_call)

    def _read_details(self, events: bytes) -> bytes:
        kept = []
        for event, data in split_events(events):
            if data is None or "__verbose" not in data:
                kept.append(event)
                continue
            if word := table(data.pop("__verbose")).get("stopping_word"):
                self._stopped = b'%s,"stop_reason":%s' % (_STOPPED, bytes(raw(word)))
            kept.append(write_event(data))
        return b"".join(kept)

    def _read_progress(self, events: bytes) -> bytes:
        kept = []
        timings = self.timings
        for event, data in split_events(events):
            progress = table(table(data).get("prompt_progress"))
            if not progress:  # some builds give the counts of the slot's last request with it
                timings = table(table(data).get("timings")) or timings
            else:
                self.prompt_tokens = token_count(progress.get("total"), 0)
                self.prefill_timings = {"cache_n": progress.get("cache"), "prompt_ms": progress.get("time_ms")}
            if not (progress and self._hides_progress):
                kept.append(event)
        self._parser.timings = timings
        return b"".join(kept)

    # --- holding back ---

    def split(self, events: bytes, *, passes_calls: bool) -> bytes:
        """Return the events that may be passed on. Hold back the rest: all from the response's ending, or from a tool call."""
        marks = ENDINGS if passes_calls else (_CALL, *ENDINGS)
        if self._held:
            return self.hold_all(events)
        if not any(mark in events for mark in marks):
            return events
        parts = [event + b"\n\n" for event in events.split(b"\n\n")[:-1]]
        first = next(at for at, event in enumerate(parts) if any(mark in event for mark in marks))
        self.holds_tool_call = _CALL in parts[first] and not passes_calls
        if first and not self.holds_tool_call and is_text(parts[first - 1]):
            first -= 1  # with its finish reason, llama.cpp sends text that may be the start of a tag
        self._held = parts[first:]
        return b"".join(parts[:first])

    def hold_all(self, events: bytes) -> bytes:
        """Hold back all of the events, and return none."""
        self._held.append(events)
        return b""

    def hold_first(self, events: bytes) -> bytes:
        """Hold back events that `split` has just returned, and return none."""
        self._held.insert(0, events)
        return b""

    def take_held(self) -> bytes:
        held = self.held
        self._held = []
        self.holds_tool_call = False
        return held
