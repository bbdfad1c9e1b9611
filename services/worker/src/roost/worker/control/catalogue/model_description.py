"""Describe a model for listings and for its owner: its file, and each setting with its origin."""

import asyncio
import json
import math
from pathlib import Path
from typing import Any, Final

from roost.cluster import config_entries
from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.cluster.models.overrides import FOUND, IN_FILE, SET, settings_of
from roost.cluster.redaction import value_without_secrets
from roost.infra.catalogue_file import CatalogueFile
from roost.infra.gguf.file_types import stated_quantization
from roost.v1 import admin_pb2
from roost.worker.control.catalogue.server_command import command_parts
from roost.worker.engines.command.families.parsers import reasoning_args
from roost.worker.engines.gguf.pooling import RANK
from roost.worker.execution.runtime import Runtime
from roost.worker.model_files.download.hub_models import has_family
from roost.worker.model_files.store.paths import ModelPaths
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe

MAX_ARCHITECTURE: Final = 64  # characters


def recipe_findings(recipes: ModelRecipes, spec: ModelSpec) -> dict[str, Any]:
    """Return the fields of a CatalogueModel that only the model's recipe can give."""
    return {"lacks_gpu": spec.name in recipes and recipes[spec.name].lacks_gpu, **_file_findings(recipes, spec)}


def _file_findings(recipes: ModelRecipes, spec: ModelSpec) -> dict[str, Any]:
    """Return the fields of a CatalogueModel that only the model's GGUF file can give."""
    file = recipes[spec.name].facts.file if spec.name in recipes else None
    if file is None:
        return {}
    if file.is_unquantized:  # its memory is estimated from the larger file that it will be made from
        return {"file_bytes": recipes[spec.name].entry.size_bytes}
    is_embedder = spec.is_encoder or file.header.get_int("pooling_type") > 0
    cannot_generate = spec.engine == LLAMA_SERVER and (is_embedder or spec.options.get("pooling") == RANK)
    return {"file_bytes": file.weights_bytes + file.projector_bytes, "cannot_generate": cannot_generate}


async def describe(name: str, file: CatalogueFile, runtime: Runtime, models_dir: Path) -> admin_pb2.DescribeModelResponse | None:
    """Describe a model under one of its names. Return None if this worker does not have it."""
    recipes, model = runtime.preparation.recipes, file.catalogue.resolve_alias(name)
    if model not in file.catalogue or model not in recipes:
        return None
    entry, recipe = file.catalogue.get(model), recipes[model]
    description = admin_pb2.DescribeModelResponse(is_reranker=recipe.spec.options.get("pooling") == RANK)
    for path in ModelPaths(file.catalogue, models_dir).files_of(entry)[:1]:
        description.file = str(path).encode(errors="replace").decode()
    for key, value, origin in settings_of(entry, name, _origin_of(entry, file)):
        shown = value if key == "request.system" else value_without_secrets(value, key)  # Ollama's clients copy that prompt
        description.settings.add(key=key, value_json=json.dumps(shown), origin=origin)
    if (left_s := runtime.unloads_in_s(entry.base or model)) < math.inf:
        description.unloads_in_s = left_s
    if loaded := runtime.core.cache.replicas(entry.base or model):
        description.memory_bytes = loaded[0].size_bytes
    if (observed := runtime.host.device_of(entry.base or model)) is not None:
        description.gpu_bytes = observed.gpu_bytes
    description.gpu_problem = runtime.host.devices.problem_of(entry.base or model)
    if has_family(recipe.entry):
        planned = recipes.at_size(model, runtime.core.sizer.sized_tokens(model))
        _add_command(description, recipes.running_of(model) or planned, has_spare_cards=recipes.machine.has_spare_cards)
    if description.file and recipe.facts.file is not None:
        description.architecture = recipe.facts.file.header.architecture[:MAX_ARCHITECTURE]
        description.quantization = await asyncio.to_thread(stated_quantization, Path(description.file))
    return description


def _add_command(description: admin_pb2.DescribeModelResponse, recipe: ModelRecipe, *, has_spare_cards: bool) -> None:
    for words, origin in command_parts(recipe, has_spare_cards=has_spare_cards):
        description.command.add(words=words.encode(errors="replace").decode(), origin=origin.encode(errors="replace").decode())
    if recipe.facts.model is not None:
        description.reasoning_args.extend(reasoning_args(recipe.facts.model.parsers, recipe.entry.args))


def _origin_of(entry: ModelSpec, file: CatalogueFile) -> str:
    if entry.is_found or entry.is_builtin:
        return FOUND if entry.is_found else config_entries.BUILT_IN
    return IN_FILE if (config_entries.MODEL, entry.name) in file.own.tables else SET
