"""Read the settings of a llama.cpp model that decide its memory: a built-in engine's options, or a started server's flags. No IO."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Final

from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, MAX_CONTEXT_TOKENS, ModelSpec
from roost.cluster.models.options import Option
from roost.infra.gguf.header import Header
from roost.worker.engines.gguf.cache_layout import SMALL_CHECKPOINT_BYTES, checkpoint_count, checkpoint_spacing
from roost.worker.engines.gguf.memory import (
    ALL_LAYERS,
    CELL_BYTES_BY_TYPE,
    MemoryNeeds,
    checkpoint_bytes,
    estimate_server_memory,
    mtp_layer_bytes,
    mtp_token_bytes,
)
from roost.worker.engines.gguf.pooling import takes_whole_inputs

DEFAULT_BATCH_TOKENS: Final = 512  # llama.cpp's default, and the most that the server uses unless configured
MTP: Final = "draft-mtp"  # llama.cpp's --spec-type for multi-token prediction
DEFAULT_DRAFT_TOKENS: Final = 3
FULL_WINDOWS: Final = "LLAMA_ARG_SWA_FULL"  # the variable for --swa-full
EXPERT_TENSORS: Final = r"\.ffn_(?:up|down|gate|gate_up)_(?:ch)?exps"
_DENSE_TENSORS: Final = r"\.ffn_(?:up|down|gate)\."

_NUMBER, _CACHE_TYPE = "[0-9]{1,9}", "|".join(CELL_BYTES_BY_TYPE)
# Each setting's flags, its variable, and the values that Roost understands. The names are those of the built-in engine's options.
_FLAGS: Final = {
    "batch_tokens": ("-ub --ubatch-size", "LLAMA_ARG_UBATCH", _NUMBER),
    "logical_batch_tokens": ("-b --batch-size", "LLAMA_ARG_BATCH", _NUMBER),
    "cache_type_k": ("-ctk --cache-type-k", "LLAMA_ARG_CACHE_TYPE_K", _CACHE_TYPE),
    "cache_type_v": ("-ctv --cache-type-v", "LLAMA_ARG_CACHE_TYPE_V", _CACHE_TYPE),
    "checkpoints": ("-ctxcp --ctx-checkpoints --swa-checkpoints", "LLAMA_ARG_CTX_CHECKPOINTS", _NUMBER),
    "flash_attn": ("-fa --flash-attn", "LLAMA_ARG_FLASH_ATTN", "on|off|auto"),
    "n_gpu_layers": ("-ngl --gpu-layers --n-gpu-layers", "LLAMA_ARG_N_GPU_LAYERS", f"{_NUMBER}|all"),
    "n_cpu_moe": ("-ncmoe --n-cpu-moe", "LLAMA_ARG_N_CPU_MOE", _NUMBER),
    "n_cpu_ffn": ("-ncffn --n-cpu-ffn", "LLAMA_ARG_N_CPU_FFN", _NUMBER),
    "speculative": ("--spec-type", "LLAMA_ARG_SPEC_TYPE", "[a-z0-9,-]+"),
    "draft_tokens": ("--spec-draft-n-max", "LLAMA_ARG_SPEC_DRAFT_N_MAX", "[0-9]{1,3}"),
    "override_tensor": ("-ot --override-tensor", "LLAMA_ARG_OVERRIDE_TENSOR", ".+"),
}
# Flags without a value, and the values of their variables that mean the same.
_SWITCHES: Final = {
    "cpu_moe": ("-cmoe --cpu-moe", "LLAMA_ARG_CPU_MOE", "1|true|on|enabled"),
    "keeps_cache_in_ram": ("-nkvo --no-kv-offload", "LLAMA_ARG_KV_OFFLOAD", "0|false|off|disabled"),
}


def llama_options(spec: ModelSpec) -> Mapping[str, Option]:
    """Return a built-in engine's options, or the same from the flags and variables that an entry gives to llama.cpp's server."""
    if spec.engine != COMMAND:
        return spec.options
    variables = tuple(
        (key.removeprefix("env."), str(value).lower() if isinstance(value, bool) else str(value)) for key, value in spec.options.items()
    )
    return _read_flags((*spec.command, *spec.args), variables)


@lru_cache(maxsize=1024)
def _read_flags(arguments: tuple[str, ...], variables: tuple[tuple[str, str], ...]) -> Mapping[str, Option]:
    words = [part for word in arguments for part in (word.split("=", 1) if word.startswith("-") else (word,))]
    names = [word.replace("_", "-") for word in words]
    found: dict[str, Option] = {}
    for name, (flags, variable, pattern) in _FLAGS.items():
        given = [value for key, value in variables if key == variable]  # a flag overrides the variable
        given += [value for flag, value in zip(names, words[1:], strict=False) if flag in flags.split()]
        if values := [value for value in given if re.fullmatch(pattern, value)]:
            found[name] = ",".join(values) if name == "override_tensor" else _as_option(values[-1])
    for name, (flags, variable, pattern) in _SWITCHES.items():
        if set(flags.split()) & set(names) or any(key == variable and re.fullmatch(pattern, value) for key, value in variables):
            found[name] = True
    return found


def _as_option(value: str) -> Option:
    if value == "all":
        return ALL_LAYERS
    return int(value) if value.isdecimal() else value


def batch_tokens_of(spec: ModelSpec, header: Header | None = None) -> int:
    """Return the model's maximum prefill batch size in tokens. If its `header` shows that inputs cannot be split, that is its context."""
    default, options = DEFAULT_BATCH_TOKENS, llama_options(spec)
    if header is not None and takes_whole_inputs(spec, header):
        default = max(spec.max_parallel, min(spec.context_tokens, header.get_int("context_length") or spec.context_tokens))
    tokens = int(options.get("batch_tokens") or default)
    return min(tokens, int(options.get("logical_batch_tokens") or tokens))


