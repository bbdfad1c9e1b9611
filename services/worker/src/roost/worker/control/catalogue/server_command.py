"""Show the command that a preset gives a model, with the origin of each part. No IO."""

import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from roost.cluster.model_spec import GpuSetup, ModelSpec
from roost.cluster.models.gpu_flags import parallel_flags_of
from roost.cluster.models.sources import hub_file, is_hub_repository
from roost.cluster.redaction import without_secrets
from roost.cluster.sizes import format_size
from roost.worker.engines.command.command_line import can_use_plugin, preset_of, preset_parts, revision_of
from roost.worker.engines.command.families.parsers import REASONING_FLAG, TOOL_FLAG
from roost.worker.engines.server_flags import has_flag, stated_fraction
from roost.worker.recipes.recipe import ModelRecipe
from roost.worker.recipes.servers.sizing import memory_flag

_NO_NEED: Final = "the cluster has enough for all its models"
_NO_SPACE: Final = "its least size leaves too little to share"
_PUBLIC_FLAGS: Final = ("--gpu-memory-utilization", "--mem-fraction-static", "--context-length", "--tp-size", "--max-running-requests")


def command_parts(recipe: ModelRecipe, *, has_spare_cards: bool) -> Iterator[tuple[str, str]]:
    """Yield each part of a vLLM or SGLang command, and its origin. What is chosen only at a start stays a placeholder."""
    spec = recipe.spec
    gpus = 0 if spec.footprint is None else spec.footprint.gpus
    placed = replace(spec, gpu_setup=replace(spec.gpu_setup or GpuSetup(), devices=("",) * gpus))
    is_on_hub = is_hub_repository(spec.source)
    values = {
        "{file}": shlex.quote(hub_file(spec.source).repository if is_on_hub else without_secrets(spec.source.removeprefix("path:"))),
        "{revision}": shlex.quote(revision_of(spec) if is_on_hub else "main"),
        "{name}": shlex.quote(spec.name),
        "{gpus}": str(gpus),
        "{parallel}": str(spec.max_parallel),
        "{context}": str(spec.context_tokens),
    }
    origins = _origins(recipe, gpus, _NO_NEED if has_spare_cards else _NO_SPACE)
    for purpose, words in preset_parts(placed).items():
        if words.strip():
            yield " ".join([values.get(word, word) for word in words.split()]), origins.get(purpose, "the preset")
    if spec.server_args:
        yield shlex.join(_public_args(spec)), "`args`, which override the above"
    if can_use_plugin(placed):
        yield preset_of(spec).plugin_args, "the preset, to keep its weights in a file while it sleeps"


def _origins(recipe: ModelRecipe, gpus: int, why_whole: str) -> dict[str, str]:
    spec, model = recipe.spec, recipe.facts.model
    if spec.max_parallel < recipe.entry.max_parallel:
        batch = "the batch that its recurrent states allow"
    else:
        batch = "the preset" if spec.max_parallel == preset_of(spec).parallel else "`limits.parallel`"
    if recipe.entry.gpus:
        count = "`gpus`"
    else:
        count = "the GPUs that `args` ask for" if parallel_flags_of(spec.args).gpus else "the GPUs that its weights need"
    return {
        "defaults": batch if gpus else f"{batch}; {_memory_origin(recipe, 'the whole RAM budget', why_whole)}",
        "context": "`limits.context_tokens`",
        "gpus": f"{count}; {_memory_origin(recipe, 'whole GPUs', why_whole)}",
        "tools": f"its family, {model.model_type}" if model else "",
        "sleep": "`options.sleep`" if "sleep" in recipe.entry.options else "the preset",
        "adapters": "its adapters",
    }


def _memory_origin(recipe: ModelRecipe, whole: str, why_whole: str) -> str:
    size = recipe.spec.auto_size
    if stated_fraction(recipe.entry)[1]:
        return "the fraction in `args`"
    if recipe.entry.size_bytes:
        return "`size`"
    if size is not None and size.size_bytes:
        return f"{format_size(size.size_bytes)} for its weights and {size.cache_tokens:,} tokens, which grows on demand"
    if size is not None:
        return f"{whole}, since it has failed with less" if recipe.facts.findings.needs_whole else f"{whole}, as its requests need"
    return f"{whole}, since {_why_unsized(recipe) or why_whole}"


def _why_unsized(recipe: ModelRecipe) -> str:
    model = recipe.facts.model
    if model is None:
        return "its config.json has not been read"
    if flag := memory_flag(recipe.entry):
        return f"`args` have {flag}; set `size` to share"
    if not model.weights_bytes:
        return "the size of its weights is unknown; set `size` to share"
    return ""


def _public_args(spec: ModelSpec) -> list[str]:
    """Return `args` with only those values that cannot be secret, since any monitor may read them."""
    public = (TOOL_FLAG, REASONING_FLAG, *_PUBLIC_FLAGS, *preset_of(spec).data_flags.replace("=", "").split())
    words: list[str] = []
    is_public = False
    for word in spec.server_args:
        flag, equals, _ = word.partition("=")
        if word.startswith("--") or has_flag([word], *public):
            is_public = has_flag([word], *public)
            words.append(f"{flag}=..." if equals and not is_public else word)
        else:
            words.append(word if is_public else "...")
            is_public = False
    return words
