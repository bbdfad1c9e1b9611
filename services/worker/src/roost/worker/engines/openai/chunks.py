"""Read the text, token ids and counts in the events of a completion. No IO."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from roost.relay.logprobs import MIN_LOGPROB, from_completion_logprobs
from roost.relay.prompt_reuse import UNKNOWN_REUSE, PromptReuse
from roost.relay.routes import StreamFormat
from roost.worker.engines.upstream.sse import Event, StreamParser, prompt_reuse, prompt_token_s, token_count

_LENGTH: Final = ("length", "max_tokens", "max_length", "model_length")  # servers' finish reasons for reaching max_tokens


@dataclass(frozen=True, slots=True)
class Chunk:
    """One parsed event of a model server's completion stream. Every field is optional; -1 means an unknown count or id."""

    text: str = ""
    id: int = -1
    finish_reason: str = ""
    prompt_tokens: int = -1
    completion_tokens: int = -1
    is_done: bool = False
    prefill_done: int = 0
    prefill_total: int = 0  # tokens; not 0 only in an event that reports prefill progress
    prefill_cached: int = 0  # the part of `prefill_done` that came from the prefix cache
    delta: str = ""  # a JSON object with a chat delta's fields other than the text
    prompt_token_s: float = 0.0  # prefill time per token, if the server has a prefix cache and reports timings
    reuse: PromptReuse = UNKNOWN_REUSE


class ChunkParser(StreamParser):
    """Collects the events of a completion as chunks."""

    def __init__(self) -> None:
        super().__init__(StreamFormat.OPENAI)
        self._chunks: list[Chunk] = []

    def take(self) -> list[Chunk]:
        """Remove and return the chunks that have been parsed."""
        chunks, self._chunks = self._chunks, []
        return chunks

    def feed_whole(self, body: bytes) -> None:
        """Parse a response that was not streamed: a JSON object, or JSON lines that the server did not label as such."""
        try:
            json.loads(body)
        except ValueError, RecursionError:
            self.feed(body)
        else:
            self.feed(body.strip().translate(None, b"\r\n"))
        self.feed(b"")

    def _output(self, event: Event, data: bytes) -> bytes:  # noqa: ARG002
        # -Infinity is the logprob of an impossible token.
        chunk = _chunk(json.loads(data.decode("utf-8", "replace"), parse_constant=lambda _: MIN_LOGPROB))
        self._chunks.append(chunk)
        self.is_over = chunk.is_done
        return data


def _chunk(event: Mapping[str, object]) -> Chunk:
    if isinstance(progress := event.get("prompt_progress"), dict):
        prefill_done, prefill_total, prefill_cached = (max(0, token_count(progress.get(name))) for name in ("processed", "total", "cache"))
        return Chunk(prefill_done=prefill_done, prefill_total=prefill_total, prefill_cached=prefill_cached)
    if "tokens_predicted" in event:
        return _llama_chunk(event)
    choices = event.get("choices")
    choice = choices[0] if isinstance(choices, list) and choices and isinstance(choices[0], dict) else {}
    reason = choice.get("finish_reason")
    finish_reason = reason.lower() if isinstance(reason, str) else ""
    text, delta = _text_and_delta(choice)
    usage = event.get("usage")
    counts = usage if isinstance(usage, dict) else {}
    return Chunk(
        text=text,
        delta=delta,
        finish_reason="length" if finish_reason in _LENGTH else finish_reason,
        prompt_tokens=token_count(counts.get("prompt_tokens")),
        completion_tokens=token_count(counts.get("completion_tokens")),
        reuse=prompt_reuse(usage, event.get("timings")) if usage or "timings" in event else UNKNOWN_REUSE,
        prompt_token_s=prompt_token_s(event.get("timings")),
    )


def _llama_chunk(event: Mapping[str, object]) -> Chunk:
    """Parse an event of llama-server's native /completion. Each has one token with its id, except the last, which has none."""
    ids, text = event.get("tokens"), event.get("content")
    is_last = event.get("stop") is True
    reason = "length" if event.get("stop_type") == "limit" else "stop"
    return Chunk(
        text=text if isinstance(text, str) else "",
        id=token_count(ids[-1]) if isinstance(ids, list) and ids else -1,
        delta="" if is_last else _delta({}, event.get("completion_probabilities")),
        finish_reason=reason if is_last else "",
        prompt_tokens=token_count(event.get("tokens_evaluated")),
        completion_tokens=token_count(event.get("tokens_predicted")),
        is_done=is_last,
        reuse=prompt_reuse(None, event.get("timings")) if is_last else UNKNOWN_REUSE,
        prompt_token_s=prompt_token_s(event.get("timings")),
    )


def _text_and_delta(choice: Mapping[str, object]) -> tuple[str, str]:
    """Return a choice's text, and its other delta fields as JSON. A non-streaming response has `message` instead of `delta`."""
    payload, logprob_fields = choice["delta"] if "delta" in choice else choice.get("message"), choice.get("logprobs")
    reported = logprob_fields if isinstance(logprob_fields, dict) else {}
    if not isinstance(payload, dict):
        text = choice.get("text")
        return text if isinstance(text, str) else "", _delta({}, reported.get("content") or from_completion_logprobs(reported))
    more = {name: value for name, value in payload.items() if name not in ("role", "content") and value}
    return _joined(payload.get("content")), _delta(more, reported.get("content"))


def _joined(content: object) -> str:
    """Return the text of a `content` value, which some servers send as a list of parts."""
    parts = content if isinstance(content, list) else [{"text": content}]
    texts = [part.get("text") for part in parts if isinstance(part, dict)]
    return "".join(text for text in texts if isinstance(text, str))


def _delta(other: Mapping[str, object], logprobs: object) -> str:
    """Encode a chunk's non-text output, such as tool calls, and its logprobs as one JSON object. Return "" if it has neither."""
    likely = {"logprobs": logprobs} if isinstance(logprobs, list) and logprobs else {}
    return json.dumps({**other, **likely}) if other or likely else ""
