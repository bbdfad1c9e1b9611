"""What a request is charged if the model server gives no counts."""

import json

import pytest

from roost.client.codec import decision_from_wire
from roost.flow.effects import Pause
from roost.flow.stream_events import Completed, FinishReason, Phase, Progress, Timings, Usage
from roost.gateway.forwarding.failover import summarize_json
from roost.gateway.records.meter import Meter
from roost.gateway.router.messages import Forward, Scheduled
from roost.relay.routes import HttpChunk, HttpRequest, find_route
from roost.v1 import scheduler_pb2

TEXT, FILE = "tide " * 8000, "QUJD" * 250_000  # 10,000 tokens, and 1 MB of base64
PICTURE = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{FILE}"}}
SCHEDULED = Scheduled(decision_from_wire(scheduler_pb2.ScheduleResponse(action=scheduler_pb2.ACTION_SERVE)), 1, "")
RUNNING, QUEUED = Progress(Phase.PREFILL), Progress(Phase.QUEUED)
UNCOUNTED = Completed(FinishReason.STOP, Usage(), Timings(), None)


def forward(path, **fields):
    summary = summarize_json(find_route("POST", path)[0], json.dumps({"model": "m", **fields}).encode())
    return Forward(HttpRequest(path, summary.body, is_stream=summary.is_stream), summary.prompt_start)


def used(prompt, events, now, *, has_failed=False, **more):
    meter = Meter(0.0)
    for at, event in events:
        meter.add(event, at)
    return meter.used(prompt, 0, -1.0, now, has_failed=has_failed, **more)


@pytest.mark.parametrize(
    ("events", "now", "has_failed", "output"),
    [
        ([(0, SCHEDULED), (1, RUNNING)], 30, True, 600),
        ([(0, SCHEDULED), (1, RUNNING)], 300, False, 1000),
        ([(0, SCHEDULED)], 0.25, False, 5),
        ([(0, SCHEDULED), (1, RUNNING), (30, Pause(0.1, None)), (31, SCHEDULED)], 31.01, True, 600),
    ],
    ids=["failed", "cancelled", "cancelled before a heartbeat", "failed, then turned away"],
)
def test_a_response_that_never_came_is_charged_for_its_run_time(events, now, has_failed, output):
    got = used(forward("/v1/completions", prompt=TEXT), events, now, has_failed=has_failed, tokens_per_s=20.0, max_tokens=1000)
    assert (got.prompt_tokens, got.output_tokens, got.is_estimate) == (10_000, output, True)


@pytest.mark.parametrize(
    ("events", "now", "has_failed"),
    [([(0, SCHEDULED)], 0.01, True), ([(0, SCHEDULED)], 3, True), ([(0, SCHEDULED), (1, QUEUED)], 30, False), ([], 30, False)],
    ids=["turned away", "silent worker", "in a worker's queue", "in the scheduler's queue"],
)
def test_a_request_that_never_ran_is_free(events, now, has_failed):
    assert used(forward("/v1/completions", prompt=TEXT), events, now, has_failed=has_failed)[:4] == (0, 0, 0, False)


@pytest.mark.parametrize(
    ("prompt", "tokens"),
    [
        (forward("/v1/chat/completions", messages=[{"role": "user", "content": TEXT}], stream=True), 10_000),
        (forward("/v1/chat/completions", messages=[{"role": "user", "content": [PICTURE]}]), 512),
        (forward("/v1/embeddings", input=[TEXT]), 10_000),
        (forward("/v2/rerank", query="q", documents=[TEXT, {"image": FILE}]), 10_512),
        (forward("/v1/score", text_1="q", text_2=TEXT), 10_000),
        (forward("/v1/audio/speech", input=TEXT, ref_audio=FILE), 10_512),
        (Forward(HttpRequest("/v1/audio/transcriptions", FILE.encode())), 512),
    ],
    ids=["stream", "picture", "embedding", "rerank", "score", "speech", "transcription"],
)
def test_a_missing_prompt_count_is_estimated_without_taking_media_for_text(prompt, tokens):
    got = used(prompt, [(0, SCHEDULED), (1, UNCOUNTED)], 1)
    assert got.is_estimate
    assert tokens <= got.prompt_tokens <= tokens + 30


def test_a_whole_response_without_counts_is_estimated_from_its_text():
    response = HttpChunk(json.dumps({"id": "a" * 99, "choices": [{"message": {"content": TEXT}}] * 2}).encode(), status=200)
    assert used(forward("/v1/chat/completions", messages=[]), [(1, response), (1, UNCOUNTED)], 1).output_tokens == 20_000


def test_tokenizing_and_rejected_requests_are_free():
    assert used(forward("/tokenize", prompt=TEXT), [(1, UNCOUNTED)], 1)[:4] == (0, 0, 0, False)
    assert used(forward("/v1/completions", prompt=TEXT), [(9, UNCOUNTED)], 9, has_failed=True)[:4] == (0, 0, 0, False)


def test_the_decode_of_an_unstreamed_response_is_neither_prefill_nor_queueing():
    done = Completed(FinishReason.STOP, Usage(5, 100), Timings(prefill_s=2.0, decode_s=7.0), None)
    got = used(forward("/v1/completions", prompt=TEXT), [(0, SCHEDULED), (10, done)], 10)
    assert (got.queued_s, got.prefill_s, got.decode_s) == (1.0, 2.0, 7.0)


COLD_START = Scheduled(decision_from_wire(scheduler_pb2.ScheduleResponse(action=scheduler_pb2.ACTION_COLD_START)), 1, "")


@pytest.mark.parametrize(
    ("events", "now", "expected"),
    [
        ([(0, COLD_START)], 0.8, (0, 0.8, 0, 0)),
        ([(0, COLD_START), (1, RUNNING)], 5, (0, 1, 4, 0)),
        ([(0, SCHEDULED), (1, RUNNING), (2, Progress(Phase.DECODE))], 15, (0, 0, 2, 13)),
    ],
    ids=["a quick load", "a quick load and a long prefill", "a held tool call"],
)
def test_a_cancelled_request_has_its_time_in_the_phases_that_it_was_in(events, now, expected):
    assert used(forward("/v1/completions", prompt=TEXT), events, now)[4:] == pytest.approx(expected)
