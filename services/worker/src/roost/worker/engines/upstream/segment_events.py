"""Read and rewrite llama.cpp's events and responses for `SegmentedResponse`: those of chats, completions and its own routes. No IO."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from roost.cluster.values import table
from roost.relay.splice import SentChoices, choices_of
from roost.relay.sse import split_events
from roost.worker.engines.upstream.sse import prefill_s, token_count

_IDENTITY: Final = ("id", "created")
_PROMPT_TIMINGS: Final = ("cache_n", "prompt_n", "prompt_ms", "prompt_per_token_ms", "prompt_per_second")
_SUMMED_TIMINGS: Final = ("predicted_ms", "draft_n", "draft_n_accepted")
_TEXT_FIELDS: Final = ("content", "reasoning_content", "text")
# A quote inside a JSON string is escaped, so generated text cannot match these.
_TIMINGS: Final = b',"timings":{'
ENDINGS: Final = (b'"finish_reason":"', b'"stop":true')

_Object = dict[str, Any]


class SentText(NamedTuple):
    """The text of a stream so far, and the number of events that had any."""

    content: str
    reasoning: str
    events: int


class Totals:
    """What the earlier segments of a response add to the counts of the present one."""

    def __init__(self) -> None:
        self._identity: _Object = {}
        self._prompt: _Object = {}  # the first segment's timings
        self._sums: dict[str, float] = {}
        self.prefix: Mapping[str, Any] = {}  # the timings of the first call that computed a start of the prompt before the first segment
        self.prefix_s = 0.0  # of all such calls

    @property
    def prompt_tokens(self) -> int:
        """The length of the request's own prompt, or 0 if no segment has ended."""
        return token_count(self._prompt.get("cache_n"), 0) + token_count(self._prompt.get("prompt_n"), 0)

    @property
    def was_mostly_computed(self) -> bool:
        """Whether a segment has ended, and the first found less than half of its prompt in the cache."""
        return token_count(self._prompt.get("prompt_n"), 0) > token_count(self._prompt.get("cache_n"), 0)

    def identify(self, events: bytes) -> None:
        """Take the response's id from its first events."""
        for _, data in split_events(events):
            if data is not None:
                self._identity = {name: data[name] for name in _IDENTITY if name in data}
                return

    def add_prefix(self, timings: Mapping[str, Any]) -> None:
        """Count a call that has computed a start of the prompt, and no output."""
        self.prefix = self.prefix or timings
        self.prefix_s += prefill_s(timings)

    def add(self, timings: Mapping[str, Any], kept_tokens: int) -> None:
        """Count a segment that has ended. Its prompt had `kept_tokens` of earlier output."""
        self._prompt = self._prompt or self._prompt_of(timings, kept_tokens)
        if not kept_tokens:
            self._sums.clear()
        for name in _SUMMED_TIMINGS:
            if isinstance(timings.get(name), int | float):
                self._sums[name] = self._sums.get(name, 0) + timings[name]

    def applied(self, data: _Object, kept_tokens: int) -> _Object:
        """Give a later segment's event or response the id and the counts of the whole response."""
        data |= {name: value for name, value in self._identity.items() if name in data}
        if "tokens_predicted" in data:
            data["tokens_predicted"] = token_count(data["tokens_predicted"], 0) + kept_tokens
        if "tokens_evaluated" in data:
            data["tokens_evaluated"] = self.prompt_tokens or max(1, token_count(data["tokens_evaluated"], 0) - kept_tokens)
        timings = data.get("timings")
        if not isinstance(timings, dict) or not timings:
            return data
        timings |= self._prompt or self._prompt_of(timings, kept_tokens)
        self._add_output(timings, kept_tokens)
        if isinstance(usage := data.get("usage"), dict):
            cached = token_count(timings.get("cache_n"), 0)
            prompt = cached + token_count(timings.get("prompt_n"), 0)
            output = token_count(usage.get("completion_tokens"), 0) + kept_tokens
            usage |= {"prompt_tokens": prompt, "completion_tokens": output, "total_tokens": prompt + output}
            if "prompt_tokens_details" in usage:
                usage["prompt_tokens_details"] = {"cached_tokens": cached}
        return data

    def _prompt_of(self, timings: Mapping[str, Any], kept_tokens: int) -> _Object:
        own = _own_prompt(timings, kept_tokens)
        if not (own and self.prefix):
            return own
        cached = token_count(own.get("cache_n"), 0)
        own["cache_n"] = min(cached, token_count(self.prefix.get("cache_n"), 0))
        computed = own["prompt_n"] = max(1, token_count(own.get("prompt_n"), 0) + cached - own["cache_n"])
        if seconds := prefill_s(own) + self.prefix_s:
            own |= {"prompt_ms": 1000 * seconds, "prompt_per_token_ms": 1000 * seconds / computed, "prompt_per_second": computed / seconds}
        return own

    def _add_output(self, timings: _Object, kept_tokens: int) -> None:
        if not kept_tokens:
            return
        tokens = timings["predicted_n"] = token_count(timings.get("predicted_n"), 0) + kept_tokens
        for name, earlier in self._sums.items():
            timings[name] = timings.get(name, 0) + earlier
        if milliseconds := timings.get("predicted_ms"):
            timings["predicted_per_token_ms"] = milliseconds / tokens
            timings["predicted_per_second"] = 1000 * tokens / milliseconds


