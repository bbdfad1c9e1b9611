"""Speculative decoding on real llama.cpp gives the text of plain decoding, also for a conversation that was saved and restored."""

import grpc
import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import WORKER, example_cluster, ok
from hang_timeout import HANG_TIMEOUT_S
from tiny_gguf import TINY_KINDS, write_tiny_gguf, write_tiny_mtp_gguf

from roost.v1 import admin_pb2, admin_pb2_grpc, worker_pb2

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("speculation")]
OPTIONS = {
    "plain": "",
    "draft": 'options = { draft = "small.gguf", draft_tokens = 4 }',
    "own-draft": 'options.draft = "m.gguf"\nlimits.parallel = 1',
    "ngram": 'options.speculative = "ngram-simple"',
    "missing": 'options.draft = "missing.gguf"',
    "truncated": 'options.draft = "half.gguf"',
    "headless": 'options.speculative = "draft-mtp"',
}


@pytest.fixture(scope="module")
def roost(tmp_path_factory):
    folder = tmp_path_factory.mktemp("speculation")
    file = write_tiny_gguf(folder / "m.gguf", trained=4096)
    small = write_tiny_gguf(folder / "small.gguf", trained=4096, blocks=1)
    (folder / "half.gguf").write_bytes(small.read_bytes()[:-1000])
    catalogue = "".join(f'[models.{name}]\nsource = "path:{file}"\n{keys}\n' for name, keys in OPTIONS.items())
    for kind in ("sliding-window", "hybrid"):
        path = TINY_KINDS[kind](folder / f"{kind}.gguf", trained=4096)
        catalogue += f'[models.{kind}]\nsource = "path:{path}"\noptions.draft = "{path.name}"\nlimits.parallel = 1\n'
    for kind in ("attention", "recurrent", "stripped"):
        path = write_tiny_mtp_gguf(folder / f"{kind}.gguf", is_hybrid=kind == "recurrent", has_weights=kind != "stripped")
        entry = f'source = "path:{path}"\nlimits.context_tokens = 16384\n'
        catalogue += f'[models.{kind}]\n{entry}[models.{kind}-mtp]\n{entry}options = {{ speculative = "draft-mtp", draft_tokens = 2 }}\n'
    separate = 'options = { speculative = "draft-mtp", draft_tokens = 2, draft = "attention.gguf" }'
    catalogue += f'[models.stripped-separate]\nsource = "path:{folder}/stripped.gguf"\nlimits.context_tokens = 16384\n{separate}\n'
    with example_cluster(folder, catalogue, "--memory", "4GB") as cluster:
        yield cluster


def complete(roost, model, prompt, **fields):
    return roost.http.post("/v1/completions", json={"model": model, "prompt": prompt, "max_tokens": 60, "temperature": 0, **fields})


@pytest.mark.parametrize("model", ["draft", "ngram"])
def test_drafts_are_made_and_change_no_text(roost, model):
    few_words = {"grammar": 'root ::= (" ba" " ca" " da"){100}', "max_tokens": 200}  # so that n-grams repeat
    plain, fast = (ok(complete(roost, name, "hello", **few_words)) for name in ("plain", model))
    assert fast["choices"][0]["text"] == plain["choices"][0]["text"]
    assert fast["timings"]["draft_n"] > 0 == plain["timings"].get("draft_n", 0)


@pytest.mark.parametrize("is_unloaded", [True, False])
@pytest.mark.sweep(1)
def test_a_restored_conversation_continues_with_a_draft_model_that_has_seen_its_end(roost, is_unloaded):
    """The model is its own draft model, and has one slot."""
    prompt = ("bacadafa" if is_unloaded else "gahajaka") * 300
    turn = prompt + ok(complete(roost, "own-draft", prompt))["choices"][0]["text"] + " go on"
    undisturbed = ok(complete(roost, "own-draft", turn))
    ok(complete(roost, "own-draft", prompt))
    if is_unloaded:
        with roost.cluster.worker(WORKER) as stub:
            stub.UnloadModel(worker_pb2.WorkerUnloadModelRequest(model="own-draft"))
    else:
        ok(complete(roost, "own-draft", "a title"))
    restored = ok(complete(roost, "own-draft", turn))
    assert restored["choices"][0]["text"] == undisturbed["choices"][0]["text"]
    assert restored["timings"]["cache_n"] > 1000
    assert restored["timings"]["prompt_n"] > 1000
    assert ok(complete(roost, "own-draft", "hi"))["choices"]


