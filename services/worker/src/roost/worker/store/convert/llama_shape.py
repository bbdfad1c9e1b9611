"""The shape of a Llama model, by the config.json that its authors publish. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from roost.cluster.json_tables import Table, table
from roost.worker.store.convert.model_config import UnsupportedModel, number, whole

ARCHITECTURE: Final = "LlamaForCausalLM"


@dataclass(frozen=True, slots=True)
class LlamaShape:
    """Lengths in numbers of a vector, but `context_tokens` and `vocabulary`, which are in tokens.

    `rope_divisors`: what each frequency of the positions is divided by, one for each pair of a head's numbers; empty: none is.
    `is_tied`: the embeddings are the output's weights, too.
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


def llama_shape(config: Table) -> LlamaShape:
    """Raises Unfit where the model is of another kind, or is not told of in full."""
    architectures = config.get("architectures")
    if architectures != [ARCHITECTURE]:
        found = ", ".join(map(str, architectures)) if isinstance(architectures, list) else "none that is told"
        raise UnsupportedModel(f"has the architecture {found[:80]}, and GGUF files are made here of {ARCHITECTURE} alone")
    if quantization := table(config.get("quantization_config")):
        raise UnsupportedModel(f"is quantized already ({quantization.get('quant_method')!r:.40})")
    if config.get("hidden_act", "silu") != "silu":
        raise UnsupportedModel(f"has hidden_act = {config['hidden_act']!r:.40}, where Llama has 'silu'")
    width, heads = whole(config, "hidden_size"), whole(config, "num_attention_heads")
    head_width = whole(config, "head_dim", width // heads)
    rope = table(config.get("rope_parameters")) or {"rope_theta": config.get("rope_theta", 10_000.0), **table(config.get("rope_scaling"))}
    rope_base = number(rope, "rope_theta", 10_000.0)
    return LlamaShape(
        layers=whole(config, "num_hidden_layers"),
        width=width,
        inner_width=whole(config, "intermediate_size"),
        heads=heads,
        key_heads=whole(config, "num_key_value_heads", heads),
        head_width=head_width,
        context_tokens=whole(config, "max_position_embeddings"),
        vocabulary=whole(config, "vocab_size"),
        norm_epsilon=number(config, "rms_norm_eps", 1e-6),
        rope_base=rope_base,
        rope_divisors=rope_divisors(rope, rope_base, head_width),
        is_tied=config.get("tie_word_embeddings") is True,
    )


def rope_divisors(rope: Table, base: float, head_width: int) -> tuple[float, ...]:
    """By the rule of Llama 3.1: slow turns are slowed by `factor`, quick ones stay, and between them it goes over smoothly.

    Raises Unfit for other rules.
    """
    kind = rope.get("rope_type", rope.get("type", "default"))
    if kind == "default":
        return ()
    if kind != "llama3":
        raise UnsupportedModel(f"stretches its positions by the rule {kind!r:.40}, which is not made here")
    factor, slow, quick = (number(rope, key, 1.0) for key in ("factor", "low_freq_factor", "high_freq_factor"))
    trained_tokens = whole(rope, "original_max_position_embeddings")
    divisors = []
    for pair in range(head_width // 2):
        turns = trained_tokens * base ** (-2 * pair / head_width) / (2 * math.pi)  # over the length that it was first trained for
        kept = min(1.0, max(0.0, (turns - slow) / (quick - slow))) if quick > slow else float(turns >= quick)
        divisors.append(1 / (kept + (1 - kept) / factor))
    return tuple(divisors)
