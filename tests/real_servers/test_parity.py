"""Roost gives the answers of the llama.cpp that it bundles, when both run with their own defaults.

The tiny models have random float32 weights, so rounding is negligible. The real ones are quantized, and get a wider tolerance.
"""

import base64
import io
import json
import os
import random
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import gguf
import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import example_cluster, ok
from installed_servers import FOLDER, PLAIN_LLAMA, plain_llama
from local_cluster import clean_environment
from PIL import Image
from tiny_encoders import write_tiny_bert
from tiny_gguf import TINY_KINDS, write_tiny_gguf, write_tiny_hybrid_gguf

from roost.cluster.model_spec import ModelSpec
from roost.infra.gguf.header import read_header
from roost.worker.engines.llama_server.model import load_command

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("parity")]
CHAT, COMPLETIONS = "/v1/chat/completions", "/v1/completions"
QUANTIZED_TOLERANCE = 0.25  # of a logprob; another batch size or thread count alone moves those of Gemma by 0.1
THINKING = (
    "{% for m in messages %}{{ m.role }} {% if m.reasoning_content and (preserve_thinking or loop.last) %}"
    "<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }} {% endfor %}{% if add_generation_prompt %}assistant{% endif %}"
)
# Requests that share a batch round differently. With the default float16, that now and then changes a token of a random model.
EXACT = {"flash_attn": "off", "cache_type_k": "f32", "cache_type_v": "f32"}
EXACT_OPTIONS = "".join(f'options.{name} = "{value}"\n' for name, value in EXACT.items())
EXACT_VARIABLES = {f"LLAMA_ARG_{name.upper()}": value for name, value in EXACT.items()}
OWN_SAMPLING = {"general.sampling.top_k": 3, "general.sampling.temp": 1.7, "general.sampling.penalty_repeat": 1.3}
INFILL_TOKENS = {f"tokenizer.ggml.fim_{name}_token_id": 4 + at for at, name in enumerate(("pre", "suf", "mid"))}
GENERATORS = {
    **TINY_KINDS,
    "untied-hybrid": partial(write_tiny_hybrid_gguf, is_tied=False),
    "own-sampling": partial(write_tiny_gguf, trained=4096, metadata=OWN_SAMPLING),
    "thinking-coder": partial(write_tiny_gguf, trained=4096, chat_template=THINKING, metadata=INFILL_TOKENS),
}
ENCODERS = {
    "embedder": partial(write_tiny_bert, pooling=gguf.PoolingType.MEAN, trained=4096),
    "reranker": partial(write_tiny_bert, is_reranker=True, trained=4096),
}
# The fields of a response that do not depend on the server's build, its clock or what it has cached.
COMPARED = {
    *("choices", "index", "message", "delta", "role", "content", "reasoning_content", "tool_calls", "function", "name", "arguments"),
    *("text", "finish_reason", "logprobs", "token", "logprob", "top_logprobs", "usage", "prompt_tokens", "completion_tokens"),
    *("prompt", "stop", "stop_type", "tokens_predicted", "tokens_evaluated", "completion_probabilities"),
    *("data", "embedding", "results", "relevance_score"),
}


def words(count, seed=0):
    rng = random.Random(seed)
    return " ".join(rng.choice("bcdfg") + rng.choice("aeiou") for _ in range(count))


def user(content):
    return [{"role": "user", "content": content}]


