"""Work out how much memory a vLLM or SGLang server needs for a KV cache of a given size. No IO.

    size = (weights + buffers + the cache's fixed part + what its starts have shown to be missing + tokens * bytes per token) / usable share

The largest size is that of an entry which is not sized: whole GPUs, or the whole RAM budget. So a wrong estimate limits nothing.
"""

import math
import re
from dataclasses import dataclass
from typing import Final, NamedTuple

from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.auto_size import REASONING_TOKENS, RESPONSE_TOKENS, AutoSize
from roost.worker.engines.command.command_line import reserves_ram
from roost.worker.engines.command.cpu_memory import GROWTH_SHARE, OTHER_PROCESSES_BYTES
from roost.worker.engines.command.families.hub_model import HubModel
from roost.worker.engines.command.families.shape import CacheShape
from roost.worker.engines.server_flags import has_flag
from roost.worker.gpu.devices import MAX_FRACTION
from roost.worker.recipes.facts import Facts, Machine

BUFFER_BYTES: Final = 2_200_000_000  # on each GPU: activations and CUDA graphs
PARALLEL_BYTES: Final = 2_000_000_000  # on each of several GPUs: NCCL's buffers
VISION_BYTES: Final = 2_000_000_000  # the activations of an encoder for pictures
WEIGHTS_FACTOR: Final = 1.02  # padding, and the scales of quantized weights
MXFP4_FACTOR: Final = 1.1  # its kernels pad more
ADAPTERS_SHARE: Final = 0.15  # of the weights, for the LoRA adapters of one batch
CPU_PROCESS_BYTES: Final = 1_300_000_000  # of the process that holds the model, before its weights
# The tokens that a sliding window holds beyond its length, for two steps of a prefill, on GPUs of at least so many bytes.
CHUNK_TOKENS: Final = ((150_000_000_000, 32_768), (65_000_000_000, 16_384), (0, 4096))
USUAL_REQUESTS: Final = 16  # that a hybrid model has recurrent states for
PROMPT_TOKENS: Final = 16_384  # that the least cache holds beside a response
RAM_LEAST_TOKENS: Final = 4096  # RAM is scarce, and a CPU is too slow for most longer requests
# With these, the user has set the memory, or it is not that of one plain model.
_UNSIZED_FLAGS: Final = (
    "--config --gpu-memory-utilization --kv-cache-memory-bytes --kv-cache-memory --num-gpu-blocks-override --cpu-offload-gb "
    "--mem-fraction-static --max-total-tokens --allow-auto-truncate --hf-overrides --hf-config-path --json-model-override-args "
    "--rope-scaling --speculative-config --speculative-algorithm -sc -dp --dp --dp-size --data-parallel-size -pp --pp-size "
    "--pipeline-parallel-size"
)
_SHRINKS_WEIGHTS: Final = re.compile(
    r" (?:--config|--cpu[-_]offload[-_]gb|(?:--quantization|-q)(?![ =](?:awq|gptq|compressed|modelopt)))[ =]"
)
_FLOAT32: Final = re.compile(r" --dtype[ =]float(32)?(?= |$)")
_SMALL_KV: Final = re.compile(r" --kv[-_]cache[-_]dtype[ =]fp8")
_CONTEXT: Final = re.compile(r" --(?:max[-_]model[-_]len|context-length)[ =](?!-1|auto)(\S+)")
_PLAIN_LENGTH: Final = re.compile(r"([0-9]{1,8})([kK]?)")


