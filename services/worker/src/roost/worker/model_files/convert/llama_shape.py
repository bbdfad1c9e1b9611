"""Read a Llama model's dimensions from its config.json. No IO."""

import math
from dataclasses import dataclass
from typing import Final

from roost.cluster.values import Table, table
from roost.worker.model_files.convert.model_config import UnsupportedModel, positive_float, positive_int

ARCHITECTURE: Final = "LlamaForCausalLM"
MAX_HEAD_WIDTH: Final = 65_536  # bounds the work for `rope_divisors`


@dataclass(frozen=True, slots=True)
class LlamaShape:
    """The dimensions of a Llama model. Widths count vector elements; `context_tokens` and `vocabulary` count tokens.

    `rope_divisors` has one RoPE frequency divisor per pair of head dimensions, or is empty without scaling. `is_tied` means that the input
    embeddings are also the output weights.
    """

    layers: int
    width: int
    inner_width: int
    heads: int
    key_heads: int
    head_width: int
    context_tokens: int
    vocabulary: int
    norm_epsilon: float
    rope_base: float
    rope_divisors: tuple[float, ...]
    is_tied: bool

    @property
    def converted_bytes(self) -> int:
        """The size of the matrices after the conversion to Q8_0, which stores 32 weights in 34 bytes."""
        layer = 2 * self.head_width * (self.heads + self.key_heads) + 3 * self.inner_width
        return self.width * (self.layers * layer + self.vocabulary * (1 if self.is_tied else 2)) * 34 // 32


def llama_shape(config: Table) -> LlamaShape:
    """Parse a config.json. Raises UnsupportedModel if it is incomplete or not an unquantized Llama model."""
    architectures = config.get("architectures")
    if architectures != [ARCHITECTURE]:
        found = ", ".join(map(str, architectures)) if isinstance(architectures, list) else "(unspecified)"
        raise UnsupportedModel(f"has the architecture {found[:80]}; only {ARCHITECTURE} can be converted")
    if quantization := table(config.get("quantization_config")):
        raise UnsupportedModel(f"is quantized already ({quantization.get('quant_method')!r:.40})")
    if config.get("hidden_act", "silu") != "silu":
        raise UnsupportedModel(f"has hidden_act = {config['hidden_act']!r:.40}, where Llama has 'silu'")
    width, heads = positive_int(config, "hidden_size"), positive_int(config, "num_attention_heads")
    head_width = positive_int(config, "head_dim", width // heads, most=MAX_HEAD_WIDTH)
    rope = table(config.get("rope_parameters")) or {"rope_theta": config.get("rope_theta", 10_000.0), **table(config.get("rope_scaling"))}
    rope_base = positive_float(rope, "rope_theta", 10_000.0)
    return LlamaShape(
        layers=positive_int(config, "num_hidden_layers"),
        width=width,
        inner_width=positive_int(config, "intermediate_size"),
        heads=heads,
        key_heads=positive_int(config, "num_key_value_heads", heads),
        head_width=head_width,
        context_tokens=positive_int(config, "max_position_embeddings"),
        vocabulary=positive_int(config, "vocab_size"),
        norm_epsilon=positive_float(config, "rms_norm_eps", 1e-6),
        rope_base=rope_base,
        rope_divisors=rope_divisors(rope, rope_base, head_width),
        is_tied=config.get("tie_word_embeddings") is True,
    )


def rope_divisors(rope: Table, base: float, head_width: int) -> tuple[float, ...]:
    """Compute Llama 3.1 RoPE scaling: divide low frequencies by `factor`, keep high ones, and interpolate between them.

    Raises UnsupportedModel for other scaling types.
    """
    kind = rope.get("rope_type", rope.get("type", "default"))
    if kind == "default":
        return ()
    if kind != "llama3":
        raise UnsupportedModel(f"uses the unsupported RoPE scaling type {kind!r:.40}")
    factor, slow, quick = (positive_float(rope, key, 1.0) for key in ("factor", "low_freq_factor", "high_freq_factor"))
    trained_tokens = positive_int(rope, "original_max_position_embeddings")
    divisors = []
    for pair in range(head_width // 2):
        turns = trained_tokens * base ** (-2 * pair / head_width) / (2 * math.pi)  # rotations over the original context length
        kept = min(1.0, max(0.0, (turns - slow) / (quick - slow))) if quick > slow else float(turns >= quick)
        divisors.append(1 / (kept + (1 - kept) / factor))
    return tuple(divisors)
