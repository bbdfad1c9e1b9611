"""`roost explain` says why a request on real llama.cpp missed the prompt cache, and what that cost."""

import json
import random

import httpx
import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from prometheus_client.parser import text_string_to_metric_families
from serve_process import serving
from tiny_gguf import TINY_KINDS

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("cache misses")]


def said(seed, words=1400):
    rng = random.Random(seed)
    return {"role": "user", "content": " ".join(rng.choice("bcdfg") + rng.choice("aeiou") for _ in range(words))}


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("misses")
    (models := folder / "models").mkdir()
    for kind in ("dense", "hybrid"):
        TINY_KINDS[kind](models / f"{kind}.gguf", trained=16_384, only_words=True)
    with serving(folder, models, ROOST_WORKER_CONVERSATION_DISK="0") as served:
        yield served


def chat(served, model, messages, request_id):
    body = {"model": model, "messages": messages, "max_tokens": 2}
    return served.http.post("/chat/completions", json=body, headers={"x-request-id": request_id}).raise_for_status().json()["usage"]


def cache_use_of(served, request_id):
    return eventually(lambda: json.loads(served.roost("explain", request_id, "--json"))["decisions"][-1]["prompt_cache"])


def miss_of(served, request_id):
    return cache_use_of(served, request_id)["miss"]


def with_date(message):
    return {"role": "user", "content": "da de " + message["content"]}


def test_a_changed_message_and_a_lost_conversation_are_explained(served):
    chat(served, "dense", [said(1), said(2)], "first")
    hit = chat(served, "dense", [said(1), said(2), said(3, 10)], "hit")
    changed = [said(1), with_date(said(2)), said(3, 10)]
    usage = chat(served, "dense", changed, "changed")
    miss = miss_of(served, "changed")
    assert (miss["reason"], "2" in miss["why"], miss["lost_s"] > 0) == ("changed", True, True)
    assert miss["tokens"] == pytest.approx(usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"], rel=0.1)
    assert miss["why"] in served.roost("explain", "changed")
    counts = {"prompt_tokens": hit["prompt_tokens"], "cached_tokens": hit["prompt_tokens_details"]["cached_tokens"]}
    assert cache_use_of(served, "hit") == counts | {"miss": None}
    assert f"{counts['cached_tokens']:,}" in served.roost("explain", "hit")

    served.roost("unload", "dense")
    chat(served, "dense", [*changed, said(4, 10)], "lost")
    assert miss_of(served, "lost")["reason"] == "not_saved"


def test_a_hybrid_model_that_cannot_resume_is_explained(served):
    chat(served, "hybrid", [said(1, 2800)], "whole")
    edited = {"role": "user", "content": said(1, 2800)["content"][:-900] + " go"}
    assert chat(served, "hybrid", [edited], "rewound")["prompt_tokens_details"]["cached_tokens"] < 500
    assert miss_of(served, "rewound")["reason"] == "cannot_resume"


def test_the_consoles_port_has_the_metrics_of_all_three_services_once(served):
    chat(served, "dense", [said(5, 10)], "counted")
    url = served.server.printed(r"(http://\S+)/console/")[1]
    families = list(text_string_to_metric_families(httpx.get(f"{url}/metrics", trust_env=False).text))
    series = [(each.name, *sorted(each.labels.items())) for family in families for each in family.samples]
    assert len(series) == len(set(series))
    assert {"roost_prefill_tokens", "roost_decisions"} < {family.name for family in families}
    [built] = [family for family in families if family.name == "roost_build_info"]
    assert {each.labels["service"] for each in built.samples} == {"gateway", "coordinator", "worker"}


def test_a_prompt_beyond_the_training_length_is_not_told_to_raise_the_context(served):
    error = served.http.post("/chat/completions", json={"model": "dense", "messages": [said(6, 17_000)], "max_tokens": 1}).json()["error"]
    assert (error["code"], "increasing" in error["message"]) == ("context_length_exceeded", False)