@pytest.mark.parametrize("model", ["sliding-window", "hybrid"])
def test_a_model_that_cannot_rewind_keeps_its_text_with_a_draft_model_across_an_unload(roost, model):
    prompt = "bacadafa" * 100
    turn = prompt + ok(complete(roost, model, prompt))["choices"][0]["text"] + " go on"
    undisturbed = ok(complete(roost, model, turn))
    ok(complete(roost, model, prompt))
    with roost.cluster.worker(WORKER) as stub:
        stub.UnloadModel(worker_pb2.WorkerUnloadModelRequest(model=model))
    assert ok(complete(roost, model, turn))["choices"][0]["text"] == undisturbed["choices"][0]["text"]


@pytest.mark.parametrize("model", ["attention", "recurrent"])
def test_multi_token_prediction_drafts_changes_no_text_and_counts_in_the_budget(roost, model):
    prompt, fast = "ba ca da fa " * 800, f"{model}-mtp"
    plain, drafted = (ok(complete(roost, name, prompt, max_tokens=12)) for name in (model, fast))
    assert drafted["choices"][0]["text"] == plain["choices"][0]["text"]
    assert 0 == plain["timings"].get("draft_n", 0) < drafted["timings"]["draft_n"] <= 2 * 12
    with roost.cluster.worker(WORKER) as stub:
        stub.UnloadModel(worker_pb2.WorkerUnloadModelRequest(model=fast))
    turn = prompt + plain["choices"][0]["text"] + " go"
    plain, restored = (ok(complete(roost, name, turn, max_tokens=12)) for name in (model, fast))
    assert restored["choices"][0]["text"] == plain["choices"][0]["text"]
    assert restored["timings"]["draft_n"] > 0
    assert roost.sizes()[fast] > roost.sizes()[model]
    assert (fit_of(roost, model).has_mtp_head, fit_of(roost, "plain").has_mtp_head) == (True, False)


def test_a_head_in_a_file_of_its_own_drafts_and_changes_no_text_across_an_unload(roost):
    prompt = "ba ca da fa " * 800
    for _ in range(2):
        plain, drafted = (ok(complete(roost, name, prompt, max_tokens=12)) for name in ("stripped", "stripped-separate"))
        assert drafted["choices"][0]["text"] == plain["choices"][0]["text"]
        assert drafted["timings"]["draft_n"] > 0
        with roost.cluster.worker(WORKER) as stub:
            stub.UnloadModel(worker_pb2.WorkerUnloadModelRequest(model="stripped-separate"))
        prompt += plain["choices"][0]["text"] + " go"


@pytest.mark.parametrize("model", ["headless", "stripped-mtp"])
def test_a_file_without_a_head_is_refused_before_a_load(roost, model):
    assert "options.speculative" in fit_of(roost, model).refusal
    assert not fit_of(roost, model).has_mtp_head
    assert "options.speculative" in complete(roost, model, "hello").json()["error"]["message"]


def fit_of(roost, model):
    with grpc.insecure_channel(roost.cluster.address) as channel:
        [fit] = admin_pb2_grpc.AdminStub(channel).GetModelFit(admin_pb2.GetModelFitRequest(model=model), timeout=HANG_TIMEOUT_S).fits
    return fit


def test_a_bad_draft_model_shows_before_a_load(roost):
    assert "half.gguf" in fit_of(roost, "truncated").refusal


def test_a_draft_model_counts_in_the_budget_and_a_missing_one_is_named(roost):
    assert roost.sizes()["draft"] > roost.sizes()["missing"]
    assert "missing.gguf" in complete(roost, "missing", "hello").json()["error"]["message"]
