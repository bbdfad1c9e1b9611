"""Ask for text through the one inference call, `Worker.Forward`: over gRPC, of a worker's runtime, or of a loaded model.

Each helper builds a greedy OpenAI stream, as `roost generate` does, and reads its response as tokens.
"""

import json
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from dataclasses import replace
from typing import Any, NamedTuple

from roost.cluster.chat import Chat, Prompt
from roost.cluster.errors import EngineFailed, InvalidField, RoostError
from roost.relay.routes import CHAT, COMPLETIONS, EMBEDDINGS, HttpChunk, HttpRequest
from roost.relay.sse import split_events
from roost.relay.stream_rules import REWRITTEN_FIELDS, request_continues
from roost.v1 import worker_pb2
from roost.worker.engines import boundary
from roost.worker.engines.interface import Events, Forwarding, GeneratedToken, Resume, Sampling
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.requests.generation import GenerationRequest

BODY_FIELDS = ("temperature", "top_p", "top_k", "seed", "stop", "presence_penalty", "frequency_penalty", "repeat_penalty", "logprobs")


class Token(NamedTuple):
    """One event's output. `delta` is the JSON of all but its text, or empty."""

    index: int  # type: ignore[assignment]
    text: str
    delta: str = ""


def http_request(prompt: Prompt, max_tokens: int = 0, **sampling: Any) -> HttpRequest:
    """Build a stream's request. A setting of None is left out."""
    body = {"stream": True, "temperature": 0, "max_tokens": max_tokens or None, **sampling}
    if isinstance(prompt, Chat):
        body |= {"messages": prompt.as_objects(), **prompt.option_values()}
        if body.get("logprobs") is not None:
            body |= {"logprobs": True, "top_logprobs": body["logprobs"]}
    else:
        body["prompt"] = prompt
    body = {name: value for name, value in body.items() if value is not None}
    return HttpRequest(
        (CHAT if isinstance(prompt, Chat) else COMPLETIONS).path,
        json.dumps(body).encode(),
        is_stream=True,
        can_continue=request_continues(body.keys() - REWRITTEN_FIELDS, prompt.messages[-1].role if isinstance(prompt, Chat) else ""),
        is_deterministic=body["temperature"] == 0 or "seed" in body,
        has_generate_defaults=True,
    )


def _take_http(prompt: Prompt, fields: dict[str, Any]) -> HttpRequest:
    fields.setdefault("reports_acceptance", True)
    return http_request(prompt, fields.get("max_tokens", 0), **{name: fields.pop(name) for name in BODY_FIELDS if name in fields})


def text_request(model: str, prompt: Prompt = "one two three", **fields: Any) -> GenerationRequest:
    """Build a request for a worker's runtime. `fields` are its own, and sampling settings."""
    http = fields.pop("http", None) or _take_http(fields.pop("chat", prompt), fields)
    return GenerationRequest(model, http, **fields)


def forward_request(model: str = "", prompt: Prompt = "one two three", **fields: Any) -> worker_pb2.ForwardRequest:
    """Build the RPC's request. `fields` are its envelope's, and sampling settings."""
    http = _take_http(prompt, fields)
    return worker_pb2.ForwardRequest(
        envelope=worker_pb2.RequestEnvelope(model=model, **fields),
        method=http.method,
        path=http.path,
        headers=[part for header in http.headers for part in header],
        body=http.body,
        stream=True,
        continuable=http.can_continue,
        deterministic=http.is_deterministic,
        generate_defaults=True,
    )


def outputs_in(events: bytes) -> list[tuple[str, str]]:
    """Return the text and the other output of each event of a stream that has any."""
    outputs = []
    for _, data in split_events(events):
        for choice in (data or {}).get("choices") or ():
            more = {name: value for name, value in (choice.get("delta") or {}).items() if value and name != "role"}
            text = more.pop("content", "") or choice.get("text") or ""
            if choice.get("logprobs"):
                more["logprobs"] = choice["logprobs"]
            if text or more:
                outputs.append((text, json.dumps(more) if more else ""))
    return outputs


def texts_in(responses: Iterable[worker_pb2.ForwardResponse]) -> list[str]:
    """Return the text of each token in the RPC's responses."""
    return [text for response in responses for text, _ in outputs_in(response.http.body)]


def kind_of(response: worker_pb2.ForwardResponse) -> str:
    """Return the name of a response's event. A part of the stream is a "token", or the "end" if it has none."""
    if response.HasField("http"):
        return "token" if response.http.tokens else "end"
    return response.WhichOneof("event") or ""


def embedding_request(*inputs: str, **fields: Any) -> HttpRequest:
    """Build a request for embeddings."""
    return HttpRequest(EMBEDDINGS.path, json.dumps({"input": inputs, **fields}).encode())


def _outputs_of(chunk: HttpChunk) -> list[tuple[str, str]]:
    if chunk.status >= 400:
        raise _error_of(chunk)
    return outputs_in(chunk.body if chunk.is_stream else b"data: " + json.dumps(json.loads(chunk.body)).encode() + b"\n\n")


def _error_of(chunk: HttpChunk) -> RoostError:
    message = chunk.body.decode(errors="replace")
    return (
        InvalidField("prompt" if "context" in message else "request", message)
        if chunk.status in (400, 413, 422)
        else EngineFailed("the model", message)
    )


async def run_on(runtime: Any, request: GenerationRequest, *arguments: Any) -> AsyncGenerator[Any]:
    """Yield the events of `runtime.generate`, with Tokens in place of the chunks of a `text_request`."""
    index = request.generated.tokens
    async with aclosing(runtime.generate(request, *arguments)) as events:
        async for event in events:
            if not (isinstance(event, HttpChunk) and request.http.has_generate_defaults):
                yield event
                continue
            for text, delta in _outputs_of(event):
                yield Token(index, text, delta)
                index += 1


def generate_on(model: Any, prompt: Prompt, sampling: Sampling, resume: Resume | None = None) -> Events:
    """Run a prompt on a loaded model of any engine. A server's response becomes GeneratedTokens without ids."""
    if not isinstance(model, Forwarding):
        return model.generate(prompt, sampling, resume)  # type: ignore[no-any-return]
    unset = Sampling(0)
    settings = {name: getattr(sampling, name) for name in BODY_FIELDS if getattr(sampling, name) != getattr(unset, name)}
    http = http_request(prompt, sampling.max_tokens if sampling.max_tokens_is_explicit else 0, **settings)
    spec = getattr(model, "_spec", None) or model._upstream._spec  # type: ignore[attr-defined]
    body = UpstreamBody(http, spec.name, spec, sampling.origin, generation_id=b"g" * 16, attempt=1 if resume is None else 2)
    return _as_tokens(boundary.start(model, body, sampling.request_id, resume), "" if resume is None else resume.text)  # type: ignore[arg-type]


async def _as_tokens(events: Events, sent_text: str) -> Events:
    async with aclosing(events):
        async for event in events:
            if not isinstance(event, HttpChunk):
                yield event
                continue
            if event.is_continuation:
                sent_text = ""
            for text, delta in _outputs_of(event):
                token = GeneratedToken(-1, text, delta)
                if sent_text:  # a rerun repeats it, and a gateway would drop it
                    repeated, sent_text = sent_text[: len(text)], sent_text[len(text) :]
                    assert text.startswith(repeated), "the rerun differs"
                    if text == repeated:
                        continue
                    token = replace(token, text=text[len(repeated) :])
                yield token
