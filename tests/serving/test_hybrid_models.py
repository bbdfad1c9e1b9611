"""A hybrid model reuses a conversation's prefix between turns, on the built-in engine and on the `llama.cpp` preset."""

from shutil import which

import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import example_cluster, needs, ok
from installed_servers import SEARCH_PATH
from tiny_gguf import write_tiny_hybrid_gguf

pytestmark = [pytest.mark.slow, needs_xllamacpp]
ENGINES = pytest.mark.parametrize("model", ["built-in", pytest.param("preset", marks=needs("llama-server"))])


@pytest.fixture(scope="module")
def roost(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    source = f'source = "{write_tiny_hybrid_gguf(folder / "hybrid.gguf")}"'
    preset = f'preset = "llama.cpp"\noptions.program = "{which("llama-server", path=SEARCH_PATH)}"'
    entries = {"built-in": source, "preset": f"{source}\n{preset}"}
    entries |= {f"{name}-one-slot": f"{entry}\nlimits.parallel = 1" for name, entry in entries.items()}
    with example_cluster(folder, "".join(f"[models.{name}]\n{entry}\n" for name, entry in entries.items())) as roost:
        yield roost


def turn(roost, model, *texts, **fields):
    messages = [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(texts)]
    return ok(
        roost.http.post("/v1/chat/completions", json={"model": model, "messages": messages, "max_tokens": 8, "temperature": 0} | fields)
    )


@ENGINES
def test_each_turn_reuses_most_of_the_one_before(roost, model):
    """The history differs from the generated tokens, as when a client drops the reasoning, so the server must roll back."""
    texts = ["ba be bi " * 100]
    before = turn(roost, model, *texts)
    for _ in range(4):
        texts += ["yes", "do da " * 20]
        response = turn(roost, model, *texts)
        assert response["timings"]["cache_n"] >= 0.9 * before["usage"]["prompt_tokens"]
        before = response


@ENGINES
def test_reuse_does_not_change_the_response(roost, model):
    texts = ["ka ke ki " * 100, "yes", "lo la"]
    turn(roost, model, texts[0])
    reused, recomputed = turn(roost, model, *texts), turn(roost, model, *texts, cache_prompt=False)
    assert reused["timings"]["cache_n"] > recomputed["timings"]["cache_n"] == 0
    assert reused["choices"][0]["message"] == recomputed["choices"][0]["message"]


def test_a_hybrid_model_serves_embeddings_between_chats(roost):
    for _ in range(2):
        turn(roost, "built-in", "mo ma " * 50)
        assert ok(roost.http.post("/v1/embeddings", json={"model": "built-in", "input": "mo ma " * 50}))["data"][0]["embedding"]


@ENGINES
def test_a_restored_conversation_never_continues_from_the_checkpoints_of_another(roost, model):
    """Older llama.cpp builds save no checkpoints, and a restore leaves those of the slot's last conversation in place."""
    is_built_in, model, fields = model == "built-in", f"{model}-one-slot", {"logprobs": True, "top_logprobs": 3}
    texts = ["pa pe pi " * 150, "yes", "lo la"]
    own_tokens = turn(roost, model, texts[0])["usage"]["prompt_tokens"]
    turn(roost, model, "zu zo za " * 100)
    returned, recomputed = turn(roost, model, *texts, **fields), turn(roost, model, *texts, cache_prompt=False, **fields)
    assert returned["timings"]["cache_n"] > 0.9 * own_tokens or (returned["timings"]["cache_n"] == 0 and not is_built_in)
    first, second = ([token["logprob"] for token in each["choices"][0]["logprobs"]["content"]] for each in (returned, recomputed))
    assert first == pytest.approx(second, abs=0.01)
