"""Read from a model's config.json how its KV cache grows, and how long its context is. No IO."""

from typing import Final, NamedTuple

from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.cluster.values import Table, array, table

MAX_DIMENSION: Final = 2**24
MAX_LAYERS: Final = 1024
STATE_BYTES: Final = 4  # of each value of a recurrent state
# Gemma 3's files leave out what equals these defaults of the transformers library.
_GEMMA3: Final = {
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "max_position_embeddings": 131_072,
    "sliding_window_pattern": 6,
}
_CONTEXT_KEYS: Final = (
    "max_position_embeddings", "n_positions", "max_seq_len", "seq_length", "model_max_length", "max_target_positions",
    "max_sequence_length", "max_seq_length", "seq_len",
)  # fmt: skip
_SCALED_ROPE: Final = ("su", "longrope", "llama3", "yarn", "deepseek_yarn", "deepseek_llama_scaling")  # the stated length has the factor


class CacheShape(NamedTuple):
    """A model's KV cache, in values whose size depends on its data type.

    - `token_values`: for each token, in the layers that attend to the whole context.
    - `window_values`: for each token, in the layers that keep only the last `window_tokens`.
    - `state_bytes`: for each running request, in a hybrid model's recurrent layers.
    - `kv_heads`: the most GPUs among which it can be divided. Further ones hold copies.
    """

    token_values: int
    window_values: int
    window_tokens: int
    state_bytes: int
    kv_heads: int
    context_tokens: int


def text_config_of(config: Table) -> Table:
    """Return the part of a config.json that describes the language model."""
    text = table(config.get("text_config")) or config
    return {**_GEMMA3, **text} if str(text.get("model_type")).startswith("gemma3") else text


def cache_shape_of(config: Table) -> CacheShape | None:
    """Return the shape of a model's KV cache, or None if the file does not give it. That of a new architecture may be far off."""
    text = text_config_of(config)
    layers = count_of(text, "num_hidden_layers", "n_layer") or len(array(text.get("layers_block_type")))
    heads = count_of(text, "num_attention_heads", "n_head")
    if not (heads and 0 < layers <= MAX_LAYERS and context_of(text)):
        return None
    kv_heads = count_of(text, "num_key_value_heads") or heads
    head_size = count_of(text, "head_dim") or count_of(text, "hidden_size", "n_embd") // heads
    layer_values = 2 * kv_heads * head_size
    if rank := count_of(text, "kv_lora_rank"):  # latent attention
        kv_heads = 1
        layer_values = rank + count_of(text, "qk_rope_head_dim")
    full_values = 2 * count_of(text, "num_global_key_value_heads") * count_of(text, "global_head_dim") or layer_values  # Gemma 4
    full, sliding, recurrent = _layer_counts(text, layers)
    if not (full and layer_values):
        return None
    window_tokens = count_of(text, "sliding_window", "attention_chunk_size")
    state_bytes = recurrent * _state_values(text) * STATE_BYTES
    return CacheShape(full * full_values, sliding * layer_values, window_tokens, state_bytes, kv_heads, context_of(text))


def _layer_counts(text: Table, layers: int) -> tuple[int, int, int]:
    """Count the layers with full attention, with a sliding window, and with a recurrent state."""
    if kinds := array(text.get("layer_types")) or array(text.get("layers_block_type")):
        full = kinds.count("full_attention") + kinds.count("attention")
        sliding = kinds.count("sliding_attention") + kinds.count("chunked_attention")
        return full, sliding, len(kinds) - full - sliding - kinds.count("moe") - kinds.count("mlp")
    if count_of(text, "attention_chunk_size"):  # Llama 4, whose layers without RoPE attend to everything
        full = array(text.get("no_rope_layers")).count(0) or layers // 4
        return full, max(0, layers - full), 0
    if isinstance(pattern := text.get("hybrid_override_pattern"), str):
        return pattern.count("*"), 0, pattern.count("M")
    if interval := count_of(text, "full_attention_interval"):
        return layers // interval, 0, layers - layers // interval
    if interval := count_of(text, "sliding_window_pattern"):
        return layers // interval, layers - layers // interval, 0
    return layers, 0, 0


def _state_values(text: Table) -> int:
    delta_net = count_of(text, "linear_num_value_heads") * count_of(text, "linear_key_head_dim") * count_of(text, "linear_value_head_dim")
    mamba = count_of(text, "mamba_num_heads") * count_of(text, "mamba_head_dim") * count_of(text, "ssm_state_size")
    return delta_net or mamba


def count_of(config: Table, *keys: str) -> int:
    """Return the first of these values that is a plausible whole number, or 0."""
    return next((value for key in keys if type(value := config.get(key)) is int and 0 < value <= MAX_DIMENSION), 0)


def longest_context_of(config: Table) -> int:
    """Return a context that no server exceeds for a config.json, or 0. They differ in the key that counts, and in when RoPE scales it."""
    text = text_config_of(config)
    tokens = max(count_of(each, key) for each in (config, text) for key in _CONTEXT_KEYS)
    rope = table(text.get("rope_parameters")) or table(text.get("rope_scaling"))
    longest = tokens
    for each in (rope, *map(table, rope.values())):  # each kind of layer may have its own
        factor = each.get("factor")
        is_scaled = each.get("rope_type", each.get("type")) == "llama3" or "gemma3" in str(text.get("model_type"))
        if not is_scaled and isinstance(factor, int | float) and 1 < factor < MAX_CONTEXT_TOKENS:
            has_yarn = "yarn" in str(each.get("rope_type", each.get("type")))
            base_tokens = count_of(each, "original_max_position_embeddings") if has_yarn else 0
            longest = max(longest, int(factor * (base_tokens or tokens)))
    return longest if tokens else 0


def context_of(config: Table) -> int:
    """Return the context length by vLLM's rule: `model_max_length`, or else the smallest of the other keys, times a RoPE factor."""
    stated = {key: value for key in _CONTEXT_KEYS if type(value := config.get(key)) is int and 0 < value <= MAX_CONTEXT_TOKENS}
    tokens = stated.get("model_max_length") or min(stated.values(), default=0)
    rope = table(config.get("rope_parameters")) or table(config.get("rope_scaling"))
    factor = rope.get("factor")
    is_scaled = rope.get("rope_type", rope.get("type")) in _SCALED_ROPE or "gemma3" in str(config.get("model_type"))
    if is_scaled or not isinstance(factor, int | float) or not 1 < factor < MAX_CONTEXT_TOKENS:
        return tokens
    return min(int(tokens * factor), MAX_CONTEXT_TOKENS)
