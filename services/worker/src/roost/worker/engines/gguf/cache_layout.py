"""Work out from a GGUF header what llama.cpp keeps for each layer of a sequence. No IO.

- An attention layer keeps a key and a value for each token. With latent attention (MLA), it keeps only the key.
- A sliding-window layer needs only its window of tokens, and may have heads of another size.
- A recurrent layer keeps a state of fixed size. Hybrid models mix such layers with attention layers.
- The last layers keep nothing if they share an earlier layer's cache, or only predict further tokens (MTP).

A recurrent state cannot be rolled back, nor can a window that has moved on. A chat's next prompt seldom repeats the previous response
token for token, so llama.cpp's server resumes from a *context checkpoint*: a copy of those layers, in host RAM, from an earlier position.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from roost.worker.engines.gguf.header import Header

# Per slot. llama.cpp takes 2 near the end of each prompt, 1 before its last user message, and 1 after its system prompt.
CONTEXT_CHECKPOINTS: Final = 4
CHECKPOINT_SPACING: Final = 2**30  # tokens between any further ones, which would push out that of the system prompt
MAX_LAYERS: Final = 8192  # bounds the work for a corrupt header
_RECURRENT: Final = frozenset({"mamba", "mamba2", "rwkv6", "rwkv6qwen2", "rwkv7", "arwkv7"})
_BOTH_IN_EACH_LAYER: Final = frozenset({"falcon-h1"})
# Every Nth layer has full attention, unless the header says otherwise. The others are recurrent, or have a sliding window.
_ATTENTION_INTERVALS: Final = {"qwen3next": 4, "qwen35": 4, "qwen35moe": 4}
_WINDOW_INTERVALS: Final = {"cohere2": 4, "gemma2": 2, "gemma3": 6, "gemma3n": 5, "gpt-oss": 2, "olmo2": 4}


@dataclass(frozen=True, slots=True)
class LayerCache:
    """How many numbers one layer keeps: `keys` and `values` for each token, and `state` once. `window` is 0 for full attention."""

    keys: int
    values: int
    window: int
    state: int


def layer_caches(header: Header) -> list[LayerCache]:
    """Return what each layer keeps, leaving out the last layers that keep nothing."""
    architecture, get = str(header.metadata.get("general.architecture", "")), header.get_int
    kv_heads = header.get_ints("attention.head_count_kv")
    count = min(len(kv_heads) or get("block_count"), MAX_LAYERS) - get("nextn_predict_layers") - get("attention.shared_kv_layers")
    heads = max(1, get("attention.head_count"))
    kv_heads = kv_heads or (get("attention.head_count_kv", heads),) * count
    key, value = (get(f"attention.{name}_length", get("embedding_length") // heads) for name in ("key", "value"))
    is_latent = bool(get("attention.key_length_mla") and get("attention.value_length_mla"))
    recurrent, sliding = _recurrent_layers(header, architecture, kv_heads), _sliding_layers(header, architecture, len(kv_heads))
    state, layers = _state_size(header), []
    for at in range(min(count, len(kv_heads))):
        own_heads = 0 if recurrent[at] else kv_heads[at]
        own_key, own_value = (
            (get("attention.key_length_swa", key), get("attention.value_length_swa", value)) if sliding[at] else (key, value)
        )
        layers.append(
            LayerCache(
                keys=own_heads * own_key,
                values=0 if is_latent else own_heads * own_value,
                window=get("attention.sliding_window") if sliding[at] else 0,
                state=state if recurrent[at] or architecture in _BOTH_IN_EACH_LAYER else 0,
            )
        )
    return layers


def _recurrent_layers(header: Header, architecture: str, kv_heads: Sequence[int]) -> list[bool]:
    count = len(kv_heads)
    if architecture in _RECURRENT:
        return [True] * count
    if marked := header.get_ints("attention.recurrent_layers"):
        return _flags(marked, count)
    if interval := header.get_int("full_attention_interval", _ATTENTION_INTERVALS.get(architecture, 0)):
        return _all_but_every(interval, count)
    only_feeds_forward = _flags(header.get_ints("feed_forward_length") if architecture.startswith("nemotron_h") else (), count)
    return [not heads and not skipped for heads, skipped in zip(kv_heads, only_feeds_forward, strict=True)]


def _sliding_layers(header: Header, architecture: str, count: int) -> list[bool]:
    """Return which layers have a sliding window. If the pattern is unknown, none has, which errs towards more memory."""
    if marked := header.get_ints("attention.sliding_window_pattern"):
        return _flags(marked, count)
    interval = header.get_int("attention.sliding_window_pattern", _WINDOW_INTERVALS.get(architecture, 0))
    return _all_but_every(max(1, interval), count)


def _flags(marked: Sequence[int], count: int) -> list[bool]:
    return [at < len(marked) and bool(marked[at]) for at in range(count)]


def _all_but_every(interval: int, count: int) -> list[bool]:
    return [(at + 1) % interval != 0 for at in range(count)]


def _state_size(header: Header) -> int:
    """Return how many numbers a recurrent layer keeps: its latest inputs, and its state."""
    get = header.get_int
    width, earlier_inputs = get("embedding_length"), max(0, get("ssm.conv_kernel") - 1)
    if head_size := get("wkv.head_size"):  # RWKV
        return width * (get("token_shift_count", 2) + head_size)
    if cached := get("shortconv.l_cache"):  # LFM2
        return width * (cached - 1)
    if head_size := get("kda.head_dim"):  # Kimi Linear
        return get("attention.head_count") * head_size * (3 * earlier_inputs + head_size)
    inner, state = get("ssm.inner_size"), get("ssm.state_size")  # Mamba, and gated delta networks
    return earlier_inputs * (inner + 2 * get("ssm.group_count") * state) + inner * state