def requests_to_generate(question, long_text):
    chat, completion = {"messages": user(question), "max_tokens": 12}, {"prompt": question, "max_tokens": 12}
    greedy, likely = {"temperature": 0}, {"temperature": 0, "logprobs": True, "top_logprobs": 1}
    thought = {"role": "assistant", "content": "Hello.", "reasoning_content": "They greet me."}
    schema = {"type": "object", "properties": {"city": {"enum": ["Paris", "Rome"]}}, "required": ["city"]}
    return [
        (CHAT, chat | likely),
        *((CHAT, chat | {"seed": seed}) for seed in range(3)),
        (CHAT, chat | {"seed": 1, "stream": True, "stream_options": {"include_usage": True}}),
        (CHAT, chat | {"seed": 1, "temperature": 1.3, "top_k": 0}),
        (CHAT, chat | likely | {"messages": user(long_text), "max_tokens": 2}),  # SmolLM2's third token is a near tie
        (CHAT, chat | greedy | {"messages": [*user("Hi"), thought, *user(question)]}),
        (CHAT, chat | greedy | {"grammar": 'root ::= "yes" | "no"'}),
        (CHAT, chat | greedy | {"response_format": {"type": "json_schema", "json_schema": {"name": "x", "schema": schema}}}),
        ("/apply-template", {"messages": [*user("Hi"), thought, *user(question)]}),
        (COMPLETIONS, completion | {"seed": 1}),
        (COMPLETIONS, completion | {"seed": 1, "logprobs": 1, "min_p": 0.2, "logit_bias": {"300": -100}}),
        (COMPLETIONS, completion | greedy | {"prompt": [300, 301, 302], "logprobs": 1, "stream": True}),
        (COMPLETIONS, completion | greedy | {"prompt": long_text, "logprobs": 1, "max_tokens": 3}),
        ("/completion", {"prompt": question, "n_predict": 12, "seed": 1, "n_probs": 1, "id_slot": -1}),
        ("/completion", {"prompt": question, "n_predict": 12, "seed": 1, "stream": True}),
        ("/completion", {"prompt": [question, "Hi"], "n_predict": 2, "response_fields": ["content"]} | greedy),
    ]


def gist(value, tolerance=None):
    """Keep the compared fields. Of a completion's logprobs, those are the ones in llama.cpp's format."""
    if isinstance(value, list):
        return [gist(each, tolerance) for each in value]
    if isinstance(value, dict):
        value = {"content": value["content"]} if "token_logprobs" in value else value
        return {name: gist(each, tolerance) for name, each in value.items() if name in COMPARED and each is not None}
    return pytest.approx(value, abs=tolerance) if tolerance and isinstance(value, float) else value


def answer(http, path, body):
    response = http.post(path, json=body)
    assert response.status_code == 200, (path, response.text)
    if body.get("stream"):
        events = [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]
        return [event for event in events if not is_empty(event)]
    return response.json()


def is_empty(event):
    """Return whether a chunk has no output. Roost adds such chunks during a long wait."""
    choice, *_ = event.get("choices") or [None]
    if choice is None:
        return False
    parts = {**choice.get("delta", {}), **{name: choice.get(name) for name in ("text", "logprobs", "finish_reason")}}
    return not any(value for name, value in parts.items() if name != "role")


def assert_same(roost, name, plain, requests, tolerance):
    for path, body in requests:
        ours, theirs = (answer(server.http, path, {"model": name, **body}) for server in (roost, plain))
        assert gist(ours), path
        assert gist(ours) == gist(theirs, tolerance), (path, {key: str(value)[:60] for key, value in body.items()})


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    for name, write in (GENERATORS | ENCODERS).items():
        write(folder / f"{name}.gguf")
    return folder


@pytest.fixture(scope="module")
def roost(models, tmp_path_factory):
    with example_cluster(tmp_path_factory.mktemp("roost"), "", "--models", str(models)) as roost:
        yield roost


@pytest.fixture
def plain(tmp_path):
    """Starts plain llama.cpp. Its threads sleep while they wait, because other tests share the cores; that changes no result."""
    return partial(plain_llama, tmp_path, OMP_WAIT_POLICY="passive")


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.e2e] if name == "dense" else []) for name in GENERATORS])
@pytest.mark.sweep(3)
def test_a_tiny_model_generates_the_same(roost, models, plain, name):
    requests = requests_to_generate("what is the capital", words(400))
    if name == "thinking-coder":
        infill = {"input_prefix": words(900), "input_suffix": words(300, 1), "n_predict": 2, "n_probs": 1, "temperature": 0}
        requests += [("/infill", infill), ("/infill", infill | {"input_extra": [{"filename": "a", "text": words(200, 2)}], "stream": True})]
    with plain(models / f"{name}.gguf") as server:
        assert_same(roost, name, server, requests, 0.05)
    assert ok(roost.http.post("/v1/embeddings", json={"model": name, "input": "a cat"}))["data"][0]["embedding"]
    assert ok(roost.chat(name))["choices"]


