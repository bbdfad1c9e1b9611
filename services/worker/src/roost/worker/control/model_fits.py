"""Say whether and how a model fits this worker, from its files if they are on disk, and otherwise from what was read of its source."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from roost.cluster.errors import ModelLoadFailed, RoostError, message_of
from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, ModelSpec
from roost.cluster.models.sources import is_fetched, is_hub_repository
from roost.service.gguf.header import BadGguf
from roost.v1 import admin_pb2
from roost.worker.control.source_headers import SourceHeaders
from roost.worker.core.cache.budget import MemoryBudget
from roost.worker.engines.command.command_line import preset_of
from roost.worker.engines.gguf.cache_layout import MTP_TENSOR, has_mtp_head
from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.store.validation import why_file_unsupported, why_source_unsupported
from roost.worker.plans.facts import GgufFile
from roost.worker.plans.fit import fit_of
from roost.worker.plans.memory import estimate_file_memory
from roost.worker.plans.model_plans import ModelPlans
from roost.worker.plans.plan import ModelPlan

_BAD_HEADER: Final = (ArithmeticError, ValueError, OSError, RoostError)  # a source's header may hold any numbers
_SHRINKS_WEIGHTS: Final = re.compile(r" (?:--cpu[-_]offload[-_]gb|(?:--quantization|-q)(?![ =](?:awq|gptq|compressed|modelopt)))[ =]")


class ModelFits:
    """Judges and describes the models in `plans`. `details_of` returns what the coordinator has stored about a source."""

    def __init__(
        self, plans: ModelPlans, budget: MemoryBudget, headers: SourceHeaders, details_of: Callable[[str], Mapping[str, Any]]
    ) -> None:
        self._plans = plans
        self._budget = budget
        self._headers = headers
        self._details_of = details_of
        plans.watch_entries(self.supply_weights)

    def supply_weights(self, name: str) -> None:
        """Give the planner the size of a repository that a server downloads itself, since that decides its number of GPUs."""
        if name in self._plans and not (entry := self._plans[name].entry).base:
            self._plans.set_weights(name, self._weights_bytes(entry) if entry.preset and preset_of(entry).can_split else 0)

    def _weights_bytes(self, entry: ModelSpec) -> int:
        """Return the memory that the weights at an entry's source take, or 0 if that is unknown or the entry's `size` says it."""
        details = self._details_of(entry.source)
        if _needs_gguf(entry):
            return int(details.get("converted_bytes" if is_hub_repository(entry.source) else "size_bytes", 0))
        words = " ".join(("", *entry.command, *entry.args))
        if entry.size_bytes or _SHRINKS_WEIGHTS.search(words):
            return 0
        is_halved = details.get("dtype") == "float32" and "float32" not in words  # vLLM and SGLang load such weights in 16 bits
        return int(details.get("size_bytes", 0)) // (2 if is_halved else 1)

    def why_unfit(self, name: str) -> str:
        """Return why every load of a model would fail, or "" if no reason is known."""
        try:
            return self._why_unfit(self._plan_of(name))
        except _BAD_HEADER as error:
            return f"it cannot be planned: {message_of(error)}"

    def why_edit_unfit(self, entry: ModelSpec) -> str:
        """Return why a model would not fit with this entry, or "". It is "" too if its weights may differ."""
        if entry.name not in self._plans:
            return ""
        plan = self._plans[entry.name]
        if plan.facts.weights_bytes or (plan.entry.engine, plan.entry.source) != (entry.engine, entry.source):
            return ""
        with suppress(*_BAD_HEADER):
            return self._why_unfit(self._plans.preview(entry))
        return ""

    def _why_unfit(self, plan: ModelPlan) -> str:
        entry, spec, file = plan.entry, plan.spec, plan.facts.file
        if entry.base:
            return ""
        if why := self._why_unusable(plan) if _needs_gguf(entry) else "":
            return why
        if entry.gpus and (space := self._plans.machine.gpus) is not None and entry.gpus > len(space.capacities):
            return f"the entry has gpus = {entry.gpus}, but the worker has {len(space.capacities)}"
        weights_bytes = self._weights_bytes(entry) if file is None else 0
        return str(self._budget.too_large(entry.name, Holding(max(spec.memory_bytes, weights_bytes), spec.footprint)) or "")

    def _why_unusable(self, plan: ModelPlan) -> str:
        entry, details = plan.entry, self._details_of(plan.entry.source)
        if (file := plan.facts.file) is not None:
            if file.header.metadata and not file.header.vocabulary:
                return "the file has no vocabulary: it is a projector, or an adapter that needs a `base`"
            why = why_file_unsupported(plan.spec, file.header)
        elif isinstance(error := self._headers.known(entry), BadGguf):
            return f"source: {error}"
        elif entry.source.startswith("path:"):
            return "source: the file is missing or not valid GGUF"
        elif lack := details.get("unconvertible"):
            return f"Roost cannot convert the repository, which {lack}. Set preset=vllm, or use a GGUF file: hf:ORG/REPO/FILE.gguf"
        else:
            why = why_source_unsupported(plan.spec, details)
        return why and f"the model {why}"

    def _plan_of(self, name: str) -> ModelPlan:
        plan = self._plans[name]
        if not _lacks_file(plan) or not isinstance(file := self._headers.known(entry := plan.entry), GgufFile):
            return plan
        plan = self._plans.preview(entry, file)
        if entry.has_file or entry.size_bytes or plan.spec.footprint is not None:
            return plan
        size_bytes = estimate_file_memory(file, plan.spec).total(plan.spec.max_parallel)  # a preset's engine estimates only files on disk
        return replace(plan, spec=replace(plan.spec, size_bytes=size_bytes))

    async def describe(self, name: str) -> admin_pb2.ModelFit:
        """Return the fit of a model, or of an adapter's base model. It is empty if the worker does not have the model."""
        plans = self._plans
        name = (name in plans and plans[name].entry.base) or name
        problem = await self._read_files(name) if name in plans else ""
        damage = await self._why_damaged(name) if name in plans else ""
        if name not in plans:  # it may have been removed meanwhile
            return admin_pb2.ModelFit()
        fit = admin_pb2.ModelFit(is_loaded=name in plans.running, refusal=self.why_unfit(name) or damage)
        try:
            plan = plans.running.get(name)
            if plan is None or _lacks_file(plan):  # the load itself may have made the file
                plan = self._plan_of(name)
            if not _lacks_file(plan):
                _fill_in(fit, plan)
            else:
                fit.problem = problem or fit.refusal or "its first load builds its GGUF file"
        except _BAD_HEADER as error:
            return admin_pb2.ModelFit(is_loaded=fit.is_loaded, refusal=fit.refusal, problem=f"it cannot be planned: {message_of(error)}")
        return fit

    async def _why_damaged(self, name: str) -> str:
        """Return why a load would reject the model's files, or "". This reads whole headers, which is too slow for `why_unfit`."""
        try:
            if self._plans[name].facts.file is not None:
                await self._plans.validate_files(name)
        except ModelLoadFailed as error:
            return error.why
        return ""

    async def _read_files(self, name: str) -> str:
        """Read what a model's fit depends on, off the event loop. Return why its source cannot be read, or ""."""
        self._plans.check_files(name)
        entry, file = self._plans[name].entry, self._plans[name].facts.file
        if file is not None:
            with suppress(*_BAD_HEADER):
                await asyncio.to_thread(file.layers)
        elif _needs_gguf(entry) and is_fetched(entry.source) and not is_hub_repository(entry.source):
            try:
                await self._headers.read(entry)
            except Uninspected as error:
                return str(error)
        return ""


