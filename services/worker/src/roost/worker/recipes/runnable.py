"""Tell the models that this worker could never load, so that listings can leave them out and users hear of them at once."""

from collections.abc import Mapping
from typing import Any, Final, Protocol

from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import ModelSpec
from roost.cluster.sizes import format_size
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.budget import MemoryBudget
from roost.worker.engines.gguf.installed import has_llama_cpp
from roost.worker.engines.server_flags import stated_fraction
from roost.worker.model_files.download.hub_models import has_family
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.model_files.store.validation import why_file_unsupported, why_source_unsupported
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe
from roost.worker.recipes.servers.sizing import weights_of

LEAST_WEIGHTS_SHARE: Final = 0.75  # a server may leave a part of its files unused, such as a drafter


class StoredDetails(Protocol):
    """What the coordinator has stored about the models that were added to it."""

    incomplete_pulls: frozenset[str]

    def details_of(self, source: str) -> Mapping[str, Any]:
        """Return what was read of a source when its model was added."""


def why_too_large(budget: MemoryBudget, spec: ModelSpec) -> str:
    """Return the error, with its remedy, of a model that exceeds the worker's memory. Return "" for any other."""
    return "" if spec.base else str(budget.too_large(spec.name, Holding(spec.memory_bytes, spec.footprint)) or "")


def stated_limit(entry: ModelSpec) -> str:
    """Name the setting with which an entry limits the memory of its vLLM or SGLang server, or return ""."""
    flag, fraction = stated_fraction(entry)
    if fraction:
        return f"--{flag.lstrip('-')} {fraction:g}"
    return "`size`" if entry.size_bytes and has_family(entry) else ""


def why_limit_too_small(recipe: ModelRecipe, least_share: float = LEAST_WEIGHTS_SHARE) -> str:
    """Return the error of a server whose stated limit on its GPUs is below `least_share` of its weights, or ""."""
    setup, footprint = recipe.spec.gpu_setup, recipe.spec.footprint
    if setup is None or footprint is None or recipe.facts.model is None or not (setting := stated_limit(recipe.entry)):
        return ""
    limit_bytes, weights_bytes = footprint.gpus * setup.reserved_bytes, weights_of(recipe.entry, recipe.facts.model)
    if not 0 < limit_bytes < least_share * weights_bytes:
        return ""
    return f"{setting} gives it {format_size(limit_bytes)}, but its weights take {format_size(weights_bytes)}; raise or remove that setting"


def warn_if_too_large(recipes: ModelRecipes, budget: MemoryBudget, name: str) -> None:
    """Log a warning if one of the user's own models exceeds the worker's memory."""
    if name in recipes and not recipes[name].entry.is_builtin and (why := why_too_large(budget, recipes[name].spec)):
        get_logger().warning("model_cannot_load", model=name, why=why)


def cannot_run(recipes: ModelRecipes, store: ModelStore, budget: MemoryBudget, stored: StoredDetails, spec: ModelSpec) -> bool:
    """Return whether a model is too large, unsupported or damaged, or lacks its engine, its file or its package. No file is read."""
    if spec.base or spec.name not in recipes:
        return False
    if why_too_large(budget, spec):
        return True
    if not spec.has_file:
        return False
    if not has_llama_cpp() or recipes.is_damaged(spec.name):
        return True
    if (file := recipes[spec.name].facts.file) is not None:
        return bool(why_file_unsupported(recipes[spec.name].spec, file.header))
    is_unsupported = bool(why_source_unsupported(recipes[spec.name].spec, stored.details_of(spec.source)))
    return is_unsupported or _lacks_weights(recipes, store, stored, spec)


def _lacks_weights(recipes: ModelRecipes, store: ModelStore, stored: StoredDetails, spec: ModelSpec) -> bool:
    """Return whether a model without a file cannot get one, from its source or from the model that it is quantized from."""
    base = (spec.quantized_from or ("",))[0]
    if base in recipes and (file := recipes[base].facts.file) is not None:
        details = {"architecture": str(file.header.metadata.get("general.architecture", ""))}
        return recipes.is_damaged(base) or bool(why_source_unsupported(spec, details))
    origin = recipes[base].entry if base in recipes else spec
    lacks_file = origin.source.startswith("path:") or origin.name in stored.incomplete_pulls
    return lacks_file or store.lacks_package(origin)
