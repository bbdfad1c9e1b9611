"""Work out from a GGUF header what llama.cpp keeps for each layer of a sequence. No IO.

- An attention layer keeps a key and a value for each token. With latent attention (MLA), it keeps only the key.
- A sliding-window layer needs only its window of tokens, and may have heads of another size.
- A recurrent layer keeps a state of fixed size. Hybrid models mix such layers with attention layers.
- With sparse attention, a layer's indexer keeps one more key for each token.
- A looped model runs each layer several times, with a cache for each pass.
- The last layers keep nothing if they share an earlier layer's cache, or only predict further tokens (MTP).

A recurrent state cannot be rolled back, nor can a window that has moved on. A chat's next prompt seldom repeats the previous response
token for token, so llama.cpp's server resumes from a *context checkpoint*: a copy of those layers, in host RAM, from an earlier position.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from roost.infra.gguf.header import Header

# Per slot. llama.cpp takes 2 near the end of each prompt, 1 before its last user message, and 1 after its system prompt.
MIN_CHECKPOINTS: Final = 4
MAX_CHECKPOINTS: Final = 8
MAX_SMALL_CHECKPOINTS: Final = 16
SMALL_CHECKPOINT_BYTES: Final = 16_000_000
CHECKPOINT_TOKENS: Final = 2048  # of context, for each checkpoint beyond the least
MAX_LAYERS: Final = 8192  # bounds the work for a corrupt header
MTP_TENSOR: Final = ".nextn."  # in the names of a multi-token prediction head's own tensors
_RECURRENT: Final = frozenset({"mamba", "mamba2", "rwkv6", "rwkv6qwen2", "rwkv7", "arwkv7"})
_BOTH_IN_EACH_LAYER: Final = frozenset({"falcon-h1"})
# Every Nth layer has attention, unless the header says otherwise. The others are recurrent.
_ATTENTION_INTERVALS: Final = {"minimax-01": 8, "qwen3next": 4, "qwen35": 4, "qwen35moe": 4, "qwen4exp": 4}
# The architectures for which llama.cpp can run a multi-token prediction head.
_MTP_ARCHITECTURES: Final = frozenset({
    "bailingmoe3", "cohere2moe", "deepseek2", "deepseek32", "deepseek4", "glm-dsa", "glm4moe", "glm5-next", "hy_v3", "mimo2",
    "nemotron_h_moe", "qwen35", "qwen35moe", "qwen3next", "qwen4exp", "step35",
})  # fmt: skip
_INDEXER_KEYS: Final = {"glm5-next": 3, "qwen4exp": 2}  # per token, for indexers that also keep pooled keys
_GLM_SHARED_INDEXER_CONTEXT: Final = 2**20  # GLM 5.2 shares indexers between layers. Its early files differ only by this context length.
_EXAONE4_WINDOW_LAYERS: Final = 64  # only the 32B model has windows
_INDEXED_RATIO: Final = 4  # the compression ratio of the DeepSeek V4 layers that have an indexer
_BATCH_CELLS: Final = 640  # kept beyond DeepSeek V4's window: llama.cpp's default batch of 512 tokens, and padding


@dataclass(frozen=True, slots=True)
class _WindowPattern:
    """Which layers of an architecture have a sliding window, as far as its header does not say.

    - `interval`: one layer in this many has full attention; 0 for none. It is the last of each group, unless `starts_full`.
    - `default_tokens`: the window if the header states none.
    - `fixed_tokens`: replaces any window that the header states, except 0.
    """

    interval: int = 1
    starts_full: bool = False
    default_tokens: int = 0
    fixed_tokens: int = 0


# Architectures such as gemma4, mimo2 and step35 need no row, because their headers always mark each layer.
_WINDOW_PATTERNS: Final = {
    "afmoe": _WindowPattern(4),
    "cohere2": _WindowPattern(4),
    "cohere2moe": _WindowPattern(4, starts_full=True),
    "exaone-moe": _WindowPattern(4),
    "exaone4": _WindowPattern(4, default_tokens=4096),
    "gemma2": _WindowPattern(2, default_tokens=4096),
    "gemma3": _WindowPattern(6),
    "gemma3n": _WindowPattern(5),
    "gpt-oss": _WindowPattern(2),
    "laguna": _WindowPattern(4, starts_full=True),
    "lfm2": _WindowPattern(0),
    "llama4": _WindowPattern(4, default_tokens=8192, fixed_tokens=8192),
    "mellum": _WindowPattern(4),
    "muse-glimmer": _WindowPattern(4),
    "olmo2": _WindowPattern(4),
    "plamo3": _WindowPattern(8),
    "smallthinker": _WindowPattern(4, starts_full=True, fixed_tokens=4096),
}


@dataclass(frozen=True, slots=True)
class LayerCache:
    """How many numbers one layer keeps: `keys` and `values` for each token, and `state` once. `window` is 0 for full attention."""

    keys: int
    values: int
    window: int
    state: int


def checkpoint_count(context_tokens: int, *, is_small: bool = False) -> int:
    """Return how many context checkpoints a slot with this context keeps."""
    further = max(0, context_tokens // CHECKPOINT_TOKENS - 2)
    return min(MIN_CHECKPOINTS + further, MAX_SMALL_CHECKPOINTS if is_small else MAX_CHECKPOINTS)


def checkpoint_spacing(context_tokens: int, count: int) -> int:
    """Return the least tokens between the older checkpoints, so that they cover half of the context. Most conversations are shorter.

    A longer one pushes out its oldest. That of a long system prompt is not missed, because it is saved as a shared prefix.
    """
    return context_tokens // (1 + 2 * max(0, count - MIN_CHECKPOINTS))


def layer_caches(header: Header) -> list[LayerCache]:
    """Return what each layer keeps, leaving out the last layers that keep nothing."""
    architecture, get = str(header.metadata.get("general.architecture", "")), header.get_int
    kv_heads = header.get_ints("attention.head_count_kv")
    count = min(len(kv_heads) or get("block_count"), MAX_LAYERS) - get("nextn_predict_layers") - get("attention.shared_kv_layers")
    heads = max(1, get("attention.head_count"))
    kv_heads = kv_heads or (get("attention.head_count_kv", heads),) * count
    key, value = (get(f"attention.{name}_length", get("embedding_length") // heads) for name in ("key", "value"))
    if architecture == "deepseek4":
        return [_compressed_layer(header, key, ratio) for ratio in header.get_ints("attention.compress_ratios")[: max(0, count)]]
    is_latent = bool(get("attention.key_length_mla") and get("attention.value_length_mla"))
    recurrent, windows = _recurrent_layers(header, architecture, kv_heads), _windows(header, architecture, count)
    indexed, loops = _indexed_layers(header, architecture, count), max(1, get("num_loops"))
    indexer_keys = get("attention.indexer.key_length") * _INDEXER_KEYS.get(architecture, 1)
    indexer_values = value if architecture == "minimax-m3" else 0  # allocated, though never used
    state, layers = heads * key * key if architecture == "minimax-01" else _state_size(header), []
    for at in range(min(count, len(kv_heads))):
        if recurrent[at]:
            layers.append(LayerCache(keys=0, values=0, window=0, state=state))
            continue
        own_key, own_value = (
            (get("attention.key_length_swa", key), get("attention.value_length_swa", value)) if windows[at] else (key, value)
        )
        keys, values = kv_heads[at] * own_key, 0 if is_latent else kv_heads[at] * own_value
        if indexed[at]:
            keys, values = keys + indexer_keys, values + indexer_values
        layers.append(LayerCache(loops * keys, loops * values, windows[at], state if architecture in _BOTH_IN_EACH_LAYER else 0))
    return layers


def has_mtp_head(header: Header) -> bool:
    """Return whether the model has layers for multi-token prediction (MTP) that llama.cpp can run."""
    return header.get_int("nextn_predict_layers") > 0 and header.metadata.get("general.architecture") in _MTP_ARCHITECTURES


def mtp_cache_widths(header: Header) -> list[int]:
    """Return how many numbers each layer of the MTP head keeps for a token. It counts as the model's widest attention layer."""
    widest = max((layer.keys + layer.values for layer in layer_caches(header)), default=0)
    return [widest] * min(header.get_int("nextn_predict_layers"), MAX_LAYERS)


