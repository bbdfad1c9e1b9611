"""A model's size and context are read from its source's first bytes. The hub is a stand-in that follows its `resolve` route."""

import json
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.download.inspection import inspect_source, read_from_web

LLAMA = {
    "architectures": ["LlamaForCausalLM"],
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "num_hidden_layers": 30,
    "max_position_embeddings": 8192,
    "vocab_size": 49152,
    "tie_word_embeddings": True,
}


def tokenizer(words=1, **model):
    rule = {"type": "ByteLevel", "add_prefix_space": False}
    return json.dumps({"pre_tokenizer": rule, "model": {"type": "BPE", **model, "vocab": dict.fromkeys(range(words), 0)}}).encode()


@pytest.fixture
def hub():
    files = {}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            content = files.get(self.path.removeprefix("/org/repo/resolve/main/"))
            is_gated = "gated" in self.path and self.headers["Authorization"] != "Bearer hf_1"
            self.send_response(401 if is_gated else 404 if content is None else 206)
            part = (content or b"")[: int(self.headers["Range"].rpartition("-")[2]) + 1]
            self.send_header("Content-Range", f"bytes 0-{len(part) - 1}/{len(content or b'')}")
            self.end_headers()
            self.wfile.write(part)

        def log_message(self, *_):
            pass

    def inspect(source, **environment):
        environment = {"HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}", "HF_HOME": "/nonexistent", **environment}
        return inspect_source(source, partial(read_from_web, environment))

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield files, inspect
        server.shutdown()


async def test_a_split_gguf_file_has_the_size_of_all_its_shards(hub, tmp_path):
    files, inspect = hub
    files |= {
        "gated-00001-of-00002.gguf": write_tiny_gguf(tmp_path / "m.gguf", trained=777).read_bytes(),
        "gated-00002-of-00002.gguf": b"x" * 9,
    }
    found = await inspect("hf:org/repo/gated-00001-of-00002.gguf", HF_TOKEN="hf_1")  # noqa: S106 - a stand-in's
    assert found == {"size_bytes": sum(map(len, files.values())), "context_tokens": 777, "architecture": "llama"}


async def test_a_sharded_repository_has_the_size_in_its_index(hub):
    files, inspect = hub
    files["config.json"] = json.dumps({"text_config": {"max_position_embeddings": 40960}}).encode()
    files["model.safetensors.index.json"] = json.dumps({"metadata": {"total_size": 16 * 10**9}, "weight_map": {"a": "b" * 5000}}).encode()
    found = await inspect("hf:org/repo")
    assert (found["size_bytes"], found["context_tokens"]) == (16 * 10**9, 40960)


@pytest.mark.parametrize(
    ("config", "tokens"),
    [
        ({"max_seq_len": 2048}, 2048),
        ({"max_target_positions": 448}, 448),
        ({"max_position_embeddings": 8192, "model_max_length": 131072}, 131072),
        ({"max_position_embeddings": 8192, "seq_length": 4096, "model_max_length": 10**30}, 4096),
        ({"max_position_embeddings": 512, "text_config": {"max_position_embeddings": 4096}}, 4096),
        ({"max_position_embeddings": 4096, "rope_scaling": {"type": "linear", "factor": 4.0}}, 16384),
        ({"max_position_embeddings": 4096, "rope_parameters": {"rope_type": "yarn", "factor": 4.0}}, 4096),
        ({"max_position_embeddings": 4096, "model_type": "gemma3_text", "rope_scaling": {"type": "linear", "factor": 8}}, 4096),
        ({"max_position_embeddings": True, "seq_len": "9", "rope_scaling": {"type": [], "factor": "x"}}, None),
    ],
)
async def test_a_repository_has_the_context_that_vllm_derives(hub, config, tokens):
    files, inspect = hub
    files["config.json"] = json.dumps(config).encode()
    assert (await inspect("hf:org/repo")).get("context_tokens") == tokens


@pytest.mark.parametrize(("config", "weights"), [("config.json", "pytorch_model.bin"), ("params.json", "consolidated.safetensors")])
async def test_weights_in_another_format_have_a_size_but_no_conversion(hub, config, weights):
    files, inspect = hub
    files |= {config: json.dumps(LLAMA).encode(), "tokenizer.json": tokenizer(), weights: b"x" * 99}
    found = await inspect("hf:org/repo")
    assert (found["size_bytes"], found["context_tokens"], "unconvertible" in found) == (99, 8192, True)


@pytest.mark.parametrize("words", [1, 300_000])
@pytest.mark.parametrize(
    ("config", "model", "named"),
    [
        ({}, {}, ""),
        ({"architectures": ["Qwen3ForCausalLM"]}, {}, "Qwen3ForCausalLM"),
        ({"quantization_config": {"quant_method": "awq"}}, {}, "awq"),
        ({"head_dim": 10**18, "rope_scaling": {"rope_type": "llama3", "original_max_position_embeddings": 8}}, {}, "head_dim"),
        ({"rope_theta": 10**400}, {}, "rope_theta"),
        ({}, {"byte_fallback": True}, "tokenizer"),
    ],
)
async def test_a_repository_says_whether_it_can_be_converted(hub, config, model, named, words):
    files, inspect = hub
    files |= {"config.json": json.dumps(LLAMA | config).encode(), "tokenizer.json": tokenizer(words, **model), "model.safetensors": b"x"}
    found = await inspect("hf:org/repo")
    if named:
        assert named in found["unconvertible"]
    else:  # SmolLM2 135M, whose converted file has 144.8 MB with its vocabulary
        assert (found["converted_bytes"], "unconvertible" in found) == (pytest.approx(143e6, rel=0.01), False)


async def test_a_later_shard_is_no_source(hub):
    files, inspect = hub
    files["m-00002-of-00002.gguf"] = b"GGUF"
    with pytest.raises(Uninspected) as raised:
        await inspect("hf:org/repo/m-00002-of-00002.gguf")
    assert raised.value.is_invalid


@pytest.mark.parametrize("source", ["hf:org/repo", "hf:org/repo/missing.gguf", "hf:org/repo/gated.gguf", "hf:org/repo/page.gguf"])
async def test_a_wrong_source_is_told_from_an_unreachable_hub(hub, source):
    files, inspect = hub
    files |= {"page.gguf": b"<html>", "gated.gguf": b"GGUF"}
    for environment, is_invalid in (({}, True), ({"HF_ENDPOINT": f"http://127.0.0.1:{free_port()}"}, False)):
        with pytest.raises(Uninspected) as raised:
            await inspect(source, **environment)
        assert raised.value.is_invalid is is_invalid
