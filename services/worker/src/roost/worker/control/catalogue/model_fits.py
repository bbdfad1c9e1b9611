"""Say whether and how a model fits this worker, from its files if they are on disk, and otherwise from what was read of its source."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from roost.cluster.errors import ModelLoadFailed, RoostError, message_of
from roost.cluster.gpu_status import ON_GPU
from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, ModelSpec, may_have_http_server
from roost.cluster.models.sources import is_fetched, is_hub_repository
from roost.cluster.replica import Replica
from roost.infra.gguf.header import BadGguf
from roost.v1 import admin_pb2
from roost.worker.control.catalogue.source_headers import SourceHeaders
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Stage
from roost.worker.engines.command.command_line import preset_of
from roost.worker.engines.gguf.cache_layout import MTP_TENSOR, has_mtp_head
from roost.worker.engines.server_flags import has_flag
from roost.worker.hosting.model_host import ModelHost
from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.download.hub_models import has_family
from roost.worker.model_files.store.validation import why_file_unsupported, why_source_unsupported
from roost.worker.recipes.facts import GgufFile
from roost.worker.recipes.fit import fit_of
from roost.worker.recipes.memory import estimate_file_memory, most_cache_tokens
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe
from roost.worker.recipes.runnable import why_limit_too_small
from roost.worker.recipes.servers.sizing import loaded_weights_bytes

_BAD_HEADER: Final = (ArithmeticError, ValueError, OSError, RoostError)  # a source's header may hold any numbers


class ModelFits:
    """Judges and describes the models in `recipes`. `details_of` returns what the coordinator has stored about a source."""

    def __init__(
        self,
        recipes: ModelRecipes,
        cache: ModelCache,
        headers: SourceHeaders,
        details_of: Callable[[str], Mapping[str, Any]],
        host: ModelHost,
        *,
        sized_tokens: Callable[[str], int],
    ) -> None:
        self._sized_tokens = sized_tokens
        self._recipes = recipes
        self._cache = cache
        self._host = host
        self._headers = headers
        self._details_of = details_of
        recipes.watch_entries(self.supply_weights)

    def supply_weights(self, name: str) -> None:
        """Give the recipes the size of a repository that a server downloads itself, since that decides its number of GPUs."""
        if name in self._recipes and not (entry := self._recipes[name].entry).base:
            self._recipes.set_weights(name, self._weights_bytes(entry) if entry.preset and preset_of(entry).can_split else 0)

    def _weights_bytes(self, entry: ModelSpec) -> int:
        """Return the memory that the weights at an entry's source take, or 0 if that is unknown or the entry's `size` says it."""
        details = self._details_of(entry.source)
        if _needs_gguf(entry):
            return int(details.get("converted_bytes" if is_hub_repository(entry.source) else "size_bytes", 0))
        if entry.size_bytes:
            return 0
        return loaded_weights_bytes(entry, int(details.get("size_bytes", 0)), is_float32=details.get("dtype") == "float32")

    def why_unfit(self, name: str) -> str:
        """Return why every load of a model would fail, or "" if no reason is known."""
        if self._recipes.running_of(name) is None and (refusal := self._host.devices.refusal(name)) is not None:
            return refusal.why
        try:
            return self._why_unfit(self._recipe_of(name))
        except _BAD_HEADER as error:
            return f"its memory cannot be worked out: {message_of(error)}"

    def why_edit_unfit(self, entry: ModelSpec) -> str:
        """Return why a model would not fit with this entry, or "". It is "" too if its weights may differ."""
        if entry.name not in self._recipes:
            return ""
        recipe = self._recipes[entry.name]
        if recipe.facts.weights_bytes or (recipe.entry.engine, recipe.entry.source) != (entry.engine, entry.source):
            return ""
        with suppress(*_BAD_HEADER):
            return self._why_unfit(self._recipes.preview(entry))
        return ""

    def _why_unfit(self, recipe: ModelRecipe) -> str:
        entry, spec, file = recipe.entry, recipe.spec, recipe.facts.file
        if entry.base:
            return ""
        if why := self._why_unusable(recipe) if _needs_gguf(entry) else "":
            return why
        if entry.gpus and (space := self._recipes.machine.gpus) is not None and entry.gpus > len(space.capacities):
            return f"the entry has gpus = {entry.gpus}, but the worker has {len(space.capacities)}"
        if why := why_limit_too_small(recipe):
            return why
        weights_bytes = self._weights_bytes(entry) if file is None else 0
        return str(self._cache.budget.too_large(entry.name, Holding(max(spec.memory_bytes, weights_bytes), spec.footprint)) or "")

    def _why_unusable(self, recipe: ModelRecipe) -> str:
        entry, details = recipe.entry, self._details_of(recipe.entry.source)
        if (file := recipe.facts.file) is not None:
            if file.header.metadata and not file.header.vocabulary:
                return "the file has no vocabulary: it is a projector, or an adapter that needs a `base`"
            why = why_file_unsupported(recipe.spec, file.header)
        elif isinstance(error := self._headers.known(entry), BadGguf):
            return f"source: {error}"
        elif entry.source.startswith("path:"):
            return "source: the file is missing or not valid GGUF"
        elif lack := details.get("unconvertible"):
            return f"Roost cannot convert the repository, which {lack}. Set preset=vllm, or use a GGUF file: hf:ORG/REPO/FILE.gguf"
        else:
            why = why_source_unsupported(recipe.spec, details)
        return why and f"the model {why}"

    def _recipe_of(self, name: str) -> ModelRecipe:
        recipe = self._recipes.at_size(name, self._sized_tokens(name))
        if not _lacks_file(recipe) or not isinstance(file := self._headers.known(entry := recipe.entry), GgufFile):
            return recipe
        recipe = self._recipes.preview(entry, file)
        if entry.has_file or entry.size_bytes or recipe.spec.footprint is not None:
            return recipe
        size_bytes = estimate_file_memory(file, recipe.spec).total(
            recipe.spec.max_parallel
        )  # a preset's engine estimates only files on disk
        return replace(recipe, spec=replace(recipe.spec, size_bytes=size_bytes))

    async def describe(self, name: str) -> admin_pb2.ModelFit:
        """Return the fit of a model, or of an adapter's base model. It is empty if the worker does not have the model."""
        recipes = self._recipes
        name = (name in recipes and recipes[name].entry.base) or name
        problem = await self._read_files(name) if name in recipes else ""
        damage = await self._why_damaged(name) if name in recipes else ""
        if name not in recipes:  # it may have been removed meanwhile
            return admin_pb2.ModelFit()
        fit = admin_pb2.ModelFit(is_loaded=recipes.running_of(name) is not None, refusal=self.why_unfit(name) or damage)
        try:
            recipe = recipes.running_of(name)
            if recipe is None or _lacks_file(recipe):  # the load itself may have made the file
                recipe = self._recipe_of(name)
            if not _lacks_file(recipe):
                _fill_in(fit, recipe, self._counted(name))
            else:
                fit.problem = problem or fit.refusal or "its first load builds its GGUF file"
        except _BAD_HEADER as error:
            return admin_pb2.ModelFit(
                is_loaded=fit.is_loaded, refusal=fit.refusal, problem=f"its memory cannot be worked out: {message_of(error)}"
            )
        fit.is_asleep = self._is_asleep(name)
        self._add_device(fit, name)
        return fit

    def _is_asleep(self, name: str) -> bool:
        replicas = [self._cache.get(replica) for replica in self._recipes.running_replicas(name)]
        return bool(replicas) and all(each is not None and each.stage is Stage.ASLEEP for each in replicas)

    def _counted(self, name: str) -> Holding | None:
        """Return the memory that the worker counts for the replica that `running_of` describes, once it is ready."""
        first = next(iter(self._recipes.running_replicas(name)), Replica(name))
        residency = self._cache.get(first)
        return residency.holding if residency is not None and residency.stage is Stage.READY else None

    def _add_device(self, fit: admin_pb2.ModelFit, name: str) -> None:
        """Add what was observed to what was planned."""
        fit.gpu_problem = self._host.devices.problem_of(name)
        if (observed := self._host.device_of(name)) is not None:
            fit.device = observed.device
            if observed.device != ON_GPU:
                fit.gpu_layers = 0

    async def _why_damaged(self, name: str) -> str:
        """Return why a load would reject the model's files, or "". This reads whole headers, which is too slow for `why_unfit`."""
        try:
            if self._recipes[name].facts.file is not None:
                await self._recipes.validate_files(name)
        except ModelLoadFailed as error:
            return error.why
        return ""

    async def _read_files(self, name: str) -> str:
        """Read what a model's fit depends on, off the event loop. Return why its source cannot be read, or ""."""
        self._recipes.check_files(name)
        entry, file = self._recipes[name].entry, self._recipes[name].facts.file
        if file is not None:
            with suppress(*_BAD_HEADER):
                await asyncio.to_thread(file.layers)
        elif has_family(entry) and is_hub_repository(entry.source) and self._recipes[name].facts.model is None:
            model = await self._headers.hub_model(entry)
            if model is not None and name in self._recipes and self._recipes[name].entry == entry:
                self._recipes.set_hub_model(name, model)
        elif _needs_gguf(entry) and is_fetched(entry.source) and not is_hub_repository(entry.source):
            try:
                await self._headers.read(entry)
            except Uninspected as error:
                return str(error)
        return ""


