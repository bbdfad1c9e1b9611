"""Translate OpenAI's responses, and the events of their requests, into the messages of `roost.api.v1`."""

from collections.abc import Iterator
from typing import Any, Final

import msgspec
from google.protobuf.message import DecodeError
from google.protobuf.wrappers_pb2 import BytesValue

from roost.api.v1 import inference_pb2 as wire
from roost.client import Action
from roost.flow.stream_events import Completed, Phase, Progress, Usage
from roost.gateway.http.call import FullResponse
from roost.gateway.router.messages import Event, Scheduled
from roost.gateway.translation.from_chat import BadServerOutput, ChatOutput, TextPiece
from roost.relay.logprobs import MIN_LOGPROB
from roost.relay.sse import split_events
from roost.relay.vectors import shortened

_ACTIONS: Final = {Action.SERVE: wire.ACTION_SERVE, Action.COLD_START: wire.ACTION_COLD_START, Action.MIGRATE: wire.ACTION_MIGRATE}
_PHASES: Final = {
    Phase.QUEUED: wire.PHASE_QUEUED,
    Phase.LOADING: wire.PHASE_LOADING,
    Phase.PREFILL: wire.PHASE_PREFILL,
    Phase.DECODE: wire.PHASE_DECODE,
}
_EARLY_ENDS: Final = {
    **dict.fromkeys(("length", "max_tokens", "max_length", "model_length"), wire.FINISH_REASON_LENGTH),
    "content_filter": wire.FINISH_REASON_CONTENT_FILTER,
}
_MAX_TOKENS: Final = 2**31 - 1
_MALFORMED: Final = (LookupError, TypeError, ValueError, AttributeError, RecursionError, DecodeError)


class _EmbeddingEntry(msgspec.Struct):
    embedding: msgspec.Raw
    index: int | None = None


class _Embeddings(msgspec.Struct):
    data: list[_EmbeddingEntry]


