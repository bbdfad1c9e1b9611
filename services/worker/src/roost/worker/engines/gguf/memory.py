"""Estimate a model's memory use under llama.cpp from its GGUF header: weights, one context per slot and process overhead. No IO.

Measured RSS in MB after a generation with Gemma 3 270M Q4_K_M, as "contexts x tokens: measured (estimated)":
1 x 2,048: 425 (407); 4 x 2,048: 541 (520); 2 x 16,384: 986 (972).
"""

from dataclasses import dataclass
from typing import Final

from roost.infra.gguf.header import Header
from roost.worker.engines.gguf.cache_layout import MIN_CHECKPOINTS, layer_caches, mtp_cache_widths

ALL_LAYERS: Final = 999  # to offload; more than any model has
CONTEXT_STEP: Final = 256  # llama.cpp rounds context lengths up to a multiple of this
FLOAT_BYTES: Final = 4  # activations are float32
PROCESS_BYTES: Final = 33_000_000  # the Python interpreter and llama.cpp's code, measured
TOKEN_BYTES: Final = 236  # vocabulary tables per token, measured (62 MB for 262,144 tokens)
MASK_BYTES: Final = 6  # per pair of tokens: as float32 and as float16
WORKING_ROWS: Final = 8  # embedding-sized buffers per token that are live during a batch


@dataclass(frozen=True, slots=True)
class MemoryNeeds:
    """A model's memory needs in bytes: `weights`, `context` for each concurrent request (such as its KV cache) and `process` overhead."""

    weights: int
    context: int = 0
    process: int = 0
    compute: int = 0  # the part of `process` that is compute buffers
    checkpoints: int = 0  # the part of `context` that is context checkpoints, which stay in host RAM
    shared: int = 0  # the KV cache, if the requests share one; it is then no part of `context`

    def total(self, parallel: int) -> int:
        return self.weights + self.caches(parallel) + self.process

    def caches(self, parallel: int) -> int:
        """Return the bytes of all KV caches and context checkpoints."""
        return self.shared + parallel * self.context


CELL_BYTES_BY_TYPE: Final = {
    "f32": 4.0, "f16": 2.0, "bf16": 2.0,
    "q8_0": 34 / 32, "q5_1": 24 / 32, "q5_0": 22 / 32, "q4_1": 20 / 32, "q4_0": 18 / 32, "iq4_nl": 18 / 32,
}  # fmt: skip


