"""Translate OpenAI's chat, completion and embedding responses into Ollama's. Times are Unix seconds. No IO."""

import json
import math
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

import msgspec
from msgspec import Raw, Struct

from roost.gateway.http.call import FullResponse
from roost.gateway.translation.from_chat import BadServerOutput, ChatOutput, TextPiece
from roost.gateway.translation.to_chat import Json
from roost.relay.sse import split_events
from roost.relay.vectors import shortened

_NO_TEXT: Final = TextPiece("", "", [])
KEEPALIVE_S: Final = 3.0  # between the empty lines that are sent while tool calls are buffered
_UNIT_TOLERANCE: Final = 1e-4  # a vector this close to length 1 keeps its bytes


class OllamaWriter:
    """Converts one OpenAI response to Ollama's format. Call `whole()`, or `feed()` per chunk and then `finish()`. All raise ApiError."""

    def __init__(self, model: str, request_id: str, started_at: float, *, is_chat: bool) -> None:
        self._model = self.sent_as = model  # the cluster's name may lack the client's ":latest"
        self._is_chat = is_chat
        self._output = ChatOutput(request_id)
        self._started_at = started_at
        self._first_event_at: float | None = None
        self._written_at = started_at

    def loaded(self, now: float) -> bytes:
        """Return Ollama's "model loaded" response, which answers a request that has no prompt."""
        return self._line(_NO_TEXT, now, [], done=True, done_reason="load")

    def unloaded(self, now: float) -> bytes:
        """Return Ollama's response to a request that has no prompt and sets `keep_alive` to 0."""
        return self._line(_NO_TEXT, now, [], done=True, done_reason="unload")

    def whole(self, response: FullResponse, now: float) -> bytes:
        """Translate a non-streamed OpenAI response into Ollama's format."""
        piece = self._output.read_whole(response)
        return self._line(piece, now, self._calls(), **self._summary(now))

    def feed(self, chunk: bytes, now: float) -> bytes:
        """Translate a chunk of OpenAI stream events into Ollama's JSON lines. Tool calls are buffered until the stream ends.

        Ollama's clients parse every line as JSON, so a line without text keeps the connection alive in place of an SSE comment.
        """
        pieces = [self._output.read(data) for _, data in split_events(chunk) if data is not None]
        if pieces and self._first_event_at is None:
            self._first_event_at = now
        pieces = [piece for piece in pieces if piece.text or piece.thinking or piece.logprobs]
        if not pieces and (chunk.startswith(b":") or (self._output.calls and now >= self._written_at + KEEPALIVE_S)):
            pieces = [_NO_TEXT]
        if pieces:
            self._written_at = now
        return b"".join([self._line(piece, now, [], done=False) for piece in pieces])

    def finish(self, now: float) -> bytes:
        """Return the JSON lines that end the Ollama stream, with any buffered tool calls and the final statistics."""
        if not self._output.finish_reason:
            raise BadServerOutput("ended its stream without a finish reason")
        calls = self._calls()
        return (self._line(_NO_TEXT, now, calls, done=False) if calls else b"") + self._line(_NO_TEXT, now, [], **self._summary(now))

    def _calls(self) -> list[Json]:
        return [
            {"id": call.id, "function": {"index": index, "name": call.name, "arguments": arguments}}
            for index, (call, arguments) in enumerate(self._output.complete_calls())
        ]

    def _line(self, piece: TextPiece, now: float, calls: list[Json], **more: object) -> bytes:
        thinking = {"thinking": piece.thinking} if piece.thinking else {}
        model = self._model if self._output.model in ("", self.sent_as) else self._output.model
        line: Json = {"model": model, "created_at": datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")}
        if self._is_chat:
            line["message"] = {"role": "assistant", "content": piece.text, **thinking, **({"tool_calls": calls} if calls else {})}
        else:
            line |= {"response": piece.text, **thinking}
        if piece.logprobs:
            line["logprobs"] = piece.logprobs
        return json.dumps(line | more, separators=(",", ":")).encode() + b"\n"

    def _summary(self, now: float) -> Json:
        """Return the token counts and durations for the last line of an Ollama response. Uses llama.cpp's timings if it sent any."""
        output = self._output
        first_at = self._started_at if self._first_event_at is None else self._first_event_at
        prefill_s, decode_s = (
            reported / 1000 if isinstance(reported := output.timings.get(name), int | float) and math.isfinite(reported) else measured
            for name, measured in (("prompt_ms", first_at - self._started_at), ("predicted_ms", now - first_at))
        )
        return {
            "done": True,
            "done_reason": output.finish_reason if output.finish_reason in ("length", "content_filter") else "stop",
            "total_duration": _nanoseconds(now - self._started_at),
            "load_duration": 0,
            "prompt_eval_count": output.tokens("prompt_tokens"),
            "prompt_eval_duration": _nanoseconds(prefill_s),
            "eval_count": output.tokens("completion_tokens"),
            "eval_duration": _nanoseconds(decode_s),
        }


class _EmbeddingRow(Struct):
    embedding: Raw
    index: int = 0


class _EmbeddingUsage(Struct):
    prompt_tokens: int | None = None


class _EmbeddingList(Struct):
    data: list[_EmbeddingRow]
    usage: _EmbeddingUsage | None = None


def embed_response(responses: Sequence[FullResponse], model: str, inputs: int, elapsed_s: float, dimensions: int = 0) -> bytes:
    """Build the /api/embed response, with each vector normalized to unit length. Raises BadServerOutput."""
    vectors, tokens = _vectors(responses, inputs, dimensions, normalize=True)
    durations = {"total_duration": _nanoseconds(elapsed_s), "load_duration": 0}
    return msgspec.json.encode({"model": model, "embeddings": vectors, **durations, "prompt_eval_count": tokens})


def single_embedding_response(response: FullResponse, dimensions: int = 0) -> bytes:
    """Return the response of /api/embeddings, with the vector as the server sent it. Raises BadServerOutput."""
    return msgspec.json.encode({"embedding": _vectors([response], 1, dimensions, normalize=False)[0][0]})


def _vectors(responses: Sequence[FullResponse], inputs: int, dimensions: int, *, normalize: bool) -> tuple[list[Raw], int]:
    """Extract the embeddings from OpenAI responses, one vector at a time: parsed floats take far more memory than their JSON."""
    vectors = []
    try:
        lists = [msgspec.json.decode(response.body, type=_EmbeddingList) for response in responses]
        for row in (row for parsed in lists for row in sorted(parsed.data, key=lambda row: row.index)):
            numbers = msgspec.json.decode(row.embedding, type=list[float])
            if 0 < dimensions < len(numbers):  # for any other value, Ollama gives the whole vector
                vectors.append(Raw(msgspec.json.encode(shortened(numbers, dimensions))))
                continue
            length = math.hypot(*numbers)
            is_kept = not normalize or not length or abs(length - 1) < _UNIT_TOLERANCE
            vectors.append(row.embedding if is_kept else Raw(msgspec.json.encode([number / length for number in numbers])))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadServerOutput(f"sent invalid embeddings: {error}") from None
    if len(vectors) != inputs:
        raise BadServerOutput(f"sent {len(vectors)} embeddings for {inputs} inputs")
    return vectors, sum(parsed.usage.prompt_tokens or 0 for parsed in lists if parsed.usage)


def _nanoseconds(seconds: float) -> int:
    return max(1, round(seconds * 1e9))  # clients divide by durations
