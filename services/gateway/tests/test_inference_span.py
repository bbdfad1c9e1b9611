"""The GenAI span of a request that is forwarded to a model server."""

import json

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from roost.gateway.requests.inference_span import begin_inference_span
from roost.infra.telemetry.tracing import Spans
from roost.relay.routes import HttpChunk

MISLEADING = '{"finish_reason": "none", "completion_tokens": 999, "output_tokens": 999}'
OPENAI = {"usage": {"prompt_tokens": 12, "completion_tokens": 345}, "choices": [{"text": MISLEADING, "finish_reason": "stop"}]}
ANTHROPIC = {
    "stop_reason": "end_turn",
    "usage": {"input_tokens": 12, "cache_read_input_tokens": 1, "output_tokens": 345},
    "text": MISLEADING,
}


def exported(path, chunks):
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    if span := begin_inference_span(Spans(provider.get_tracer("test")), "", "tiny", path, {}):
        for chunk in chunks:
            span.observe(HttpChunk(chunk))
        span.end("")
    return exporter.get_finished_spans()


@pytest.mark.parametrize(
    ("path", "response", "reason"), [("/v1/chat/completions", OPENAI, "stop"), ("/v1/messages", ANTHROPIC, "end_turn")]
)
def test_usage_and_finish_reason_are_read_wherever_the_response_is_split(path, response, reason):
    body = json.dumps(response).encode()
    for at in range(len(body)):
        [span] = exported(path, [body[:at], body[at:]])
        assert (span.name, span.kind.name) == ("chat tiny", "CLIENT")
        assert (span.attributes["gen_ai.usage.input_tokens"], span.attributes["gen_ai.usage.output_tokens"]) == (12, 345)
        assert span.attributes["gen_ai.response.finish_reasons"] == (reason,)


def test_a_route_without_a_genai_operation_has_no_such_span():
    assert exported("/tokenize", []) == ()
