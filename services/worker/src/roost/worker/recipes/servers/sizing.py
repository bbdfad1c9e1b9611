"""Work out how much memory a vLLM or SGLang server needs for a KV cache of a given size. No IO.

    size = (weights + buffers + the cache's fixed part + what its starts have shown to be missing + tokens * bytes per token) / usable share

The largest size is that of an entry which is not sized: whole GPUs, or the whole RAM budget. So a wrong estimate limits nothing.
A model whose KV cache cannot be calculated starts with a typical one, and its server's own figures correct that.
"""

import math
import re
from dataclasses import dataclass
from typing import Final, NamedTuple

from roost.cluster.model_spec import MAX_CONTEXT_TOKENS, ModelSpec
from roost.cluster.models.auto_size import REASONING_TOKENS, RESPONSE_TOKENS, AutoSize
from roost.worker.engines.command.command_line import reserves_ram
from roost.worker.engines.command.cpu_memory import GROWTH_SHARE, OTHER_PROCESSES_BYTES
from roost.worker.engines.command.families.hub_model import HubModel
from roost.worker.engines.command.families.shape import CacheShape
from roost.worker.engines.server_flags import has_flag, makes_pooling_model
from roost.worker.gpu.devices import MAX_FRACTION
from roost.worker.recipes.facts import Facts, Machine

BUFFER_BYTES: Final = 2_200_000_000  # on each GPU: activations and CUDA graphs
PARALLEL_BYTES: Final = 2_000_000_000  # on each of several GPUs: what their communication takes within the fraction
ENCODER_BYTES: Final = 2_000_000_000  # the activations of an encoder for pictures or audio
WEIGHTS_FACTOR: Final = 1.02  # padding, and the scales of quantized weights
MXFP4_FACTOR: Final = 1.1  # its kernels pad more
ADAPTERS_SHARE: Final = 0.15  # of the weights, for the LoRA adapters of one batch
DRAFTER_SHARE: Final = 0.15  # of the weights, for the drafter of speculative decoding
CPU_PROCESS_BYTES: Final = 1_300_000_000  # of the process that holds the model, before its weights
# The tokens that a sliding window holds beyond its length, for two steps of a prefill, on GPUs of at least so many bytes.
CHUNK_TOKENS: Final = ((150_000_000_000, 32_768), (65_000_000_000, 16_384), (0, 4096))
USUAL_REQUESTS: Final = 16  # that a hybrid model has recurrent states for
PROMPT_TOKENS: Final = 16_384  # that the least cache holds beside a response
LEAST_CONTEXTS: Final = 2  # the least cache holds no more whole contexts, unless they are short
SHORT_CONTEXTS_TOKENS: Final = 8192  # that it holds of those, for up to USUAL_REQUESTS
RAM_LEAST_TOKENS: Final = 4096  # RAM is scarce, and a CPU is too slow for most longer requests
SMALL_CARD_TOKENS: Final = 4096  # the least cache that is worth a smaller GPU
TYPICAL_SHAPE: Final = CacheShape(65_536, 0, 0, 0, kv_heads=8, context_tokens=0)  # of a dense model with 8B parameters
# SGLang's defaults: the tokens of the sliding layers for each token of the cache, and the bytes of recurrent states for each of its bytes.
SGLANG_WINDOW_RATIO: Final = 0.8
SGLANG_STATE_RATIO: Final = 0.9
# With these, the user has set the memory, or it is not that of one copy of the model.
_MEMORY_FLAGS: Final = (
    "--config --gpu-memory-utilization --kv-cache-memory-bytes --kv-cache-memory --num-gpu-blocks-override --cpu-offload-gb "
    "--mem-fraction-static --max-total-tokens --allow-auto-truncate -dp --dp --dp-size --data-parallel-size"
)
_DRAFTS: Final = re.compile(r" (?:--spec(?:ulative)?[-_]|-sc[ =.])")
_CHANGES_CONTEXT: Final = re.compile(r"rope|max_position_embeddings|max_seq|seq_len|model_max_length|--hf[-_]config[-_]path")
_SHRINKS_WEIGHTS: Final = re.compile(
    r" (?:--config|--cpu[-_]offload[-_]gb|(?:--quantization|-q)(?![ =](?:awq|gptq|compressed|modelopt)))[ =]"
)
_FLOAT32: Final = re.compile(r" --dtype[ =]float(32)?(?= |$)")
_SMALL_KV: Final = re.compile(r" --kv[-_]cache[-_]dtype[ =]fp8")
_CONTEXT: Final = re.compile(r" --(?:max[-_]model[-_]len|context-length)[ =](?!-1|auto)(\S+)")
_PLAIN_LENGTH: Final = re.compile(r"([0-9]{1,8})([kK]?)")