class GrpcResponseWriter:
    """Builds one call's response. Pass the request's events to `observe`, and then its body to one of the other methods.

    Those raise BadServerOutput. `alternatives` is the request's `top_logprobs`, or None to keep all that the server sends.
    """

    def __init__(self, model: str, request_id: str, alternatives: int | None = None) -> None:
        self._alternatives = alternatives
        self.scheduled = wire.Scheduled(model=model)
        self._output = ChatOutput(request_id)
        self._completed: Completed | None = None
        self._pending: list[wire.StreamEvent] = []
        self._content: list[str] = []
        self._reasoning: list[str] = []
        self._half = ""  # of a surrogate pair that a server has split
        self._output_on = ""  # the worker that has sent the last delta
        self._failure = ""

    def observe(self, event: Event) -> None:
        """Take an event of the request."""
        if type(event) is Completed:
            self._completed = event
        elif type(event) is Scheduled:
            decision = event.decision
            self.scheduled = wire.Scheduled(
                worker_id=decision.worker_id,
                action=_ACTIONS[decision.action],
                reason=decision.reason,
                estimated_wait_s=decision.estimated_wait_time,
                attempt=event.attempt,
                request_id=decision.request_id,
                model=decision.model or self.scheduled.model,
            )
            self._pending.append(wire.StreamEvent(scheduled=self.scheduled))
            if self._output_on and not self._failure:
                self._failure = event.previous or "the response was run again"
        elif type(event) is Progress:
            progress = wire.Progress(
                phase=_PHASES.get(event.phase, wire.PHASE_UNSPECIFIED),
                ahead=event.ahead,
                fraction=event.fraction,
                eta_s=event.eta_s,
                fetched_bytes=event.fetched_bytes,
                fetch_total_bytes=event.fetch_total_bytes,
            )
            self._pending.append(wire.StreamEvent(progress=progress))

    def feed(self, chunk: bytes) -> list[wire.StreamEvent]:
        """Return the events that have been observed, and those of a stream's next bytes."""
        events, self._pending = self._pending, []
        for _, data in split_events(chunk):
            if data is None:
                continue
            piece = self._output.read(data)
            if not (piece.text or piece.thinking or piece.logprobs or piece.calls):
                continue
            if self._failure:
                failover = wire.Failover(from_worker=self._output_on, to_worker=self.scheduled.worker_id, reason=self._failure)
                events.append(wire.StreamEvent(failover=failover))
                self._failure = ""
            self._output_on = self.scheduled.worker_id
            events.append(self._delta(piece))
        return events

    def feed_whole(self, whole: FullResponse) -> wire.StreamEvent:
        """Return the one delta of a response that its server did not stream."""
        return self._delta(self._output.read_whole(whole))

    def _delta(self, piece: TextPiece) -> wire.StreamEvent:
        event = wire.StreamEvent()
        delta = event.delta
        delta.content = text = self._whole_characters(piece.text)
        self._content.append(text)
        if piece.thinking:
            delta.reasoning = self._whole_characters(piece.thinking)
            self._reasoning.append(delta.reasoning)
        if piece.logprobs:
            delta.logprobs.extend(_logprobs(piece.logprobs, self._alternatives))
        for call in piece.calls:
            function = call.get("function", {})
            arguments = self._whole_characters(function.get("arguments", ""))
            delta.tool_calls.add(index=call["index"], id=call.get("id"), name=function.get("name"), arguments_json=arguments)
        return event

    def _whole_characters(self, text: str) -> str:
        """Join the halves of a surrogate pair that came in two events, because protobuf takes only valid text."""
        if not text or (text.isascii() and not self._half):
            return text
        text, self._half = self._half + text, ""
        if "\ud800" <= text[-1] <= "\udbff":
            text, self._half = text[:-1], text[-1]
        return _valid(text)

    def finished(self, *, is_chat: bool) -> wire.StreamEvent:
        """Return a stream's last event."""
        message = self._message("".join(self._content), "".join(self._reasoning)) if is_chat else None
        return wire.StreamEvent(finished=wire.Finished(finish_reason=self._finish_reason(), usage=self.usage(), message=message))

    def chat(self, whole: FullResponse) -> wire.ChatResponse:
        """Return the response to a chat that was not streamed."""
        piece = self._output.read_whole(whole)
        return wire.ChatResponse(
            message=self._message(_valid(piece.text), _valid(piece.thinking)),
            finish_reason=self._finish_reason(),
            usage=self.usage(),
            logprobs=_logprobs(piece.logprobs, self._alternatives),
            scheduled=self.scheduled,
        )

    def completion(self, whole: FullResponse) -> wire.CompleteResponse:
        """Return the response to a completion that was not streamed."""
        piece = self._output.read_whole(whole)
        return wire.CompleteResponse(
            text=_valid(piece.text),
            finish_reason=self._finish_reason(),
            usage=self.usage(),
            logprobs=_logprobs(piece.logprobs, self._alternatives),
            scheduled=self.scheduled,
        )

    def embeddings(self, whole: FullResponse, count: int, dimensions: int = 0) -> Iterator[wire.Embedding]:
        """Yield the embeddings of `count` inputs. Raises InvalidField if they have fewer than `dimensions`."""
        for embedding in self._read_embeddings(whole, count):
            is_as_wanted = dimensions in (0, len(embedding.values))
            yield embedding if is_as_wanted else wire.Embedding(values=shortened(embedding.values, dimensions))

    def _read_embeddings(self, whole: FullResponse, count: int) -> Iterator[wire.Embedding]:
        try:
            entries = msgspec.json.decode(whole.body, type=_Embeddings).data
            if len(entries) != count:
                raise BadServerOutput(f"sent {len(entries)} embeddings for {count} inputs")
            for entry in sorted(entries, key=lambda each: each.index or 0):
                yield _embedding(entry.embedding)
        except _MALFORMED as error:
            raise BadServerOutput("sent embeddings that cannot be read") from error

    def ranking(self, whole: FullResponse, top_n: int) -> wire.RerankResponse:
        """Return the best `top_n` documents."""
        try:
            data = msgspec.json.decode(whole.body)
            entries = data if isinstance(data, list) else data["results"]  # SGLang's is a bare list
            results = [wire.RankedDocument(index=each["index"], score=each.get("relevance_score", each.get("score"))) for each in entries]
        except _MALFORMED as error:
            raise BadServerOutput("sent a ranking that cannot be read") from error
        results.sort(key=lambda each: -each.score)
        return wire.RerankResponse(results=results[:top_n], usage=self.usage(), scheduled=self.scheduled)

    def _message(self, content: str, reasoning: str) -> wire.Message:
        message = wire.Message(role="assistant", content=content, reasoning=reasoning)
        for call in self._output.calls:
            arguments = _valid("".join(call.fragments))
            is_cut = self._output.finish_reason in _EARLY_ENDS and call is self._output.calls[-1]
            message.tool_calls.add(id=call.id, name=call.name, arguments_json=arguments if call.has_arguments or is_cut else "{}")
        return message

    def _finish_reason(self) -> wire.FinishReason.ValueType:
        usual = wire.FINISH_REASON_TOOL_CALLS if self._output.calls else wire.FINISH_REASON_STOP
        return _EARLY_ENDS.get(self._output.finish_reason.lower(), usual)

    def usage(self) -> wire.Usage:
        """Return the worker's counts, which the records have too. A stream may end without them, if its worker dies at the very end."""
        used = self._usage_in_body() if self._completed is None else self._completed.usage
        return wire.Usage(
            prompt_tokens=min(used.prompt_tokens, _MAX_TOKENS),
            completion_tokens=min(used.completion_tokens, _MAX_TOKENS),
            cached_tokens=min(used.cached_tokens, _MAX_TOKENS),
            is_estimate=used.is_estimate,
        )

    def _usage_in_body(self) -> Usage:
        tokens = self._output.tokens
        if self._output.usage:
            return Usage(
                tokens("prompt_tokens"), tokens("completion_tokens"), cached_tokens=tokens("cached_tokens", "prompt_tokens_details")
            )
        match self._output.timings:
            case {"cache_n": int(cached), "prompt_n": int(computed), "predicted_n": int(predicted)}:
                return Usage(cached + computed, predicted, cached_tokens=cached)
        return Usage(0, len(self._content), is_estimate=True)