def estimate_server_memory(  # noqa: PLR0913
    header: Header,
    *,
    weights_bytes: int,
    context_tokens: int,
    batch_tokens: int,
    cache_types: tuple[str, str],
    is_flash: bool = True,
    keeps_windows_only: bool = False,
    checkpoints: int = MIN_CHECKPOINTS,
    is_encoder: bool = False,
    slots: int = 1,
    cache_tokens: int = 0,
) -> MemoryNeeds:
    """Estimate the memory needs under llama-server, where contexts share a compute buffer. `cache_types` is (key type, value type).

    `cache_tokens` is the size of the KV cache if the slots share one.
    For each token of an encoder's batch, llama.cpp keeps a row of the attention mask, and clears a row of logits in host RAM.
    """
    compute = compute_bytes(header, cache_tokens or context_tokens * (1 if is_encoder else slots), batch_tokens, is_flash=is_flash)
    process = PROCESS_BYTES + header.vocabulary * TOKEN_BYTES
    if is_encoder:
        compute += batch_tokens * batch_tokens * MASK_BYTES
        process += batch_tokens * header.vocabulary * FLOAT_BYTES
    process += compute
    window_batch = batch_tokens if keeps_windows_only else 0
    if cache_tokens:
        shared = sum(layer_cache_bytes(header, cache_tokens, cache_types, window_batch=window_batch, slots=slots))
        # The checkpoints are largest if the slots have equal parts of the cache.
        copies = checkpoints * checkpoint_bytes(header, cache_tokens // slots, cache_types, keeps_windows_only=keeps_windows_only)
        return MemoryNeeds(weights_bytes, copies, process, compute, copies, shared)
    context = kv_cache_bytes(header, context_tokens, cache_types, window_batch=window_batch)
    copies = checkpoints * checkpoint_bytes(header, context_tokens, cache_types, keeps_windows_only=keeps_windows_only)
    return MemoryNeeds(weights_bytes, context + copies, process, compute, copies)


def full_attention_token_bytes(header: Header, cache_types: tuple[str, str] = ("f16", "f16")) -> float:
    """Return the bytes that the layers without a sliding window keep for each token."""
    key_bytes, value_bytes = (CELL_BYTES_BY_TYPE[name] for name in cache_types)
    return sum(layer.keys * key_bytes + layer.values * value_bytes for layer in layer_caches(header) if not layer.window)


def mtp_token_bytes(header: Header) -> int:
    """Return the bytes that the MTP head's own KV cache takes for each token."""
    return round(sum(mtp_cache_widths(header)) * CELL_BYTES_BY_TYPE["f16"])


def mtp_layer_bytes(header: Header, cache_tokens: int, slots: int, drafted_tokens: int) -> list[int]:
    """Return what multi-token prediction adds to each layer. A recurrent one keeps a state for each drafted token, to go back to."""
    states = [slots * drafted_tokens * layer.state * FLOAT_BYTES for layer in layer_caches(header)]
    return [*states, *(round(cache_tokens * numbers * CELL_BYTES_BY_TYPE["f16"]) for numbers in mtp_cache_widths(header))]


def projector_compute_bytes(header: Header) -> int:
    """Estimate the activations of a multimodal projector for one image at its nominal size."""
    patches = (header.get_int("vision.image_size") // max(1, header.get_int("vision.patch_size"))) ** 2
    row = WORKING_ROWS * header.get_int("vision.embedding_length") + 2 * header.get_int("vision.feed_forward_length")
    return patches * row * FLOAT_BYTES


def kv_cache_bytes(header: Header, context_tokens: int, cache_types: tuple[str, str] = ("f16", "f16"), *, window_batch: int = 0) -> int:
    """Return the bytes of one full context: its KV cache, and the states of recurrent layers. See `layer_cache_bytes`."""
    return sum(layer_cache_bytes(header, context_tokens, cache_types, window_batch=window_batch))


def layer_cache_bytes(header: Header, context_tokens: int, cache_types: tuple[str, str], *, window_batch: int, slots: int = 1) -> list[int]:
    """Return the bytes that each layer keeps for one full context, which `slots` sequences share. Each has its own window and state.

    Sliding-window layers count in full, unless `window_batch` is the server's batch size: they then keep their window and one batch.
    """
    key_bytes, value_bytes = (CELL_BYTES_BY_TYPE[name] for name in cache_types)
    sizes = []
    for layer in layer_caches(header):
        tokens = min(context_tokens, slots * layer.window + window_batch) if layer.window and window_batch else context_tokens
        cells = -(-tokens // CONTEXT_STEP) * CONTEXT_STEP
        sizes.append(round(cells * (layer.keys * key_bytes + layer.values * value_bytes)) + slots * layer.state * FLOAT_BYTES)
    return sizes


def checkpoint_bytes(header: Header, context_tokens: int, cache_types: tuple[str, str], *, keeps_windows_only: bool) -> int:
    """Return the bytes of one context checkpoint: the recurrent states and the sliding windows. 0 if the model needs no checkpoints."""
    layers, (key_bytes, value_bytes) = layer_caches(header), (CELL_BYTES_BY_TYPE[name] for name in cache_types)
    states = sum(layer.state for layer in layers) * FLOAT_BYTES
    windows = sum(min(context_tokens, layer.window) * (layer.keys * key_bytes + layer.values * value_bytes) for layer in layers)
    return round(states + windows) if states or keeps_windows_only else 0


def saved_state_bytes(header: Header, cache_types: tuple[str, str], checkpoints: int, tokens: int, *, draft_token_bytes: int = 0) -> int:
    """Return the size of a slot's file with `tokens` tokens. It has only the last window of a sliding-window layer, and the checkpoints."""
    token_bytes = full_attention_token_bytes(header, cache_types)
    one_checkpoint = checkpoint_bytes(header, tokens, cache_types, keeps_windows_only=True)
    if one_checkpoint:  # each has the drafter's cache up to its place: 2 are at the end, and the others halfway on average
        token_bytes += (checkpoints + 2) * draft_token_bytes / 2
    return round(tokens * token_bytes) + (1 + checkpoints) * one_checkpoint


def compute_bytes(header: Header, context_tokens: int, batch_tokens: int, *, is_flash: bool = False) -> int:
    """Return the compute buffer size for one batch: attention scores, intermediate activations and the logits."""
    batch = min(batch_tokens, context_tokens)
    heads, width = max(1, header.get_int("attention.head_count")), header.get_int("embedding_length")
    attention = 0 if is_flash else context_tokens * batch * heads  # flash attention never materialises the scores
    dense_row = 2 * header.get_int("feed_forward_length")
    expert_row = header.get_int("expert_used_count") * ((2 * header.get_int("expert_feed_forward_length") or dense_row) + width)
    rows = batch * (WORKING_ROWS * width + max(dense_row, expert_row))
    return (attention + rows + header.vocabulary) * FLOAT_BYTES
