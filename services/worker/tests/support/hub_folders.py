"""Model folders with real shapes and sparse weights, and entries that run them on the stand-in for vLLM."""

import json

from gpu_worker import preset

GB = 10**9
TOKEN_BYTES = 131_072
LLAMA_8B = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 4096,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 131_072,
    "torch_dtype": "bfloat16",
}


def write_folder(folder, weights_gb=16, template="", **config):
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(LLAMA_8B | config))
    if template:
        (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": template}))
    with (folder / "model.safetensors").open("wb") as file:
        file.truncate(int(weights_gb * GB))
    return folder


def write_tokenizer(folder):
    """Write a tokenizer.json in which each word is a token, as in the stand-in server."""
    model = {"type": "WordLevel", "vocab": {"[UNK]": 0, "word": 1}, "unk_token": "[UNK]"}
    path = folder / "tokenizer.json"
    path.write_text(json.dumps({"version": "1.0", "added_tokens": [], "pre_tokenizer": {"type": "WhitespaceSplit"}, "model": model}))
    return path


def unsized(name, folder, *args, weights_gb=16, takes_gb=None, kind="vllm", more="", **config):
    """Return an entry without a `size`. Its server needs `takes_gb` beside its KV cache."""
    source = write_folder(folder / name, weights_gb, **config)
    context = config.get("max_position_embeddings", LLAMA_8B["max_position_embeddings"])
    cache = f"kv={int((takes_gb or weights_gb + 2) * GB)},{TOKEN_BYTES},{context}"
    return preset(name, folder, kind, f"args = {json.dumps([cache, *args])}\n{more}", f"path:{source}")