def cache_types_of(spec: ModelSpec) -> tuple[str, str]:
    """Return the data types of the KV cache's keys and values."""
    options = llama_options(spec)
    return str(options.get("cache_type_k", "f16")), str(options.get("cache_type_v", "f16"))


def keeps_windows_only(spec: ModelSpec) -> bool:
    """Return whether the model's sliding-window layers drop older tokens, as they do by default in llama.cpp's server."""
    return "--swa-full" not in (*spec.command, *spec.args) and f"env.{FULL_WINDOWS}" not in spec.options


def checkpoints_of(spec: ModelSpec, header: Header | None = None) -> int:
    """Return the most context checkpoints that a slot keeps. Only the llama-server engine needs the `header`."""
    if spec.is_exact:  # it reuses no prompt, and llama.cpp would end a batch at each, which changes the rounding
        return 0
    is_small = False
    if spec.engine == LLAMA_SERVER and header is not None:
        is_small = checkpoint_bytes(header, MAX_CONTEXT_TOKENS, cache_types_of(spec), keeps_windows_only=True) <= SMALL_CHECKPOINT_BYTES
    return int(llama_options(spec).get("checkpoints", checkpoint_count(spec.context_tokens, is_small=is_small)))


def checkpoint_tokens_of(spec: ModelSpec, header: Header) -> int:
    """Return the distance between the model's context checkpoints, or 0 if it needs none."""
    if not checkpoint_bytes(header, spec.context_tokens, cache_types_of(spec), keeps_windows_only=keeps_windows_only(spec)):
        return 0
    return max(1, checkpoint_spacing_of(spec, header))


def checkpoint_spacing_of(spec: ModelSpec, header: Header | None = None) -> int:
    """Return the least tokens between a slot's older checkpoints. Space that was planned for other requests does not widen it."""
    own_tokens = min(spec.context_tokens, spec.total_context_tokens - spec.spare_tokens)
    return checkpoint_spacing(own_tokens, checkpoints_of(spec, header))