def _needs_gguf(entry: ModelSpec) -> bool:
    return entry.has_file or (entry.engine == COMMAND and bool(entry.source) and not entry.base and preset_of(entry).needs_gguf)


def _lacks_file(plan: ModelPlan) -> bool:
    return _needs_gguf(plan.entry) and (plan.facts.file is None or plan.facts.file.is_unquantized)


def _fill_in(message: admin_pb2.ModelFit, plan: ModelPlan) -> None:
    spec, fit = plan.spec, fit_of(plan, reads_tensors=True)
    for use in fit.devices:
        if use.weights or use.kv_cache or use.buffers:
            message.devices.add(is_gpu=use.is_gpu, weights_bytes=use.weights, kv_cache_bytes=use.kv_cache, buffers_bytes=use.buffers)
    message.context_tokens, message.max_context_tokens = spec.context_tokens, spec.context_limit
    message.slots, message.max_slots = spec.max_parallel, spec.max_parallel
    message.wanted_slots = plan.entry.max_parallel
    message.cache_tokens = spec.cache_tokens
    file = plan.facts.file
    if spec.engine == LLAMA_SERVER and file is not None and has_mtp_head(file.header):
        message.has_mtp_head = any(MTP_TENSOR in name for layer in file.layers() for name in layer)
    message.layers, message.gpu_layers, message.host_expert_bytes = fit.layers, fit.gpu_layers, fit.host_expert_bytes