@pytest.mark.parametrize("kind", ["hybrid", "dense", "sliding-window"])
@pytest.mark.sweep(0)
def test_long_and_overlapping_answers_are_those_that_llama_cpp_gives_one_at_a_time(tmp_path, plain, kind):
    """The answers do not fit the cache together, so each is paused."""
    file = TINY_KINDS[kind](tmp_path / "m.gguf", trained=2048, only_words=True)
    greedy = {"model": "m", "temperature": 0}
    requests = [
        (CHAT, greedy | {"messages": user(words(300, 1)), "max_tokens": 1200}),
        (CHAT, greedy | {"messages": user(words(300, 2)), "stream": True, "stream_options": {"include_usage": True}}),
        (COMPLETIONS, greedy | {"prompt": words(300, 3), "max_tokens": 1200, "stream": True}),
        (CHAT, greedy | {"messages": user(words(5, 4)), "max_tokens": 12}),
    ]
    with (
        example_cluster(tmp_path, f'[models.m]\nsource = "path:{file}"\n{EXACT_OPTIONS}') as roost,
        ThreadPoolExecutor(len(requests)) as pool,
    ):
        ours = list(pool.map(lambda request: answer(roost.http, *request), requests))
    with plain(file, **EXACT_VARIABLES) as server:
        theirs = [answer(server.http, *request) for request in requests]
    assert gist(ours) == gist(theirs)


def test_a_sliding_window_model_reuses_its_system_prompt_after_a_long_chat_as_llama_cpp_does(tmp_path, plain):
    template = (
        "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}</s>{% endfor %}{% if add_generation_prompt %}<s>assistant\n{% endif %}"
    )
    file = write_tiny_gguf(tmp_path / "m.gguf", trained=4096, window=128, chat_template=template)
    with example_cluster(tmp_path, f'[models.m]\nsource = "path:{file}"\nlimits.parallel = 1') as roost, plain(file) as server:
        cached = []
        for http in (roost.http, server.http):
            messages = [{"role": "system", "content": words(300)}]
            for turn in range(4):
                messages += user(words(100, turn + 1))
                messages.append(answer(http, CHAT, {"model": "m", "messages": messages, "max_tokens": 4})["choices"][0]["message"])
            cached.append(answer(http, CHAT, {"model": "m", "messages": [messages[0], *user("hi")], "max_tokens": 1})["timings"]["cache_n"])
    assert cached[0] == cached[1] > 500


@pytest.mark.parametrize("name", ["dense", "own-sampling"])
@pytest.mark.sweep(1)
def test_more_choices_than_slots_sample_as_single_requests_do(tmp_path, models, plain, name):
    file = models / f"{name}.gguf"
    entry = f'[models.m]\nsource = "path:{file}"\n{EXACT_OPTIONS}'
    with example_cluster(tmp_path, entry) as roost, plain(file, **EXACT_VARIABLES) as server:
        for path, body in ((CHAT, {"messages": user("hi")}), (COMPLETIONS, {"prompt": "hi"}), (COMPLETIONS, {"prompt": "hi", "top_k": 2})):
            fields = {"model": "m", "max_tokens": 8, **body}
            ours = answer(roost.http, path, fields | {"n": 5, "seed": 10})["choices"]
            theirs = [answer(server.http, path, fields | {"seed": 10 + at})["choices"][0] | {"index": at} for at in range(5)]
            assert gist(ours) == gist(theirs)


def test_an_embedder_embeds_the_same_up_to_its_trained_length(roost, models, plain):
    requests = [("/v1/embeddings", {"input": text}) for text in ("a cat", ["a", words(100)], words(400), words(2047))]
    with plain(models / "embedder.gguf", "--embeddings", "--batch-size", "4096", "--ubatch-size", "4096") as server:
        assert_same(roost, "embedder", server, requests, 0.001)
    assert ok(roost.http.post("/v1/embeddings", json={"model": "embedder", "input": words(2047)}))["usage"]["prompt_tokens"] == 4096
    assert roost.http.post("/completion", json={"model": "embedder", "prompt": "a"}).status_code == 400
    too_long = roost.http.post("/v1/embeddings", json={"model": "embedder", "input": words(2048)})
    assert (too_long.status_code, too_long.json()["error"]["code"]) == (400, "context_length_exceeded")


