"""After a failover, join the new worker's stream to the output that the client has already received, or fail.

A *rerun* generates from the beginning: its output must repeat what the client received, and only the output after that is sent.
A *continuation* generates from the end of the text that the client received, and must not start the response again.
"""

import json
from collections import defaultdict, deque
from collections.abc import Iterator
from typing import Any, Final, Protocol

from roost.cluster.values import array
from roost.relay.sse import DONE, split_events, write_event

RESTART_CHARACTERS: Final = 24  # a continuation that repeats this much of the response's start is taken for a restart

_Key = tuple[object, ...]
_Object = dict[str, Any]
_STREAM_IDENTITY: Final = ("id", "created")
_CALL_IDENTITY: Final = ("id", "type")
# Fields of Anthropic's, the Responses API's and llama.cpp's events that differ between two runs of the same request.
_IDS: Final = frozenset({"id", "item_id", "call_id"})
_VOLATILE: Final = _IDS | {"created_at", "completed_at", "id_slot", "obfuscation", "timings", "usage"}


class Diverged(Exception):
    """After a failover, the new worker's output does not match the output that the client has already received."""


class Splice(Protocol):
    """Filters the new worker's stream after a failover, so that the client sees one continuous response."""

    def filter(self, events: bytes) -> bytes:
        """Return the new worker's events without the output that the client already has. Raises Diverged on a mismatch."""

    def check_complete(self) -> None:
        """Raise Diverged if the new worker's stream ended before reaching the point where the client's stream broke."""


class SentChoices:
    """The output that a client has received from an OpenAI stream, per choice and field (such as content or tool call arguments)."""

    def __init__(self, events: bytes) -> None:
        self.identity: _Object = {}
        self.has_usage = False
        self.tokens = 0
        self.calls: set[_Key] = set()
        pieces: defaultdict[_Key, list[str]] = defaultdict(list)
        for _, data in split_events(events):
            if data is None:
                continue
            self.identity = self.identity or {name: data[name] for name in _STREAM_IDENTITY if data.get(name)}
            self.has_usage = bool(data.get("usage")) and not data.get("choices")
            for choice in choices_of(data):
                self.calls.update(key for key, _ in _tool_calls(choice))
                outputs = list(_outputs(choice))
                if outputs:
                    self.tokens += 1
                for key, parent, name in outputs:
                    pieces[key].append(_as_text(parent[name]))
        self.fields = {key: "".join(texts) for key, texts in pieces.items()}

    @property
    def plain_text(self) -> str:
        """The text that the client has received, or "" if the client also received other output, such as a tool call."""
        return "".join(self.fields.values()) if self.fields.keys() in ({(0, "content")}, {(0, "text")}) else ""


class ChoicesRerun:
    """Drops already-sent output when an OpenAI stream is rerun after a failover. Compares text, so event boundaries may differ."""

    def __init__(self, sent: SentChoices) -> None:
        self._sent = sent
        self._matched = dict.fromkeys(sent.fields, 0)  # characters, of the fields that have not caught up

    def filter(self, events: bytes) -> bytes:
        passed = []
        for event, data in split_events(events):
            if data is None:
                if event == DONE:
                    self.check_complete()
                passed.append(event)
            elif choices := choices_of(data):
                if new := [choice for choice in choices if self._strip(choice)]:
                    passed.append(write_event({**data, **self._sent.identity, "choices": new}))
            elif data.get("usage") and not self._sent.has_usage:
                passed.append(write_event({**data, **self._sent.identity}))
        return b"".join(passed)

    @property
    def has_caught_up(self) -> bool:
        """Whether the rerun has repeated all that the client has."""
        return not self._matched

    def check_complete(self) -> None:
        if self._matched:
            raise Diverged

    def _strip(self, choice: _Object) -> bool:  # noqa: C901
        """Remove the output that the client already received from `choice`, in place. Return whether any new output remains."""
        index = choice.get("index") or 0
        # A token whose text is withheld for a stop string has only logprobs.
        is_new = bool(choice.get("logprobs")) and not any(key[0] == index for key in self._matched)
        for key, parent, name in list(_outputs(choice)):
            text = _as_text(parent[name])
            if key in self._matched:
                at, sent = self._matched[key], self._sent.fields[key]
                expected = sent[at : at + len(text)]
                if not text.startswith(expected) or (len(text) > len(expected) and not isinstance(parent[name], str)):
                    raise Diverged
                self._matched[key] += len(expected)
                if self._matched[key] == len(sent):
                    del self._matched[key]
                parent[name] = text = text[len(expected) :]
                if not text:
                    parent[name] = None if name == "finish_reason" else ""
                    if name not in ("finish_reason", "text"):
                        del parent[name]
            is_new = is_new or bool(text)
        if is_new and (any(key[0] == index for key in self._matched) or (index, "finish_reason") in self._sent.fields):
            raise Diverged
        for key, call in _tool_calls(choice):
            if key not in self._sent.calls:
                is_new = True
            else:
                for name in _CALL_IDENTITY:  # the client keeps the id that it was sent
                    call.pop(name, None)
        if any(key[0] == index for key in self._sent.fields):
            _delta(choice).pop("role", None)
        return is_new or "role" in _delta(choice)


