"""The kinds of model that a seed draws: the files that Roost reads, and the true sizes that only the stand-in server knows."""

import json
from dataclasses import dataclass, field
from typing import NamedTuple

from neighbours.cards import GB, by_worker

CHAT, EMBED, RERANK, TRANSCRIBE = "chat/completions", "embeddings", "rerank", "audio/transcriptions"
GRAPH_BYTES = 600_000_000  # on each card
USUAL_TOKENS = 32_768  # the least cache that the manual promises
DENSE_FACTOR = 1.5  # a worker has no tokenizer, so it may allow for this many more tokens than a prompt has
WINDOW_TOKENS = 1024
SLACK = 1.15  # of a generous estimate


class Kind(NamedTuple):
    """`token_bytes` are those of the layers with full attention, and `window_bytes` those of the sliding ones."""

    config: dict
    weights_bytes: float
    token_bytes: int
    activation_bytes: float
    window_bytes: int = 0
    route: str = CHAT
    args: tuple = ()

    @property
    def context(self):
        return self.config.get("max_position_embeddings") or self.config["max_target_positions"]


def dense(family, layers, heads, weights_gb, context):
    config = {"architectures": [f"{family}ForCausalLM"], "model_type": family.lower(), "num_hidden_layers": layers, "head_dim": 128}
    config |= {"num_attention_heads": heads, "num_key_value_heads": 8, "hidden_size": 128 * heads, "max_position_embeddings": context}
    return Kind(config, weights_gb * GB, layers * 4096, min(1.5 * GB, heads * 35_000_000))


TINY = dense("Qwen3", 28, 16, 1.2, 32_768)
GEMMA = {"architectures": ["Gemma3ForCausalLM"], "model_type": "gemma3_text", "num_hidden_layers": 48, "num_attention_heads": 16}
GEMMA |= {"num_key_value_heads": 8, "head_dim": 256, "sliding_window": WINDOW_TOKENS, "max_position_embeddings": 131_072}
WHISPER = {"architectures": ["WhisperForConditionalGeneration"], "model_type": "whisper", "d_model": 1280, "num_hidden_layers": 32}
WHISPER |= {"decoder_layers": 32, "decoder_attention_heads": 20, "max_source_positions": 1500, "max_target_positions": 448}
AS_CLASSIFIER = json.dumps({"architectures": ["Qwen3ForSequenceClassification"], "is_original_qwen3_reranker": True})
LLAMA_8B = dense("Llama", 32, 32, 16, 131_072)
KINDS = {
    "0.6b": TINY,
    "3b": dense("Llama", 28, 24, 6.4, 131_072),
    "8b": LLAMA_8B,
    "27b": dense("Qwen3", 56, 64, 54, 40_960),
    "70b": dense("Llama", 80, 64, 141, 131_072),
    "unknown": LLAMA_8B._replace(config=LLAMA_8B.config | {"model_type": "unheard_of"}),
    "sliding": Kind(GEMMA, 24 * GB, 8 * 8192, 1.2 * GB, window_bytes=40 * 8192),
    "embedder": TINY._replace(route=EMBED, args=("--runner", "pooling")),
    "reranker": TINY._replace(route=RERANK, args=("--runner", "pooling", "--hf_overrides", AS_CLASSIFIER)),
    "whisper": Kind(WHISPER, 3.1 * GB, 163_840, 0.6 * GB, route=TRANSCRIBE),
}


