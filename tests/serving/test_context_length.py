"""An entry that names no context serves long prompts on real llama.cpp, with a tiny model that was "trained" for 12,288 tokens."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import ONE_AT_A_TIME, WORKER, example_cluster, needs, ok
from installed_servers import SEARCH_PATH, eventually
from one_call import forward_request, texts_in
from recipe_makers import estimate_file_memory, fitted_spec
from scripted_server import scripted_server
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import parse_catalogue

pytestmark = [pytest.mark.slow, needs_xllamacpp]
TRAINED = 12_288


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return write_tiny_gguf(tmp_path_factory.mktemp("models") / "m.gguf", trained=TRAINED, blocks=1)


def entry(file, name="m", keys="limits.parallel = 4"):
    return f'[models.{name}]\nsource = "path:{file}"\n{keys}\n'


def letters(tokens):
    """Return a prompt with 4 times the tokens that its length suggests."""
    return "b" * tokens


def default_spec(file):
    return fitted_spec(parse_catalogue(entry(file), "").get("m"), file)


def complete(roost, tokens, model="m", **fields):
    return roost.http.post("/v1/completions", json={"model": model, "prompt": letters(tokens), "max_tokens": 2, "temperature": 0, **fields})


def listed(roost, model="m"):
    return roost.http.get(f"/v1/models/{model}").json().get("max_model_len")


def resident(roost):
    return {model.name: (model.size_bytes, model.max_parallel) for model in roost.report().models}


@pytest.mark.parametrize(
    "keys",
    [
        pytest.param("", id="llama-server"),
        pytest.param("exact = true", id="exact"),
        pytest.param(
            f'preset = "llama.cpp"\noptions.env.PATH = "{SEARCH_PATH}"', id="preset", marks=[needs("llama-server"), ONE_AT_A_TIME]
        ),
    ],
)
@pytest.mark.sweep(1)
def test_prompts_are_served_up_to_the_training_length(file, tmp_path, keys):
    with example_cluster(tmp_path, entry(file, keys=keys), "--memory", "2GB") as roost:
        assert eventually(lambda: listed(roost)) == TRAINED
        assert ok(roost.http.post("/api/show", json={"model": "m"}))["model_info"]["roost.context_length"] == TRAINED
        ok(complete(roost, 5))
        assert ok(roost.chat("m", letters(8300)))["usage"]["prompt_tokens"] >= 8300
        error = complete(roost, TRAINED + 10).json()["error"]
        assert (error["code"], str(TRAINED) in error["message"]) == ("context_length_exceeded", True)


def test_a_forwarded_model_lists_its_servers_context_before_any_request(tmp_path):
    with scripted_server(max_model_len=5000) as server:
        down = '[models.down]\nsource = "http://127.0.0.1:1/v1#upstream"\n'
        with example_cluster(tmp_path, f'{down}[models.m]\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"\n') as roost:
            assert eventually(lambda: listed(roost)) == 5000
            assert (listed(roost, "down"), server.received) == (None, [])


def test_a_file_given_as_the_catalogue_answers_a_long_first_prompt(file, tmp_path):
    with example_cluster(tmp_path, "", "--models", str(file)) as roost:
        eventually(lambda: listed(roost))
        assert ok(roost.chat("m", letters(6000)))["usage"]["prompt_tokens"] >= 6000
        assert roost.offered() == {"m"}
        assert roost.cluster.log(WORKER).count("model_loaded") == 1


def test_models_that_fit_together_with_the_default_context_still_do(file, tmp_path):
    size_bytes = default_spec(file).memory_bytes
    with example_cluster(tmp_path, entry(file) + entry(file, "other"), "--memory", str(2 * size_bytes)) as roost:
        for model in ("m", "other"):
            ok(complete(roost, 5, model, max_tokens=32_000, stop=list("abcdefghijklmnop ")))
        assert resident(roost) == {"m": (size_bytes, 4), "other": (size_bytes, 4)}
        with ThreadPoolExecutor() as pool:  # they take turns in the cache
            assert all(map(ok, pool.map(lambda tokens: complete(roost, tokens), (5, 6000, 5, 3000))))
        assert resident(roost) == {"m": (size_bytes, 4), "other": (size_bytes, 4)}

        ok(complete(roost, 8300))
        assert roost.loaded() == {"m"}
        ok(complete(roost, 5, "other"))
        ok(complete(roost, 5))
        assert resident(roost) == {"m": (size_bytes, 4), "other": (size_bytes, 4)}


def test_the_listed_context_is_what_the_memory_holds(file, tmp_path):
    keys = "limits = { parallel = 1, context_tokens = 6144 }"
    spec = fitted_spec(parse_catalogue(entry(file, keys=keys), "").get("m"), file)
    with example_cluster(tmp_path, entry(file, keys=""), "--memory", str(estimate_file_memory(file, spec).total(1))) as roost:
        assert eventually(lambda: listed(roost)) == spec.context_tokens
        assert ok(roost.http.get("/v1/models"))["data"][0]["meta"]["n_ctx"] == spec.context_tokens
        for query in ("", "?model=m"):
            assert ok(roost.http.get(f"/props{query}"))["default_generation_settings"]["n_ctx"] == spec.context_tokens
        assert roost.http.get("/props?model=n").status_code == 404
        ok(complete(roost, listed(roost) - 10))
        assert complete(roost, listed(roost) + 10).json()["error"]["code"] == "context_length_exceeded"


def test_a_context_above_the_training_length_is_not_advertised(file, tmp_path):
    catalogue = entry(file) + entry(file, "too-long", f"limits.context_tokens = {2 * TRAINED}")
    with example_cluster(tmp_path, catalogue, "--memory", "2GB") as roost:
        eventually(lambda: [each["id"] for each in ok(roost.http.get("/v1/models"))["data"]] == ["m"])
        assert f"{TRAINED:,}" in complete(roost, 5, "too-long").json()["error"]["message"]


def test_an_answer_may_be_longer_than_the_default_context(file, tmp_path):
    with example_cluster(tmp_path, entry(file), "--memory", str(default_spec(file).memory_bytes)) as roost:
        ok(complete(roost, 5))
        assert ok(complete(roost, 5, max_tokens=2100, ignore_eos=True))["usage"]["completion_tokens"] == 2100


def test_a_stated_limit_is_honoured_after_a_prompt_that_nearly_fills_the_cache(file, tmp_path):
    with example_cluster(tmp_path, entry(file, keys=""), "--memory", str(default_spec(file).memory_bytes)) as roost:
        ok(complete(roost, 5))
        never_stops = {"max_tokens": 100, "logit_bias": {"2": -100}}
        for tokens in (2000, 4050):
            assert ok(complete(roost, tokens, **never_stops))["usage"]["completion_tokens"] == 100


def test_a_grown_context_serves_grpc_and_outlasts_a_reload(file, tmp_path):
    with example_cluster(tmp_path, entry(file), "--memory", "2GB") as roost, roost.cluster.worker(WORKER) as stub:
        *_, last = stub.Forward(forward_request(model="m", prompt=letters(8300), max_tokens=2))
        assert last.completion.usage.prompt_tokens >= 8300
        grown = resident(roost)["m"]
        (tmp_path / "models.toml").write_text(entry(file) + entry(file, "other"))
        eventually(lambda: "other" in roost.sizes())
        assert roost.sizes()["m"] == grown[0] > roost.sizes()["other"]


@needs_xllamacpp
def test_growth_changes_neither_the_text_nor_the_fingerprint_of_an_exact_model(file, tmp_path):
    catalogue = entry(file, keys="exact = true") + entry(file, "fixed", "exact = true\nlimits.context_tokens = 2048")
    with example_cluster(tmp_path, catalogue, "--memory", "2GB") as roost, roost.cluster.worker(WORKER) as stub:

        def run(model):
            request = forward_request(model=model, prompt=letters(300), max_tokens=64, temperature=1, seed=3)
            events = list(stub.Forward(request))
            return texts_in(events), {event.started.fingerprint for event in events} - {""}

        grown, fixed = run("m"), run("fixed")
        assert resident(roost)["m"][0] > resident(roost)["fixed"][0]
        assert grown[0] == fixed[0]
        assert grown[1] == {each.replace("context_tokens=2048", "context_tokens=grows") for each in fixed[1]} != set()


@pytest.mark.parametrize("keys", ["", "exact = true"])
def test_an_oversized_max_tokens_is_lowered_and_a_named_context_stays(file, tmp_path, keys):
    limits = "limits = { context_tokens = 2048, max_tokens = 5 }"
    with example_cluster(tmp_path, entry(file, keys=f"{keys}\n{limits}")) as roost:
        chat = {"model": "m", "temperature": 0, "messages": [{"role": "user", "content": "ba"}]}
        assert ok(roost.chat("m", max_tokens=32_000))["usage"]["completion_tokens"] == 5
        assert ok(roost.http.post("/v1/messages", json={**chat, "max_tokens": 32_000}))["usage"]["output_tokens"] == 5
        assert ok(roost.http.post("/api/chat", json={**chat, "stream": False, "options": {"num_predict": 32_000}}))["eval_count"] == 5
        body = {"model": "m", "temperature": 0, "input": "ba", "max_output_tokens": 32_000}
        assert ok(roost.http.post("/v1/responses", json=body))["usage"]["output_tokens"] == 5
        assert complete(roost, 3000).json()["error"]["code"] == "context_length_exceeded"