class CacheBytes(NamedTuple):
    """The bytes of a KV cache: for each token, for each of the `window_tokens` in a sliding window, and for each request's state."""

    token: int
    window_token: int
    window_tokens: int
    state: int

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
    needs_whole: bool
    common: AutoSize  # all but the size itself

    @property
    def token_bytes(self) -> int:
        return self.cache.token

    @property
    def least_tokens(self) -> int:
        return self.most_tokens if self.needs_whole else self.usual_tokens

    @property
    def most_tokens(self) -> int:
        return self.tokens_in(self.whole_bytes)

    def tokens_in(self, size_bytes: int) -> int:
        """Return the KV cache that a server of this size is expected to have. It is negative if the rest does not fit."""
        return int((self.usable_share * size_bytes - self.fixed_bytes) // self.token_bytes)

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
    if model is None or model.shape is None or stated_tokens is None or not weights_of(entry, model) or _has_own_memory(entry):
        return None
    gpus = 0 if whole.footprint is None else whole.footprint.gpus
    whole_bytes = _whole_bytes(whole, gpus, machine)
    if not whole_bytes:
        return None
    each_gpu_bytes = BUFFER_BYTES + (VISION_BYTES if model.has_vision else 0) + (PARALLEL_BYTES if gpus > 1 else 0)
    buffer_bytes = max(gpus, machine.has_unified_memory) * each_gpu_bytes
    cache = _cache_bytes(entry, model.shape, gpus, whole_bytes // gpus if gpus else 0)
    factor = (MXFP4_FACTOR if model.is_mxfp4 else WEIGHTS_FACTOR) + (ADAPTERS_SHARE if entry.has_adapters else 0.0)
    weights_bytes = round(weights_of(entry, model) * factor)
    process_bytes = 0 if gpus else OTHER_PROCESSES_BYTES + CPU_PROCESS_BYTES
    fixed_bytes = weights_bytes + buffer_bytes + cache.fixed + process_bytes + findings.extra_bytes

    context_limit = findings.context_limit or model.shape.context_tokens
    response_tokens = REASONING_TOKENS if model.parsers.reasoning else RESPONSE_TOKENS
    usual_tokens = PROMPT_TOKENS + min(response_tokens, context_limit) if buffer_bytes else RAM_LEAST_TOKENS
    usual_tokens = max(usual_tokens, stated_tokens)
    usable_share = 1.0 if gpus else 1.0 - GROWTH_SHARE
    most_tokens = int((usable_share * whole_bytes - fixed_bytes) // cache.token)
    if most_tokens <= usual_tokens:
        return None
    reachable_tokens = stated_tokens or min(context_limit, findings.whole_context or most_tokens)
    common = AutoSize(0, 0, buffer_bytes, gpus, stated_tokens or context_limit, reachable_tokens, response_tokens)
    return ServerSizing(fixed_bytes, findings.extra_bytes, cache, usable_share, whole_bytes, usual_tokens, findings.needs_whole, common)


def _has_own_memory(entry: ModelSpec) -> bool:
    return bool(entry.size_bytes) or has_flag(entry.args, *_UNSIZED_FLAGS.split()) or "env.VLLM_CPU_KVCACHE_SPACE" in entry.options


def _stated_context(entry: ModelSpec) -> int | None:
    """Return the context that the entry fixes, or 0. Return None if it is written in a way that only the server reads."""
    values = _CONTEXT.findall(_words_of(entry))
    if not values:
        return entry.context_tokens
    found = _PLAIN_LENGTH.fullmatch(values[-1])
    return None if found is None else int(found[1]) * {"": 1, "k": 1000, "K": 1024}[found[2]]


def _whole_bytes(whole: ModelSpec, gpus: int, machine: Machine) -> int:
    """Return the memory that the server gets at its largest, or 0 if the worker does not set that."""
    space = machine.gpus
    if space is not None and gpus:
        capacity = space.capacity_of(gpus)
        return gpus * max(0, min(capacity - space.context_bytes, int(MAX_FRACTION * (capacity + space.margin_bytes))))
    is_unified = machine.has_unified_memory and space is None and whole.gpus != 0
    return machine.open_bytes if not gpus and (is_unified or reserves_ram(whole)) else 0


def _cache_bytes(entry: ModelSpec, shape: CacheShape, gpus: int, card_bytes: int) -> CacheBytes:
    words = _words_of(entry)
    value_bytes = 4 if _FLOAT32.search(words) else 2
    if _SMALL_KV.search(words):
        value_bytes = 1
    value_bytes *= max(1, gpus // shape.kv_heads)
    chunk_tokens = next(tokens for least_bytes, tokens in CHUNK_TOKENS if card_bytes >= least_bytes)
    return CacheBytes(
        shape.token_values * value_bytes, shape.window_values * value_bytes, shape.window_tokens + chunk_tokens, shape.state_bytes
    )


def _words_of(entry: ModelSpec) -> str:
    return " ".join(("", *entry.command, *entry.args))