def _compressed_layer(header: Header, key: int, ratio: int) -> LayerCache:
    """Return what a DeepSeek V4 layer keeps: one key for every `ratio` tokens (none if that is 0), and the keys of its window.

    The window counts as state, because it has a fixed size and is part of each checkpoint. It is counted as float16, which is
    half a number of state, and never in full: `--swa-full` takes more memory, and gains nothing for this model.
    """
    window_state = (header.get_int("attention.sliding_window") + _BATCH_CELLS) * key // 2
    if ratio == _INDEXED_RATIO:
        key += header.get_int("attention.indexer.key_length")
    overlap = 2 if ratio == _INDEXED_RATIO else 1  # doubles both the tokens that await compression and their width
    compressor_state = 2 * (overlap * ratio) * (overlap * key)  # inputs and their scores
    return LayerCache(keys=key // ratio if ratio else 0, values=0, window=0, state=window_state + compressor_state)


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


def _windows(header: Header, architecture: str, count: int) -> list[int]:
    """Return each layer's sliding window, or 0. If the pattern is unknown, no layer has one, which errs towards more memory."""
    pattern = _WINDOW_PATTERNS.get(architecture, _WindowPattern())
    tokens = header.get_int("attention.sliding_window", pattern.default_tokens)
    if not tokens or (architecture == "exaone4" and count != _EXAONE4_WINDOW_LAYERS):
        return [0] * count
    if marked := header.get_ints("attention.sliding_window_pattern"):
        sliding = _flags(marked, count)
    elif interval := header.get_int("attention.sliding_window_pattern", pattern.interval):
        sliding = [at % interval != 0 for at in range(count)] if pattern.starts_full else _all_but_every(interval, count)
    else:
        sliding = [True] * count
    return [(pattern.fixed_tokens or tokens) if slides else 0 for slides in sliding]


def _indexed_layers(header: Header, architecture: str, count: int) -> list[bool]:
    """Return which layers have an indexer of their own, if the model has sparse attention."""
    if marked := header.get_ints("attention.indexer.types"):
        return _flags(marked, count)
    if architecture == "glm-dsa" and header.get_int("context_length") >= _GLM_SHARED_INDEXER_CONTEXT:
        return [at in (0, 1) or (at - 2) % 4 == 0 for at in range(count)]
    first = header.get_int("leading_dense_block_count") if architecture == "minimax-m3" else 0
    return [at >= first for at in range(count)]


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
