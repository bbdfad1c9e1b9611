"""Ask a loaded model's server for a completion."""

import json

from engine_subjects import openai_spec

from roost.cluster.errors import EngineFailed, InvalidField
from roost.relay.routes import HttpChunk, HttpRequest
from roost.relay.sse import split_events
from roost.worker.engines.interface import Finished, GeneratedToken
from roost.worker.engines.upstream.request_body import UpstreamBody


def forward(model, request_id="", *, is_stream=True, prompt="x"):
    body = json.dumps({"prompt": prompt, "max_tokens": 5, "stream": is_stream}).encode()
    http = HttpRequest("/v1/completions", body, is_stream=is_stream, can_continue=True)
    return model.forward(UpstreamBody(http, "tiny", openai_spec("http://127.0.0.1:9")), request_id, None)


async def text_of(stream):
    """Return the text that the caller gets. A relayed error response raises an error for its status."""
    events = [event async for event in stream]
    assert isinstance(events[-1], Finished)
    if not (chunks := [event for event in events if isinstance(event, HttpChunk)]):
        return "".join(event.text for event in events if isinstance(event, GeneratedToken))
    sent = b"".join(chunk.body for chunk in chunks)
    if chunks[0].status >= 400:
        raise InvalidField("request", sent.decode()) if chunks[0].status == 400 else EngineFailed("tiny", sent.decode())
    responses = [data for _, data in split_events(sent) if data] if chunks[0].is_stream else [json.loads(sent)]
    return "".join(choice["text"] for response in responses for choice in response["choices"])