def _embedding(encoded: msgspec.Raw) -> wire.Embedding:
    vector = msgspec.json.decode(encoded, type=bytes | list[float])
    if isinstance(vector, list):
        return wire.Embedding(values=vector)
    # Little-endian floats are already protobuf's packed form, and both messages have them in field 1. So no Python float is made.
    return wire.Embedding.FromString(BytesValue(value=vector).SerializeToString())


def _valid(text: str) -> str:
    return text if text.isascii() else text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


def _logprob_of(entry: Any) -> float:
    return MIN_LOGPROB if entry["logprob"] is None else float(entry["logprob"])  # JSON has no minus infinity


def _most_likely(entries: list[Any], count: int | None) -> list[Any]:
    """Sort and cut a token's alternatives. Those of a completion also have the token itself, however unlikely."""
    return sorted(entries, key=_logprob_of, reverse=True)[:count]


def _logprobs(entries: list[Any], alternatives: int | None = None) -> list[wire.TokenLogprob]:
    try:
        return [
            wire.TokenLogprob(
                token=_valid(entry["token"]),
                logprob=_logprob_of(entry),
                token_bytes=bytes(iter(entry.get("bytes") or ())),
                alternatives=_logprobs(_most_likely(entry.get("top_logprobs") or [], alternatives)),
            )
            for entry in entries
        ]
    except _MALFORMED as error:
        raise BadServerOutput("sent log probabilities that cannot be read") from error