def mtp_tokens_of(spec: ModelSpec) -> int:
    """Return how many tokens multi-token prediction drafts at a time, or 0 if it is off."""
    options = llama_options(spec)
    if MTP not in str(options.get("speculative", "")).split(","):
        return 0
    return int(options.get("draft_tokens") or DEFAULT_DRAFT_TOKENS)


def stated_layers(spec: ModelSpec) -> int | None:
    """Return how many layers the entry puts on GPUs, or None if it leaves that to the worker."""
    layers = llama_options(spec).get("n_gpu_layers")
    return None if layers is None else int(layers)


def host_patterns_of(spec: ModelSpec, blocks: int) -> tuple[str, ...]:
    """Return regular expressions for the tensors that the entry's own flags keep in RAM, in a model with this many blocks."""
    options = llama_options(spec)
    patterns = [EXPERT_TENSORS] if options.get("cpu_moe") else []
    for name, tensors in (("n_cpu_moe", EXPERT_TENSORS), ("n_cpu_ffn", _DENSE_TENSORS)):
        if count := min(blocks, int(options.get(name, 0))):
            patterns.append(rf"blk\.(?:{'|'.join(map(str, range(count)))}){tensors}")
    overrides = (each.partition("=") for each in str(options.get("override_tensor", "")).split(","))
    return (*patterns, *(pattern for pattern, _, device in overrides if device == "CPU"))


def host_override(tensors: Iterable[str]) -> str:
    """Return the value of llama.cpp's --override-tensor that keeps tensors such as "blk.3.ffn_up_exps" in RAM, or "" for none."""
    blocks: dict[str, list[str]] = {}
    for name in tensors:
        _, number, kind = name.split(".")
        blocks.setdefault(kind, []).append(number)
    return ",".join(rf"blk\.({'|'.join(numbers)})\.{kind}\.=CPU" for kind, numbers in blocks.items())


def server_needs(spec: ModelSpec, header: Header, weights_bytes: int, *, is_draft: bool = False) -> MemoryNeeds:
    """Estimate the memory of a model under llama.cpp's server, or that of its draft model, with the settings in `spec`."""
    needs = estimate_server_memory(
        header,
        weights_bytes=weights_bytes,
        context_tokens=spec.context_tokens,
        batch_tokens=batch_tokens_of(spec, header),
        cache_types=("f16", "f16") if is_draft else cache_types_of(spec),
        is_flash=llama_options(spec).get("flash_attn") != "off",
        keeps_windows_only=keeps_windows_only(spec),
        checkpoints=checkpoints_of(spec, header),
        is_encoder=takes_whole_inputs(spec, header),
        slots=spec.max_parallel,
        cache_tokens=spec.cache_tokens,
    )
    drafted_tokens = mtp_tokens_of(spec)
    if is_draft or not drafted_tokens:
        return needs
    cells = spec.total_context_tokens
    cache_bytes = sum(mtp_layer_bytes(header, cells, spec.max_parallel, drafted_tokens))
    # The head has a context of its own, with its own compute buffer.
    needs = replace(needs, shared=needs.shared + cache_bytes, process=needs.process + needs.compute, compute=2 * needs.compute)
    return with_draft_in_checkpoints(needs, spec, header, cells * mtp_token_bytes(header))


def with_draft_in_checkpoints(needs: MemoryNeeds, spec: ModelSpec, header: Header, draft_cache_bytes: int) -> MemoryNeeds:
    """Add to a model's needs that each of its checkpoints has a copy of its slot's part of a drafter's KV cache."""
    if not needs.checkpoints:
        return needs
    copies = checkpoints_of(spec, header) * draft_cache_bytes // spec.max_parallel
    return replace(needs, context=needs.context + copies, checkpoints=needs.checkpoints + copies)
