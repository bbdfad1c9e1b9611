"""What the events of a completion say, as OpenAI-compatible servers send them, and the bytes that need tidying before. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from roost.worker.engines import logprobs

DONE: Final = "[DONE]"
MAX_EVENT_BYTES: Final = 4 * 1024 * 1024  # far beyond any token, and below what would hurt the worker
MAX_TOKENS_TOLD: Final = 2**31 - 1  # what a count on the wire holds
FEW_TOKENS: Final = 32
LONGEST_READING_MS: Final = 3_600_000

_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_ERROR_FIELD: Final = re.compile(rb"(?m)^error:")  # llama-server before autumn 2025; the standard would have it ignored
_BARE_OBJECT: Final = re.compile(rb"(?m)^(?=\{)")  # a line of JSON without "data:", as servers of JSON lines and breaking ones send
_EVENT_END: Final = re.compile(rb"\r\n\r\n|\n\n|\r\r|\n\r\n")
_TEXT_EVENTS: Final = ("", "message", "completion")
_LENGTH: Final = ("length", "max_tokens", "max_length", "model_length")  # reasons of various servers for an end by max_tokens
_BROKEN: Final = (
    "error", "abort", "aborted", "cancelled", "canceled", "timeout", "network_error", "insufficient_system_resource", "unload",
)  # fmt: skip  # reasons that say that the text is not whole


@dataclass(frozen=True, slots=True)
class Chunk:
    """What one event of a completion says; every part may be absent (-1: no count, no id). `error` is the server's own sentence.

    `read` of `of` tokens of the prompt have been read, where `of` is not 0, and `kept` of them were known before. `delta` is what a chat
    API says beside the text, a JSON object. `prompt_token_s` is what reading one of them took, where the server keeps prompts' beginnings
    and tells.
    """

    text: str = ""
    id: int = -1
    finish_reason: str = ""
    prompt_tokens: int = -1
    completion_tokens: int = -1
    is_done: bool = False
    error: str = ""
    read: int = 0
    of: int = 0
    kept: int = 0
    delta: str = ""
    prompt_token_s: float = 0.0


class EventTooLong(ValueError):
    """An event that does not end."""


class Tidy:
    """Passes whole lines on, in the form in which a reader of server-sent events takes them; bounds what one event may take.

    The mark that some editors and frameworks put at the beginning of a stream goes, "error:" lines become error events, and objects
    that stand alone on a line become data.
    """

    def __init__(self) -> None:
        self._rest = b""
        self._event_bytes = 0
        self._has_begun = False

    def feed(self, block: bytes) -> bytes:
        """The lines that became whole. Raises EventTooLong."""
        held = self._rest + block
        if not self._has_begun:
            if len(held) < len(_BYTE_ORDER_MARK) and _BYTE_ORDER_MARK.startswith(held):
                self._rest = held
                return b""
            self._has_begun, held = True, held.removeprefix(_BYTE_ORDER_MARK)
        end = max(held.rfind(b"\n"), held.rfind(b"\r")) + 1
        lines, self._rest = held[:end], held[end:]
        self._count(lines)
        return _tidied(lines)

    def end(self) -> bytes:
        """What is left when the stream ends: the last event, also where its blank line is missing."""
        return _tidied(self._rest) + b"\n\n"

    def _count(self, lines: bytes) -> None:
        ends = [found.end() for found in _EVENT_END.finditer(lines)]
        self._event_bytes = len(lines) - ends[-1] if ends else self._event_bytes + len(lines)
        if self._event_bytes + len(self._rest) > MAX_EVENT_BYTES:
            raise EventTooLong(f"an event of more than {MAX_EVENT_BYTES} bytes")


def _tidied(lines: bytes) -> bytes:
    return _BARE_OBJECT.sub(b"data: ", _ERROR_FIELD.sub(b"event: error\ndata:", lines))


def read_event(name: str, said: str) -> tuple[Chunk, ...]:
    """The chunks in one event named `name` ("" where it has no name); none where it says nothing of the text."""
    data = said.strip()
    if not data:
        return ()
    if data == DONE:
        return (Chunk(is_done=True),)
    event = _json(data)
    if event is None and "\n" in data:  # events that no blank line keeps apart: each line is one
        return tuple(chunk for line in data.split("\n") for chunk in read_event(name, line))
    if name == "error":
        return (Chunk(error=error_text(data if event is None else event)),)
    if not isinstance(event, dict):
        problem = "JSON" if event is None else "an object"
        return (Chunk(error=f"an event that is not {problem}: {data[:120]}"),) if name in _TEXT_EVENTS else ()
    return (_chunk(event),)


def _json(data: str) -> object | None:
    try:
        value: object = json.loads(data, parse_constant=lambda _: logprobs.MIN_LOGPROB)  # -Infinity, of a token that cannot come
    except (ValueError, RecursionError):
        return None
    return value


def _chunk(event: Mapping[str, object]) -> Chunk:
    if event.get("error") or event.get("object") == "error" or event.get("error_code"):
        return Chunk(error=error_text(event))
    if isinstance(progress := event.get("prompt_progress"), dict):
        read, of, kept = (max(0, _count(progress.get(name))) for name in ("processed", "total", "cache"))
        return Chunk(read=read, of=of, kept=kept)
    if "tokens_predicted" in event:
        return _llama_chunk(event)
    if "choices" not in event and (event.get("message") or event.get("detail")):  # an error that does not call itself one
        return Chunk(error=error_text(event))
    choices = event.get("choices")
    choice = choices[0] if isinstance(choices, list) and choices and isinstance(choices[0], dict) else {}
    reason = choice.get("finish_reason")
    finish_reason = reason.lower() if isinstance(reason, str) else ""
    text, delta = _said(choice)
    if choice.get("error") or finish_reason in _BROKEN:
        return Chunk(error=error_text(choice) if choice.get("error") else f'the text ended for the reason "{finish_reason}"')
    usage = event.get("usage")
    counts = usage if isinstance(usage, dict) else {}
    return Chunk(
        text=text,
        delta=delta,
        finish_reason="length" if finish_reason in _LENGTH else finish_reason,
        prompt_tokens=_count(counts.get("prompt_tokens")),
        completion_tokens=_count(counts.get("completion_tokens")),
        prompt_token_s=prompt_token_s(event),
    )


def _llama_chunk(event: Mapping[str, object]) -> Chunk:
    """An event of llama-server's own /completion, which tells ids: one token each, but for the last one, which repeats nothing."""
    ids, text = event.get("tokens"), event.get("content")
    is_last = event.get("stop") is True
    return Chunk(
        text=text if isinstance(text, str) else "",
        id=_count(ids[-1]) if isinstance(ids, list) and ids else -1,
        delta="" if is_last else logprobs.merge_delta({}, event.get("completion_probabilities")),
        finish_reason=("length" if event.get("stop_type") == "limit" else "stop") if is_last else "",
        prompt_tokens=_count(event.get("tokens_evaluated")),
        completion_tokens=_count(event.get("tokens_predicted")),
        is_done=is_last,
        prompt_token_s=prompt_token_s(event),
    )