def _needs_gguf(entry: ModelSpec) -> bool:
    return entry.has_file or (entry.engine == COMMAND and bool(entry.source) and not entry.base and preset_of(entry).needs_gguf)


def _lacks_file(recipe: ModelRecipe) -> bool:
    return _needs_gguf(recipe.entry) and (recipe.facts.file is None or recipe.facts.file.is_unquantized)


def _knows_tools(recipe: ModelRecipe) -> bool:
    if has_flag(recipe.entry.args, "--config", "--no-jinja"):
        return False
    if has_family(recipe.entry):
        return recipe.facts.model is not None
    return recipe.facts.file is not None and recipe.facts.file.template_has_tools


def _lacks_tools(recipe: ModelRecipe) -> bool:
    spec = recipe.spec
    if has_family(recipe.entry) and recipe.facts.model is None:  # its tool parser has not been chosen
        return False
    return spec.to_catalogue_model().lacks_tools or not may_have_http_server(spec.engine)


def _fill_in(message: admin_pb2.ModelFit, recipe: ModelRecipe, counted: Holding | None) -> None:
    spec = recipe.spec
    fit = fit_of(recipe, reads_tensors=True, counted=counted)
    for use in fit.devices:
        if use.weights or use.kv_cache or use.buffers:
            message.devices.add(is_gpu=use.is_gpu, weights_bytes=use.weights, kv_cache_bytes=use.kv_cache, buffers_bytes=use.buffers)
    message.context_tokens, message.max_context_tokens = spec.context_tokens, spec.context_limit
    message.slots, message.max_slots = spec.max_parallel, spec.max_parallel
    message.wanted_slots = recipe.entry.max_parallel
    message.cache_tokens = spec.cache_tokens
    message.max_cache_tokens = most_cache_tokens(spec) if spec.cache_tokens else 0
    message.lacks_tools = _lacks_tools(recipe)
    message.has_tools = _knows_tools(recipe) and not message.lacks_tools
    if (size := spec.auto_size) is not None:
        message.context_tokens = min(size.cache_tokens, size.reachable_tokens)
        message.max_context_tokens = size.reachable_tokens
        message.cache_tokens = size.cache_tokens
    file = recipe.facts.file
    if spec.engine == LLAMA_SERVER and file is not None and has_mtp_head(file.header):
        message.has_mtp_head = any(MTP_TENSOR in name for layer in file.layers() for name in layer)
    message.layers, message.gpu_layers, message.host_expert_bytes = fit.layers, fit.gpu_layers, fit.host_expert_bytes