def _own_prompt(timings: Mapping[str, Any], kept_tokens: int) -> _Object:
    """Return a segment's timings of the prompt, without the earlier output in it."""
    own = {name: timings[name] for name in _PROMPT_TIMINGS if name in timings}
    if own and kept_tokens:
        tokens = max(1, token_count(own.get("cache_n"), 0) + token_count(own.get("prompt_n"), 0) - kept_tokens)
        own["cache_n"] = min(token_count(own.get("cache_n"), 0), tokens)
        own["prompt_n"] = tokens - own["cache_n"]
    return own


def is_opening(data: _Object) -> bool:
    """Return whether an event only announces a response: it has the role, or the prefill's progress."""
    if "prompt_progress" in data:
        return True
    deltas = [table(choice.get("delta")) for choice in choices_of(data)]
    return bool(deltas) and all("role" in delta and not any(map(delta.get, (*_TEXT_FIELDS, "tool_calls"))) for delta in deltas)


def is_text(event: bytes) -> bool:
    """Return whether an event carries generated text, and nothing that ends the response."""
    for _, data in split_events(event.rstrip(b"\n") + b"\n\n"):
        if data is None or data.get("stop") is True or any(choice.get("finish_reason") for choice in choices_of(data)):
            return False
        holders = [data, *choices_of(data), *(table(choice.get("delta")) for choice in choices_of(data))]
        return any(holder.get(name) for holder in holders for name in _TEXT_FIELDS)
    return False


def split_at_ending(events: bytes) -> tuple[bytes, bytes]:
    """Return the events before the first that ends the response, and the rest."""
    start = 0
    for event in events.split(b"\n\n"):
        if any(mark in event for mark in ENDINGS):
            break
        start += len(event) + 2
    return events[:start], events[start:]


def counts_at_limit(results: Sequence[_Object]) -> tuple[int, int] | None:
    """Return the prompt and output tokens of a call whose last events or results say that a choice ran into a limit. Else return None.

    Of several choices, llama.cpp may count only the first. The counts are then -1, as they are if it gives none.
    """
    choices = [choice for each in results for choice in choices_of(each)]
    endings = [choice["finish_reason"] for choice in choices if choice.get("finish_reason")]
    endings += [each["stop_type"] for each in results if each.get("stop_type")]
    if not {"length", "limit"} & set(endings):
        return None
    timings = [table(each["timings"]) for each in results if each.get("timings")]
    if len(endings) > 1 or not timings:
        return -1, -1
    last = timings[-1]
    return token_count(last.get("cache_n"), 0) + token_count(last.get("prompt_n"), 0), token_count(last.get("predicted_n"), 0)


def without_timings(events: bytes) -> bytes:
    """Remove the timings from all events but those that end a choice or count its usage. A text cannot match these, as it has no quote."""
    kept = []
    for event in events.split(b"\n\n"):
        start = event.rfind(_TIMINGS)
        is_final = start < 0 or b'"finish_reason":"' in event or b'"usage":' in event or b'"stop":true' in event
        kept.append(event if is_final else event[:start] + event[event.index(b"}", start) + 1 :])
    return b"\n\n".join(kept)


def text_of_events(events: bytes) -> SentText | None:
    """Return the text of a stream with one choice, or None if it has more than that, such as a tool call."""
    sent = SentChoices(events)
    if sent.calls or not sent.fields.keys() <= {(0, name) for name in _TEXT_FIELDS}:
        return None
    if sent.fields:
        content = sent.fields.get((0, "content")) or sent.fields.get((0, "text"), "")
        return SentText(content, sent.fields.get((0, "reasoning_content"), ""), sent.tokens)
    pieces = [data["content"] for _, data in split_events(events) if data is not None and isinstance(data.get("content"), str)]
    return SentText("".join(pieces), "", len(list(filter(None, pieces))))
