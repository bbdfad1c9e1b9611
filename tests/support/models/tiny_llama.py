"""Build tiny random Llama models in their published format, with a reference implementation that does not use llama.cpp."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
from gguf.vocab import bytes_to_unicode
from numpy.typing import NDArray

from roost.worker.model_files.convert.pre_tokenizer import RULES

WIDTH, INNER_WIDTH, LAYERS, HEADS, KEY_HEADS, HEAD_WIDTH = 64, 96, 2, 4, 2, 32
BASE, EPSILON = 10_000.0, 1e-5
END = "<|end|>"
TEMPLATE = "{{ messages[0].content }}"
LLAMA_3_ROPE = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
}

Numbers = NDArray[np.float32]


@dataclass(frozen=True)
class TinyLlama:
    """`rule` is llama.cpp's name for the pre-tokenizer. Tokens are bytes, and the model generates only letters and similar characters."""

    seed: int = 1
    rule: str = "smollm"
    is_tied: bool = True
    rope: Mapping[str, object] | None = None
    weights: dict[str, Numbers] = field(default_factory=dict)

    def __post_init__(self) -> None:
        rng = np.random.default_rng(self.seed)
        tokens = [byte for byte, _ in sorted(bytes_to_unicode().items())]
        is_printable = np.array([[32 <= byte < 127] for byte in tokens] + [[False]], np.float32)

        def add(name: str, *shape: int) -> None:
            whole = rng.integers(-127, 127, shape)
            whole[:, ::32] = rng.choice(
                [-127, 127], whole[:, ::32].shape
            )  # the largest of each block, so that both BF16 and Q8_0 have these numbers exactly
            self.weights[name] = (whole / 512).astype(np.float32)

        add("model.embed_tokens.weight", len(is_printable), WIDTH)
        if not self.is_tied:
            add("lm_head.weight", len(is_printable), WIDTH)
        self.weights["model.embed_tokens.weight" if self.is_tied else "lm_head.weight"] *= is_printable
        self.weights["model.norm.weight"] = np.ones(WIDTH, np.float32)
        for layer in range(LAYERS):
            block = f"model.layers.{layer}"
            for name in ("input_layernorm", "post_attention_layernorm"):
                self.weights[f"{block}.{name}.weight"] = rng.uniform(0.5, 1.5, WIDTH).astype(np.float32)
            add(f"{block}.self_attn.q_proj.weight", HEADS * HEAD_WIDTH, WIDTH)
            add(f"{block}.self_attn.k_proj.weight", KEY_HEADS * HEAD_WIDTH, WIDTH)
            add(f"{block}.self_attn.v_proj.weight", KEY_HEADS * HEAD_WIDTH, WIDTH)
            add(f"{block}.self_attn.o_proj.weight", WIDTH, HEADS * HEAD_WIDTH)
            add(f"{block}.mlp.gate_proj.weight", INNER_WIDTH, WIDTH)
            add(f"{block}.mlp.up_proj.weight", INNER_WIDTH, WIDTH)
            add(f"{block}.mlp.down_proj.weight", WIDTH, INNER_WIDTH)

    def files(self, *, parts: int = 1) -> dict[str, bytes]:
        """Return the repository's files, with the weights split into `parts` shards."""
        names = sorted(self.weights)
        shares = {f"model-{part + 1:05}-of-{parts:05}.safetensors": names[part::parts] for part in range(parts)}
        if parts == 1:
            shares = {"model.safetensors": names}
        index = {"weight_map": {name: file for file, share in shares.items() for name in share}}
        return {
            "config.json": json.dumps(self.config()).encode(),
            "tokenizer.json": json.dumps(self.tokenizer()).encode(),
            "tokenizer_config.json": json.dumps({"bos_token": END, "eos_token": END, "chat_template": TEMPLATE}).encode(),
            **({"model.safetensors.index.json": json.dumps(index).encode()} if parts > 1 else {}),
            **{file: safetensors({name: self.weights[name] for name in share}) for file, share in shares.items()},
        }

    def config(self) -> dict[str, object]:
        return {
            "architectures": ["LlamaForCausalLM"],
            "hidden_size": WIDTH,
            "intermediate_size": INNER_WIDTH,
            "num_hidden_layers": LAYERS,
            "num_attention_heads": HEADS,
            "num_key_value_heads": KEY_HEADS,
            "head_dim": HEAD_WIDTH,
            "max_position_embeddings": 512,
            "vocab_size": 257,
            "rms_norm_eps": EPSILON,
            "rope_theta": BASE,
            "rope_scaling": self.rope,
            "tie_word_embeddings": self.is_tied,
        }

    def tokenizer(self) -> dict[str, object]:
        letters = bytes_to_unicode()
        model = {"type": "BPE", "ignore_merges": self.rule == "llama-bpe", "merges": ["\u0100 \u0100"]}
        return {
            "added_tokens": [{"id": 256, "content": END, "special": True}],
            "pre_tokenizer": {"type": "Sequence", "pretokenizers": RULES[self.rule]},
            "model": {**model, "vocab": {letters[byte]: byte for byte in range(256)}},
        }

    def answer(self, prompt: str, tokens: int) -> str:
        """Generate by greedy decoding."""
        text = list(prompt.encode())
        for _ in range(tokens):
            text.append(int(self._logits(text)[-1].argmax()))
        return bytes(text[len(prompt) :]).decode()

    def _logits(self, tokens: list[int]) -> Numbers:
        """Compute the logits by the authors' formulas, without a KV cache."""
        numbers = self.weights["model.embed_tokens.weight"][tokens]
        for layer in range(LAYERS):
            block = {name.removeprefix(f"model.layers.{layer}."): weights for name, weights in self.weights.items()}
            numbers = numbers + self._attention(block, normed(numbers, block["input_layernorm.weight"]))
            inner = normed(numbers, block["post_attention_layernorm.weight"])
            gate = inner @ block["mlp.gate_proj.weight"].T
            numbers = numbers + (gate / (1 + np.exp(-gate)) * (inner @ block["mlp.up_proj.weight"].T)) @ block["mlp.down_proj.weight"].T
        output = self.weights["model.embed_tokens.weight" if self.is_tied else "lm_head.weight"]
        return normed(numbers, self.weights["model.norm.weight"]) @ output.T

    def _attention(self, block: Mapping[str, Numbers], numbers: Numbers) -> Numbers:
        count = len(numbers)
        queries, keys, values = (
            (numbers @ block[f"self_attn.{name}_proj.weight"].T).reshape(count, -1, HEAD_WIDTH).swapaxes(0, 1) for name in "qkv"
        )
        queries, keys = self._turned(queries), self._turned(keys)
        keys, values = (np.repeat(each, HEADS // KEY_HEADS, axis=0) for each in (keys, values))
        scores = queries @ keys.swapaxes(1, 2) / np.sqrt(HEAD_WIDTH) + np.triu(np.full((count, count), -np.inf), 1)
        shares = np.exp(scores - scores.max(axis=-1, keepdims=True))
        seen = (shares / shares.sum(axis=-1, keepdims=True)) @ values
        return np.asarray(seen.swapaxes(0, 1).reshape(count, -1) @ block["self_attn.o_proj.weight"].T)

    def _turned(self, heads: Numbers) -> Numbers:
        """Apply rotary position embedding, pairing each value with the one half a head away."""
        frequencies = BASE ** (-np.arange(0, HEAD_WIDTH, 2) / HEAD_WIDTH)
        if self.rope:
            wave_lengths = 2 * np.pi / frequencies
            smooth = (64 / wave_lengths - 1.0) / (4.0 - 1.0)
            between = (1 - smooth) * frequencies / 8.0 + smooth * frequencies
            frequencies = np.where(wave_lengths > 64 / 1.0, frequencies / 8.0, np.where(wave_lengths < 64 / 4.0, frequencies, between))
        angles = np.outer(np.arange(heads.shape[1]), np.tile(frequencies, 2))
        first, second = np.split(heads, 2, axis=-1)
        return np.asarray(heads * np.cos(angles) + np.concatenate([-second, first], axis=-1) * np.sin(angles))


def normed(numbers: Numbers, weights: Numbers) -> Numbers:
    return np.asarray(numbers / np.sqrt((numbers**2).mean(axis=-1, keepdims=True) + EPSILON) * weights)


def safetensors(weights: Mapping[str, Numbers]) -> bytes:
    """Encode tensors in BF16, in the format of github.com/huggingface/safetensors."""
    head: dict[str, object] = {}
    content = b""
    for name, numbers in weights.items():
        stored = (numbers.view(np.uint32) >> 16).astype("<u2").tobytes()
        head[name] = {"dtype": "BF16", "shape": numbers.shape, "data_offsets": [len(content), len(content) + len(stored)]}
        content += stored
    written = json.dumps(head).encode()
    return len(written).to_bytes(8, "little") + written + content