class HeldRerun:
    """Holds back a rerun on its worker until it has repeated the plain `text` that the client has.

    The gateway then gets a rerun that is sure to match. If the rerun differs, the worker can still continue from the text instead.
    """

    def __init__(self, text: str, *, is_chat: bool) -> None:
        choice = {"delta": {"content": text}} if is_chat else {"text": text}
        self._comparison = ChoicesRerun(SentChoices(write_event({"choices": [choice]})))
        self._held: list[bytes] = []
        self.is_holding = True

    def release(self, events: bytes) -> bytes:
        """Take the next events. Return all events so far once they have caught up, and until then b"". Raises Diverged."""
        self._comparison.filter(events)
        self._held.append(events)
        if not self._comparison.has_caught_up:
            return b""
        held, self._held, self.is_holding = self._held, [], False
        return b"".join(held)


class ChoicesContinuation:
    """Relays an OpenAI stream after a failover, when the new worker continues from the text already sent. Keeps the response id.

    Output that repeats the start of the response is held back, in case the new worker has started over instead of continuing.
    """

    def __init__(self, sent: SentChoices) -> None:
        self._sent = sent
        self._start = sent.plain_text.lstrip()[:RESTART_CHARACTERS]
        self._text = ""
        self._buffered: list[bytes] = []

    def filter(self, events: bytes) -> bytes:
        is_over = False
        for event, data in split_events(events):
            if data is None:
                self._buffered.append(event)
                continue
            for choice in choices_of(data):
                _delta(choice).pop("role", None)
                is_over = is_over or bool(choice.get("finish_reason"))
                if self._start:
                    self._text += _as_text(_delta(choice).get("content") or choice.get("text") or "")
            self._buffered.append(write_event({**data, **self._sent.identity, **self._usage(data.get("usage"))}))
        if self._start:
            text = self._text.lstrip()
            if text.startswith(self._start):
                raise Diverged
            if self._start.startswith(text) and not is_over:
                return b""
            self._start = ""
        passed, self._buffered = b"".join(self._buffered), []
        return passed

    def check_complete(self) -> None:
        if self._buffered:
            raise Diverged

    def _usage(self, usage: object) -> _Object:
        """Correct the token usage after a failover: the new server counted the already-sent text as prompt, but it is output."""
        if not isinstance(usage, dict) or not all(type(usage.get(name)) is int for name in ("prompt_tokens", "completion_tokens")):
            return {}
        moved = min(self._sent.tokens, usage["prompt_tokens"])
        prompt_tokens = usage["prompt_tokens"] - moved
        usage = usage | {"prompt_tokens": prompt_tokens, "completion_tokens": usage["completion_tokens"] + moved}
        details = usage.get("prompt_tokens_details")
        if isinstance(details, dict) and type(details.get("cached_tokens")) is int:  # the cache may have come with the output
            usage["prompt_tokens_details"] = details | {"cached_tokens": min(details["cached_tokens"], prompt_tokens)}
        return {"usage": usage}


class EventsRerun:
    """Hides a failover from the client when an Anthropic or Responses API stream is restarted on another worker.

    Drops the events that the client already has, and rewrites the IDs in later events to match the original stream. The fields in
    `uncompared` may differ too.
    """

    def __init__(self, events: bytes, uncompared: frozenset[str] = frozenset()) -> None:
        self._volatile = _VOLATILE | uncompared
        self._expected = deque(data for _, data in split_events(events) if _is_output(data))
        self._ids: dict[bytes, bytes] = {}

    def filter(self, events: bytes) -> bytes:
        passed = []
        for event, data in split_events(events):
            if not self._expected:
                passed.append(event)
            elif _is_output(data):
                self._compare(self._expected.popleft(), data)
        result = b"".join(passed)
        for new, sent in self._ids.items():
            result = result.replace(new, sent)
        return result

    def check_complete(self) -> None:
        if self._expected:
            raise Diverged

    def _compare(self, sent: object, new: object) -> None:
        if isinstance(sent, dict) and isinstance(new, dict):
            for name in sent.keys() | new.keys():
                old_value, new_value = sent.get(name), new.get(name)
                if name not in self._volatile:
                    self._compare(old_value, new_value)
                elif name in _IDS and isinstance(old_value, str) and isinstance(new_value, str) and old_value != new_value:
                    self._ids[json.dumps(new_value).encode()] = json.dumps(old_value).encode()
        elif isinstance(sent, list) and isinstance(new, list) and len(sent) == len(new):
            for pair in zip(sent, new, strict=True):
                self._compare(*pair)
        elif sent != new:
            raise Diverged


def _is_output(data: _Object | None) -> bool:
    return data is not None and data.get("type") != "ping"


def choices_of(data: _Object) -> list[_Object]:
    return [choice for choice in array(data.get("choices")) if isinstance(choice, dict)]


def _delta(choice: _Object) -> _Object:
    delta = choice.get("delta")
    return delta if isinstance(delta, dict) else {}


def _tool_calls(choice: _Object) -> Iterator[tuple[_Key, _Object]]:
    for position, call in enumerate(array(_delta(choice).get("tool_calls"))):
        if isinstance(call, dict):
            yield (choice.get("index") or 0, "tool_calls", call.get("index", position)), call


def _outputs(choice: _Object) -> Iterator[tuple[_Key, _Object, str]]:
    """Find the generated output in one choice of an OpenAI stream event, such as its content or tool call arguments.

    Yield (key, parent, name) per non-empty field. The value is `parent[name]`, and `key` identifies the same field across events.
    """
    index, delta = choice.get("index") or 0, _delta(choice)
    yield from (((index, name), delta, name) for name, value in delta.items() if value and name not in ("role", "tool_calls"))
    for key, call in _tool_calls(choice):
        for kind, part in call.items():
            if isinstance(part, dict):
                yield from (((*key, kind, name), part, name) for name, value in part.items() if value)
    yield from (((index, name), choice, name) for name in ("text", "finish_reason") if choice.get(name))


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, sort_keys=True)