@dataclass(eq=False)
class Model:
    """An entry. It may state `size_bytes` or vLLM's `fraction`. `fault` is one of `server.FAULTS`, which its next starts meet."""

    name: str
    kind: Kind
    preset: str = "vllm"
    size_bytes: int = 0
    fraction: float = 0.0
    sleeps: bool = False
    has_failed_to_wake: bool = False
    pasted: tuple = ()
    fault: str = ""
    servers: list = field(default_factory=list)  # all that it has had
    longest_tokens: int = 0  # of its prompts so far

    def __str__(self):
        stated = {"size": self.size_bytes / GB, "fraction": self.fraction, "sleeps": self.sleeps, "pasted": self.pasted}
        return " ".join([self.name, self.preset, *(f"{key}={value}" for key, value in stated.items() if value)])

    @property
    def running(self):
        return [server for server in self.servers if not server.ended.done()]

    @property
    def token_bytes(self):
        """SGLang gives the sliding layers 0.8 tokens for each token of the others."""
        return self.kind.token_bytes + (0.8 * self.kind.window_bytes if self.preset == "sglang" else 0)

    def window_bytes(self, card):
        """Return what vLLM keeps for the sliding layers of one request: the window, and two steps of a prefill."""
        step_tokens = 8192 if card.total > 65 * GB else 2048
        return 0 if self.preset == "sglang" else self.kind.window_bytes * (WINDOW_TOKENS + 2 * step_tokens)

    def true_bytes(self, card, tokens, gpus=1):
        """Return what a server needs of each card for a prompt, besides its context."""
        shared_bytes = self.kind.weights_bytes + self.window_bytes(card) + tokens * self.token_bytes
        return shared_bytes / gpus + GRAPH_BYTES + self.kind.activation_bytes

    def limit_on(self, card):
        return self.size_bytes or (self.fraction or 0.9) * card.usable

    def fits(self, card, tokens=12_000, gpus=1):
        """Return whether a server on such cards clearly holds a prompt, if it has them to itself."""
        spare_bytes = 1.5 * GB if gpus == 1 else 3 * GB
        holds_size = self.size_bytes + spare_bytes <= card.usable
        return holds_size and self.true_bytes(card, tokens, gpus) + spare_bytes <= self.limit_on(card)

    def generous_bytes(self, card, tokens=0):
        """Return the most of one card that a sound estimate could ask for a prompt."""
        if self.size_bytes or self.fraction:
            [machine] = [each for each in by_worker.values() if card in each]  # a fraction is of its largest card
            return (self.size_bytes or self.fraction * max(each.total for each in machine)) + GB
        cache_tokens = max(USUAL_TOKENS, DENSE_FACTOR * tokens)
        return SLACK * (self.true_bytes(card, cache_tokens) + 2.5 * GB)

    def write(self, folder):
        """Write the model's files, and return its entry."""
        source = folder / self.name
        if not source.exists():
            source.mkdir()
            (source / "config.json").write_text(json.dumps(self.kind.config | {"torch_dtype": "bfloat16"}))
            (source / "tokenizer.json").touch()
            with (source / "model.safetensors").open("wb") as sparse:
                sparse.truncate(int(self.kind.weights_bytes))
        args = [*self.kind.args, *self.pasted]
        if self.fraction:
            args += ["--gpu-memory-utilization", str(self.fraction)]
        values = {"preset": self.preset, "source": f"path:{source}", "args": args, "options.program": str(folder / self.preset)}
        values |= {"size": self.size_bytes and f"{self.size_bytes // GB}GB", "options.sleep": self.sleeps, "limits.parallel": 2}
        return "".join([f'[models."{self.name}"]\n', *(f"{key} = {json.dumps(value)}\n" for key, value in values.items() if value)])


def runs_on(model, cards):
    """Return whether one machine's cards can run a model. Only a model without a stated size is divided among several."""
    largest = sorted(cards, key=lambda card: -card.total)
    most_gpus = 1 if model.size_bytes or model.fraction else len(cards)
    return any(model.fits(largest[gpus - 1], gpus=gpus) for gpus in (1, 2, 3, 4, 8) if gpus <= most_gpus)


def draw_models(rng, cards):
    """Draw a catalogue that these cards can run: a few kinds, so that some seeds have many equal models."""
    kinds = rng.sample(list(KINDS), rng.choice((2, 3, 5)))
    count = rng.choice((2, 2, 3, 4, 6, 8))
    sglang_share, sleeps = rng.choice((0, 0, 0.3, 1)), rng.random() < 0.15
    models = []
    while len(models) < count:
        name = rng.choice(kinds)
        model = Model(f"{name}-{len(models)}", KINDS[name], sleeps=sleeps)
        if model.kind.route == CHAT and rng.random() < sglang_share:
            model.preset = "sglang"
        elif rng.random() < 0.1:
            model.size_bytes = int(model.generous_bytes(cards[0]) // GB) * GB
        elif rng.random() < 0.1:
            model.fraction = rng.choice((0.3, 0.45))
        if runs_on(model, cards):
            models.append(model)
        else:
            kinds.append(rng.choice(list(KINDS)))
    return models