class CacheBytes(NamedTuple):
    """The bytes of a KV cache: for each token, for each of the `window_tokens` in a sliding window, and for each request's state.

    A cache of less than `least_tokens` would come with too few recurrent states.
    """

    token: int
    window_token: int
    window_tokens: int
    state: int
    least_tokens: int = 0

    @property
    def fixed(self) -> int:
        return self.window_token * self.window_tokens + self.state * USUAL_REQUESTS

    def tokens_meant_by(self, stated_tokens: int, context_tokens: int) -> int:
        """Convert vLLM's figure, which counts whole requests with a window and 2 states each, to the tokens beyond the fixed part."""
        request_bytes = context_tokens * self.token + min(context_tokens, self.window_tokens) * self.window_token + 2 * self.state
        return (stated_tokens * request_bytes // context_tokens - self.fixed) // self.token


@dataclass(frozen=True, slots=True)
class ServerSizing:
    """One server's sizes on one worker, from `least_tokens` of KV cache up to the `most_tokens` that `whole_bytes` hold."""

    fixed_bytes: int
    extra_bytes: int  # the part of that which was learned
    cache: CacheBytes
    usable_share: float
    whole_bytes: int
    usual_tokens: int
    needed_bytes: int  # after a failure; 0 if there was none
    common: AutoSize  # all but the size itself

    @property
    def token_bytes(self) -> int:
        return self.cache.token

    @property
    def least_tokens(self) -> int:
        return max(self.usual_tokens, self.tokens_in(self.needed_bytes))

    @property
    def most_tokens(self) -> int:
        return self.tokens_in(self.whole_bytes)

    def tokens_in(self, size_bytes: int) -> int:
        """Return the KV cache that a server of this size is expected to have. It is negative if the rest does not fit."""
        return int((self.usable_share * size_bytes - self.fixed_bytes) // self.token_bytes)

    def possible_tokens(self, size_bytes: int, stated_tokens: int) -> int:
        """Return the most that whole GPUs could hold, even without buffers, given the cache that a server of `size_bytes` states.

        Return MAX_CONTEXT_TOKENS unless that cache bears the estimate out.
        """
        doubt_tokens = (self.common.buffer_bytes + self.cache.fixed + self.extra_bytes) // self.token_bytes
        is_borne_out = size_bytes > 0 and 0 < stated_tokens <= self.tokens_in(size_bytes) + doubt_tokens
        return self.most_tokens + doubt_tokens if is_borne_out else MAX_CONTEXT_TOKENS

    def at(self, tokens: int) -> AutoSize:
        """Return the size for a KV cache of `tokens`, within the limits."""
        tokens = min(max(tokens, self.least_tokens), self.most_tokens)
        size_bytes = math.ceil((self.fixed_bytes + tokens * self.token_bytes) / self.usable_share)
        is_whole = tokens == self.most_tokens
        return self.common._replace(cache_tokens=tokens, size_bytes=0 if is_whole else size_bytes)


def loaded_weights_bytes(entry: ModelSpec, stored_bytes: int, *, is_float32: bool, is_quantized: bool = True) -> int:
    """Return the memory of weights that take `stored_bytes` on disk, or 0 if the entry's arguments make that unknown."""
    words = _words_of(entry)
    if _SHRINKS_WEIGHTS.search(words):
        return 0
    if _FLOAT32.search(words):
        return stored_bytes if is_float32 or is_quantized else 2 * stored_bytes
    return stored_bytes // 2 if is_float32 else stored_bytes  # both servers load such weights in 16 bits


def weights_of(entry: ModelSpec, model: HubModel | None) -> int:
    """Return the memory of a model's weights, or 0 if that is unknown."""
    if model is None:
        return 0
    return loaded_weights_bytes(entry, model.weights_bytes, is_float32=model.is_float32, is_quantized=model.is_quantized)


def sizing_for(whole: ModelSpec, entry: ModelSpec, facts: Facts, machine: Machine) -> ServerSizing | None:
    """Return the sizes of a server that runs as `whole` at its largest. Return None if it can have no other size."""
    model, findings = facts.model, facts.findings
    stated_tokens = _stated_context(entry)
    if model is None or not model.weights_bytes or stated_tokens is None or _has_own_memory(entry):
        return None
    gpus = 0 if whole.footprint is None else whole.footprint.gpus
    each_gpu_bytes = BUFFER_BYTES + (ENCODER_BYTES if model.has_encoder else 0) + (PARALLEL_BYTES if gpus > 1 else 0)
    buffer_bytes = max(gpus, machine.has_unified_memory) * each_gpu_bytes
    limits = _size_limits(whole, gpus, machine, each_gpu_bytes)
    if not limits:
        return None
    whole_bytes = limits[0]
    cache = _cache_bytes(entry, model, gpus, whole_bytes // gpus if gpus else 0)
    cache = cache._replace(token=findings.token_bytes or cache.token)
    process_bytes = 0 if gpus else OTHER_PROCESSES_BYTES + CPU_PROCESS_BYTES
    fixed_bytes = _weights_and_extras(entry, model) + buffer_bytes + cache.fixed + process_bytes + findings.extra_bytes
    usable_share = 1.0 if gpus else 1.0 - GROWTH_SHARE
    most_tokens, *smaller_cards = [int((usable_share * limit - fixed_bytes) // cache.token) for limit in limits]

    context_limit = findings.context_limit or _own_context(entry, model)
    reasons = model.parsers.reasoning and not makes_pooling_model(entry.args)
    response_tokens = REASONING_TOKENS if reasons else RESPONSE_TOKENS
    usual_tokens = PROMPT_TOKENS + min(response_tokens, context_limit) if buffer_bytes else RAM_LEAST_TOKENS
    context = stated_tokens or context_limit
    usual_tokens = min(usual_tokens, max(LEAST_CONTEXTS * context, min(USUAL_REQUESTS * context, SHORT_CONTEXTS_TOKENS)))
    least_tokens = max(stated_tokens, cache.least_tokens)
    usual_tokens = max(usual_tokens, least_tokens)

    # A model accepts a smaller GPU's cache if that is half of its usual one, or if it would otherwise take most of the largest GPU.
    is_large = 2 * (fixed_bytes + usual_tokens * cache.token) > whole_bytes
    least_tokens = max(least_tokens, SMALL_CARD_TOKENS if is_large else usual_tokens // 2)
    if fitting := [tokens for tokens in smaller_cards if least_tokens <= tokens < usual_tokens]:
        usual_tokens = min(fitting)
        response_tokens = min(response_tokens, usual_tokens // 2)
    if most_tokens <= usual_tokens:
        return None
    reachable_tokens = stated_tokens or min(context_limit, findings.whole_context or most_tokens)
    common = AutoSize(0, 0, buffer_bytes, gpus, stated_tokens or context_limit, reachable_tokens, response_tokens)
    needed_bytes = min(findings.trial_bytes or whole_bytes, whole_bytes) if findings.needs_whole else 0
    return ServerSizing(fixed_bytes, findings.extra_bytes, cache, usable_share, whole_bytes, usual_tokens, needed_bytes, common)


def longest_context(entry: ModelSpec, facts: Facts, sizing: ServerSizing | None) -> int:
    """Return a context that a model's server is known not to exceed on this worker, or 0."""
    model, findings, stated_tokens = facts.model, facts.findings, _stated_context(entry)
    if model is None or stated_tokens is None:
        return 0
    own_tokens = 0 if _CHANGES_CONTEXT.search(_words_of(entry)) else model.longest_context_tokens
    whole_tokens = max(findings.whole_context, sizing.most_tokens) if sizing is not None and findings.whole_context else 0
    return min(filter(None, (stated_tokens or findings.context_limit or own_tokens, whole_tokens)), default=0)


def memory_flag(entry: ModelSpec) -> str:
    """Return the flag in `args` that keeps Roost from sizing the server, or ""."""
    return next((flag for flag in _MEMORY_FLAGS.split() if has_flag(entry.args, flag)), "")


def _has_own_memory(entry: ModelSpec) -> bool:
    return bool(entry.size_bytes or memory_flag(entry)) or "env.VLLM_CPU_KVCACHE_SPACE" in entry.options


def _weights_and_extras(entry: ModelSpec, model: HubModel) -> int:
    """Return the memory of the weights, adapters and drafter. Weights that the server quantizes count as they are stored."""
    factor = MXFP4_FACTOR if model.is_mxfp4 else WEIGHTS_FACTOR
    if entry.has_adapters:
        factor += ADAPTERS_SHARE
    if _DRAFTS.search(_words_of(entry)):
        factor += DRAFTER_SHARE
    return round(factor * (weights_of(entry, model) or model.weights_bytes))


def _own_context(entry: ModelSpec, model: HubModel) -> int:
    """Return the model's context. One that only its server knows has no limit until then, so that no prompt is refused for a guess."""
    tokens = model.context_tokens if model.shape is None else model.shape.context_tokens
    return tokens if tokens and not _CHANGES_CONTEXT.search(_words_of(entry)) else MAX_CONTEXT_TOKENS


def _stated_context(entry: ModelSpec) -> int | None:
    """Return the context that the entry fixes, or 0. Return None if it is written in a way that only the server reads."""
    values = _CONTEXT.findall(_words_of(entry))
    if not values:
        return entry.context_tokens
    found = _PLAIN_LENGTH.fullmatch(values[-1])
    return None if found is None else int(found[1]) * {"": 1, "k": 1000, "K": 1024}[found[2]]


def _size_limits(whole: ModelSpec, gpus: int, machine: Machine, buffer_bytes: int) -> list[int]:
    """Return the server's size at its largest, and then on each kind of smaller GPU. Return none if the worker does not set its size.

    `buffer_bytes` are on each GPU.
    """
    space = machine.gpus
    if space is None or not gpus:
        is_unified = machine.has_unified_memory and space is None and whole.gpus != 0
        return [machine.open_bytes] if not gpus and (is_unified or reserves_ram(whole)) else []
    largest = space.whole_bytes(gpus)
    if largest <= space.context_bytes:
        return []

    def limit_on(capacity: int) -> int:
        total_bytes = capacity + space.margin_bytes
        if whole.preset == "sglang":  # its fraction is of the free memory, and leaves the buffers out
            limit = MAX_FRACTION * (total_bytes - space.context_bytes) + buffer_bytes
        else:
            limit = MAX_FRACTION * total_bytes
        return gpus * min(capacity - space.context_bytes, int(limit))

    # On a smaller GPU, nothing caps the reservation, so it must also hold what is beside the fraction.
    smaller = [each - space.beside_fraction(gpus) for each in space.capacities if each < largest]
    return [limit_on(capacity) for capacity in (largest, *smaller)]


def _cache_bytes(entry: ModelSpec, model: HubModel, gpus: int, card_bytes: int) -> CacheBytes:
    words, shape = _words_of(entry), model.shape or TYPICAL_SHAPE
    if gpus and entry.preset == "vllm" and "bert" in model.model_type:  # vLLM gives an encoder none; a byte keeps the sizes in order
        return CacheBytes(1, 0, 0, 0)
    value_bytes = 4 if _FLOAT32.search(words) else 2
    if _SMALL_KV.search(words):
        value_bytes = 1
    value_bytes *= max(1, gpus // shape.kv_heads)
    token_bytes, window_bytes = shape.token_values * value_bytes, shape.window_values * value_bytes
    if entry.preset != "sglang":
        chunk_tokens = next(tokens for least_bytes, tokens in CHUNK_TOKENS if card_bytes >= least_bytes)
        return CacheBytes(token_bytes, window_bytes, shape.window_tokens + chunk_tokens, shape.state_bytes)

    # SGLang keeps nothing fixed: its pools for sliding layers and for recurrent states grow with the cache.
    has_one_pool = model.model_type.startswith("gemma3") or has_flag(entry.args, "--disable-hybrid-swa-memory")  # with FlashAttention 3
    token_bytes += round(window_bytes * (1.0 if has_one_pool else SGLANG_WINDOW_RATIO))
    state_share = round(SGLANG_STATE_RATIO * token_bytes) if shape.state_bytes else 0
    least_tokens = USUAL_REQUESTS * shape.state_bytes // state_share if state_share else 0
    return CacheBytes(token_bytes + state_share, 0, 0, 0, least_tokens)


def _words_of(entry: ModelSpec) -> str:
    return " ".join(("", *entry.command, *entry.args))