def test_a_reranker_in_a_folder_scores_the_same_up_to_its_trained_length(roost, models, plain):
    requests = [("/v1/rerank", {"query": "a cat", "documents": ["a dog", words(count)]}) for count in (5, 2000)]
    with plain(models / "reranker.gguf", "--reranking", "--batch-size", "4096", "--ubatch-size", "4096") as server:
        assert_same(roost, "reranker", server, requests, 0.005)


def prepared(name, pattern):
    command = [sys.executable, "-m", "roost.worker", "prepare", name]
    if subprocess.run(command, env=clean_environment(), capture_output=True, timeout=300, check=False).returncode:
        assert not os.environ.get("CI"), f"{name} cannot be fetched"
        pytest.skip(f"needs {name}")
    return next(Path("~/.cache/roost/models").expanduser().glob(pattern))


@pytest.mark.parametrize(
    ("name", "pattern", "routes"),
    [
        ("smollm2-135m-instruct", "fetched-*/SmolLM2-135M-Instruct.gguf", (CHAT, COMPLETIONS, "/apply-template")),
        ("gemma-3-270m", "gemma3-270m-q4-k-m.gguf", (COMPLETIONS, "/completion")),  # a base model
    ],
    ids=["smollm2", "gemma"],
)
@pytest.mark.sweep(0)
def test_a_real_model_generates_the_same(tmp_path, plain, name, pattern, routes):
    file = prepared(name, pattern)
    requests = requests_to_generate("What is the capital of France?", "One, two, three, four, five. " * 50)
    with example_cluster(tmp_path, f'[models.m]\nsource = "path:{file}"') as roost, plain(file) as server:
        assert_same(roost, "m", server, [request for request in requests if request[0] in routes], QUANTIZED_TOLERANCE)


@pytest.mark.skipif(not (FOLDER / "smolvlm/.installed").exists(), reason="needs scripts/install_model_servers.sh transformers smolvlm")
@pytest.mark.sweep(0)
def test_a_real_vision_model_sees_the_same(tmp_path, plain):
    model, projector, picture = FOLDER / "smolvlm/model.gguf", FOLDER / "smolvlm/mmproj.gguf", io.BytesIO()
    Image.new("RGB", (64, 64), "red").save(picture, "PNG")
    url = f"data:image/png;base64,{base64.b64encode(picture.getvalue()).decode()}"
    content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "What colour is this?"}]
    request = {"messages": user(content), "max_tokens": 8, "temperature": 0, "logprobs": True, "top_logprobs": 1}
    entry = f'[models.m]\nsource = "path:{model}"\noptions.mmproj = "{projector}"'
    with example_cluster(tmp_path, entry) as roost, plain(model, "--mmproj", str(projector)) as server:
        assert_same(roost, "m", server, [(CHAT, request)], QUANTIZED_TOLERANCE)


@pytest.mark.parametrize("name", ["dense", "sliding-window", "hybrid", "embedder"])
def test_every_parameter_that_departs_from_llama_cpps_default_is_in_the_manuals_table(models, name):
    manual = (Path(__file__).parents[2] / "docs/reference/llama-cpp.md").read_text().partition("## Departures")[2]
    listed = {name for row in manual.splitlines() if row.startswith("| `") for name in re.findall(r"`(.*?)`", row.split("|")[1])}
    path = models / f"{name}.gguf"
    settings = {**load_command(ModelSpec("m", "llama-server", f"path:{path}"), path, read_header(path), 7), "key": "k", "slot_folder": "/"}
    found = subprocess.run([sys.executable, PLAIN_LLAMA, "--compare", json.dumps(settings)], capture_output=True, check=True, timeout=300)
    departures = json.loads(found.stdout)
    assert "n_ctx" in departures
    assert {name: values for name, values in departures.items() if not {name, name.rpartition(".")[0]} & listed} == {}