def prompt_token_s(event: Mapping[str, object]) -> float:
    """By llama-server's `timings`. A few tokens take as long as one, so they say nothing."""
    timings = event.get("timings")
    if not isinstance(timings, dict) or _count(timings.get("cache_n")) < 0 or _count(timings.get("prompt_n")) < FEW_TOKENS:
        return 0.0
    milliseconds = timings.get("prompt_ms")
    if isinstance(milliseconds, bool) or not isinstance(milliseconds, int | float) or not 0 < milliseconds < LONGEST_READING_MS:
        return 0.0
    return milliseconds / 1000 / _count(timings["prompt_n"])


def _said(choice: Mapping[str, object]) -> tuple[str, str]:
    """The text of a completion, or of a chat; and what a chat says beside it, as JSON. An answer that is no stream has a message."""
    said, likely = choice["delta"] if "delta" in choice else choice.get("message"), choice.get("logprobs")
    told = likely if isinstance(likely, dict) else {}
    if not isinstance(said, dict):
        text = choice.get("text")
        return text if isinstance(text, str) else "", logprobs.merge_delta(
            {}, told.get("content") or logprobs.from_completion_logprobs(told)
        )
    more = {name: value for name, value in said.items() if name not in ("role", "content") and value}
    return _joined(said.get("content")), logprobs.merge_delta(more, told.get("content"))


def _joined(content: object) -> str:
    """The text of a content, which some servers send in parts."""
    parts = content if isinstance(content, list) else [{"text": content}]
    texts = [part.get("text") for part in parts if isinstance(part, dict)]
    return "".join(text for text in texts if isinstance(text, str))


def _count(value: object) -> int:
    """A count of tokens, or -1 for whatever is none."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= MAX_TOKENS_TOLD:
        return -1
    return int(value) if value == int(value) else -1


def error_text(answer: object) -> str:
    """The sentence in an error answer, whichever of the usual shapes it has."""
    if isinstance(answer, dict):
        inner = answer.get("error", answer)
        if isinstance(inner, dict):
            inner = inner.get("message") or inner.get("detail") or inner
        return str(inner)[:500]
    return str(answer)[:500]
