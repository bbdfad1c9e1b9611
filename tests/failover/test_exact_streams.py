"""An exact model's streams through a gateway, which cannot be continued from their text and have no seed, outlive their worker."""

import json
from collections import defaultdict

import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import example_cluster, ok
from llama_meter import LlamaMeter, needs_meter
from scripted_gguf import QWEN_TEMPLATE
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, needs_xllamacpp, needs_meter, pytest.mark.xdist_group("exact streams")]

TOKENS = 40
SAMPLED = {"model": "exact", "max_tokens": TOKENS, "temperature": 1.0, "ignore_eos": True}
CHAT = {"messages": [{"role": "user", "content": "the cat"}]}
GRAMMAR = "root ::= [a-z ]{400,}"  # a schema becomes one too


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder = tmp_path_factory.mktemp("exact")
    meter = LlamaMeter(folder)
    file = write_tiny_gguf(folder / "tiny.gguf", chat_template=QWEN_TEMPLATE, trained=1024)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", meter.environment["LD_PRELOAD"])
        with example_cluster(folder, f'[models.exact]\nsource = "path:{file}"\nexact = true') as roost:
            roost.cluster.start_worker("second")
            roost.cluster.await_live(2)
            yield roost, meter


def busy_worker(roost):
    state = roost.cluster.await_state(lambda state: any(each.report.busy_slots for each in state.workers))
    return next(each.report.node_id for each in state.workers if each.report.busy_slots)


def streamed(running, path, body, disturb):
    """Return each choice's text and the usage. `disturb` gets the stream's worker once there is some text."""
    roost, meter = running
    texts, usage = defaultdict(str), None
    meter.set_pace(0.1)
    with roost.http.stream(
        "POST",
        path,
        json={**SAMPLED, **body, "stream": True, "stream_options": {"include_usage": True}},
        headers={"x-request-id": "disturbed"},
    ) as response:
        events = (json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: {"))
        for number, event in enumerate(events):
            assert "error" not in event
            usage = event.get("usage") or usage
            for choice in event["choices"]:
                texts[choice["index"]] += choice.get("text") or choice.get("delta", {}).get("content") or ""
            if number == 3:
                disturb(busy_worker(roost))
    meter.set_pace(0)
    return [texts[index] for index in sorted(texts)], usage


def test_more_choices_than_slots_come_as_one_response(running):
    response = ok(
        running[0].http.post("/v1/completions", json={**SAMPLED, "prompt": ["the cat", "a dog"], "n": 2, "seed": 5, "echo": True})
    )
    assert [(choice["index"], choice["text"][:5]) for choice in response["choices"]] == list(
        enumerate(["the c", "the c", "a dog", "a dog"])
    )
    assert len({choice["text"] for choice in response["choices"]}) == 4
    assert response["usage"]["completion_tokens"] == 4 * TOKENS


def test_a_stream_with_a_grammar_migrates_from_a_drained_worker(running):
    roost, drained = running[0], []

    def drain(worker):
        drained.append(worker)
        roost.cluster.drain(worker)

    body = {**CHAT, "grammar": GRAMMAR}
    [text], usage = streamed(running, "/v1/chat/completions", body, drain)
    roost.cluster.drain(drained[0], resume=True)
    assert (text.replace(" ", "").isalpha(), usage["completion_tokens"]) == (True, TOKENS)
    assert roost.record("disturbed").worker != drained[0]


def test_a_stream_of_several_prompts_survives_a_killed_worker(running):
    texts, usage = streamed(running, "/v1/completions", {"prompt": ["the cat", "the cat"]}, running[0].cluster.kill)
    assert (len(set(texts)), usage["completion_tokens"]) == (2, 2 * TOKENS)
