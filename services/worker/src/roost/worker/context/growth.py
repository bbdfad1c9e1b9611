"""Grow the context of the llama.cpp models whose entries name none, as their requests need it.

A model that is not loaded counts with the default context, so that a longer one never decides whether it fits. Its shape (see `shapes.py`)
is chosen before each load. If a request needs more, a new shape is put in the catalogue and the caller restarts the model.

Spare memory is what remains with every model of the catalogue loaded. If they do not all fit, it is the memory that is free now.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.memory.pools import Holding
from roost.cluster.models.builtin_models import unlisted_names
from roost.cluster.worker_state import CacheResult
from roost.service.telemetry.logs import get_logger
from roost.worker.context.demand import ContextDemand
from roost.worker.core.cache.residency import Residency
from roost.worker.core.effects import STATE_CHANGED, Close, Effect
from roost.worker.driver import EffectDriver
from roost.worker.engines.context import FileSource
from roost.worker.engines.gguf.header import BadGguf
from roost.worker.plans.gpu_needs import grown_mask_bytes
from roost.worker.plans.memory import estimate_file_memory, longest_context
from roost.worker.plans.shapes import Shape, choose_shape, step_for

START_TOKENS: Final = 8192  # before any request, if memory is spare: a short prompt and a long answer then need no restart
HOPELESS_FACTOR: Final = 2  # a prompt whose estimate is this many times the longest context does not grow the model

log = get_logger()


@dataclass(slots=True)
class _Needs:
    """What a model's requests have needed, and what its present load has."""

    ample: int = 0  # the most that a request could have used
    likely: int = 0  # beyond the longest context that has cut an answer short
    start: ModelSpec | None = None  # its entry with the default context, while it has another shape
    shape: Shape | None = None
    tried: tuple[int, int] = (0, 0)  # the likely and ample lengths for which this load was last planned


class ContextGrowth:
    """Chooses the context length of each model that has `grows_context` set.

    `written` returns the catalogue as configured. `configure` makes an entry take effect, and estimates its memory anew.
    """

    def __init__(
        self, driver: EffectDriver, files: FileSource, written: Callable[[], Catalogue], configure: Callable[[ModelSpec], None]
    ) -> None:
        self._core = driver.core
        self._files = files
        self._written = written
        self._configure = configure
        self._needs: defaultdict[str, _Needs] = defaultdict(_Needs)
        self._closing: set[str] = set()
        driver.add_observer(self._handle_effect)

    def catalogue_applied(self) -> None:
        """Keep the shapes of the models in memory after the catalogue was read, and forget what all others have needed."""
        before, self._needs = self._needs, defaultdict(_Needs)
        for spec in self._written():
            if not spec.grows_context or spec.base:
                continue
            if not spec.has_file:
                self._set_shape(spec.name, None)
            if (shape := before[spec.name].shape) is not None and self._core.cache.get(spec.name) is not None:
                self._set_shape(spec.name, shape)

    def files_arrived(self, name: str) -> None:
        """Choose the shape of a model that was just downloaded, and whose memory was estimated from its entry as configured."""
        if (spec := self._written().get(name)).grows_context and not spec.base:
            self._set_shape(name, None)
            self.prepare_start(name, None)

    def prepare_start(self, name: str, demand: ContextDemand | None) -> None:
        """Choose the shape of a model that is about to load for a request, or for a load command (None)."""
        if self._core.cache.get(name) is not None or name not in self._written():
            return
        needs = self._needs[name]
        if needs.shape is not None:
            self._set_shape(name, None)
        spec, likely = self._core.catalogue.get(name), needs.likely
        if demand is not None and not _is_hopeless(demand, spec):
            needs.ample, likely = max(needs.ample, demand.ample_tokens), max(likely, demand.likely_tokens)
        self._grow(spec, likely=likely, ample=needs.ample)

    def grows_for(self, loaded: ModelSpec, demand: ContextDemand, *, is_idle: bool) -> bool:
        """Return whether the model, which was loaded as `loaded`, must restart with a longer context before the request runs.

        A model that has other requests running is not restarted merely to leave space for a long answer.
        """
        needs, limit = self._needs[loaded.name], loaded.context_limit
        if limit <= loaded.context_tokens or _is_hopeless(demand, loaded):
            return False
        needs.ample = max(needs.ample, demand.ample_tokens)
        likely, ample = step_for(max(needs.likely, demand.likely_tokens), limit), step_for(demand.ample_tokens * is_idle, limit)
        if max(likely, ample) <= loaded.context_tokens:
            return False
        if likely > needs.tried[0] or ample > needs.tried[1]:
            self._grow(self._core.catalogue.get(loaded.name), likely=likely, ample=needs.ample)
        return self._core.catalogue.get(loaded.name).context_tokens > loaded.context_tokens

    def grows_after_rejection(self, loaded: ModelSpec, demand: ContextDemand, prompt_tokens: int) -> bool:
        """Return whether a restart gives the model a context that may hold a rejected prompt. `prompt_tokens` is 0 if not counted."""
        spec = self._core.catalogue.get(loaded.name)
        if prompt_tokens >= spec.context_limit or (not prompt_tokens and _is_hopeless(demand, spec)):
            return False
        tokens = max(prompt_tokens or demand.prompt_tokens, loaded.context_tokens)
        needs = self._needs[spec.name]
        needs.ample = max(needs.ample, demand._replace(prompt_tokens=tokens).ample_tokens)
        self._grow(spec, certain=demand._replace(ignores_eos=False).after(tokens), likely=demand.after(tokens), ample=needs.ample)
        return self._core.catalogue.get(spec.name).context_tokens > loaded.context_tokens

    def record_cut(self, loaded: ModelSpec) -> None:
        """Record that the context has ended an answer, so that the model's next request gets a longer one."""
        needs = self._needs[loaded.name]
        needs.likely = max(needs.likely, loaded.context_tokens + 1)

    def _grow(self, spec: ModelSpec, *, likely: int, ample: int, certain: int = 0) -> None:
        needs, limit, models = self._needs[spec.name], spec.context_limit, self._core.cache
        if limit <= spec.context_tokens or not spec.grows_context:
            return
        needs.tried = max(needs.tried[0], step_for(likely, limit)), max(needs.tried[1], step_for(ample, limit))
        start = replace(needs.start or spec, adapter_files=spec.adapter_files)
        with suppress(BadGguf, OSError):  # the load reports it
            if (path := self._files.existing_file(start)) is None:
                return
            holding = cache(lambda shape: _holding(start, path, shape))
            others = [each for each in models.resident if each.name != spec.name]
            waiting = [each for each in models.waiting if each.name != spec.name]
            if models.budget.fits_beside(holding(_shape_of(start)), others, unloaded := self._unloaded(spec.name)):
                waiting, ample = unloaded, max(ample, START_TOKENS)
            tokens = spec.context_tokens
            if certain:
                pinned, lengths = [each for each in others if each.is_fixed], (step_for(certain, limit), min(certain, limit))
                tokens = max(tokens, next((each for each in lengths if models.budget.fits_beside(holding(Shape(each, 1)), pinned)), 0))

            def fits(shape: Shape) -> bool:
                has_gpus = start.footprint is not None and start.footprint.gpus > 0  # there, the attention mask grows too
                is_no_larger = holding(shape).size_bytes <= holding(_shape_of(spec)).size_bytes
                return (
                    shape == _shape_of(spec)
                    or (is_no_larger and not has_gpus)
                    or models.budget.fits_beside(holding(shape), others, waiting)
                )

            shape = choose_shape(Shape(tokens, start.max_parallel), fits, likely=likely, ample=ample, limit=limit)
            if shape.context_tokens > spec.context_tokens:
                log.info("context_grown", model=spec.name, context_tokens=shape.context_tokens, parallel=shape.parallel)
                self._set_shape(spec.name, shape)

    def _unloaded(self, name: str) -> list[Residency]:
        """Return the memory needs of the other models that this worker could load, except the hidden simulated ones."""
        catalogue, models = self._core.catalogue, self._core.cache
        hidden, skipped = unlisted_names(catalogue.names), {name, *(each.name for each in models.resident)}
        specs = (spec for spec in catalogue if not (spec.base or spec.name in skipped or (spec.is_simulated and spec.name in hidden)))
        entries = (Residency(0, spec.name, spec.memory_bytes, footprint=spec.footprint) for spec in specs)
        return [each for each in entries if models.budget.too_large(each.name, each.holding) is None]

    def _set_shape(self, name: str, shape: Shape | None) -> None:
        """Put the model in the catalogue with `shape`, or with its default shape for None."""
        needs, spec, before = self._needs[name], self._written().get(name), self._core.catalogue.get(name)
        needs.start, needs.shape = None if shape is None else needs.start or before, shape
        if shape is None:
            needs.tried = 0, 0
        with suppress(BadGguf, OSError):
            if not spec.has_file and (path := self._files.existing_file(spec)) is not None:  # a server's `size` includes its KV cache
                size_bytes = spec.size_bytes and spec.size_bytes + _extra_bytes(spec, path, shape or _shape_of(spec))
                limit = longest_context(path, replace(spec, size_bytes=0), self._core.cache.budget_bytes)
                spec = replace(spec, size_bytes=max(size_bytes, spec.size_bytes), max_context_tokens=limit)
        if shape is not None:  # with a known limit, its context is not taken for the default one
            spec = replace(_shaped(spec, shape), max_context_tokens=spec.max_context_tokens or before.max_context_tokens)
        self._configure(replace(spec, adapter_files=before.adapter_files))

    def _handle_effect(self, effect: Effect) -> None:
        """Return each model to its default shape once it has been unloaded."""
        if isinstance(effect, Close) and effect.residency.name in self._needs:
            self._closing.add(effect.residency.name)
        elif self._closing and effect is STATE_CHANGED:
            for name in [each for each in self._closing if self._core.cache.get(each) is None]:
                self._closing.remove(name)
                if self._core.cache.find(name) is CacheResult.COLD_START:
                    self._needs[name].tried = 0, 0
                    if self._needs[name].shape is not None and name in self._written():
                        self._set_shape(name, None)


def _is_hopeless(demand: ContextDemand, spec: ModelSpec) -> bool:
    return demand.prompt_tokens > HOPELESS_FACTOR * spec.context_limit > 0


def _shape_of(spec: ModelSpec) -> Shape:
    return Shape(spec.context_tokens, spec.max_parallel)


def _shaped(spec: ModelSpec, shape: Shape) -> ModelSpec:
    return replace(spec, context_tokens=shape.context_tokens, max_parallel=shape.parallel)


def _extra_bytes(spec: ModelSpec, path: Path, shape: Shape) -> int:
    """Return how much more memory the model takes with `shape` than as `spec` describes it. Raises BadGguf, OSError."""
    return estimate_file_memory(path, _shaped(spec, shape)).total(shape.parallel) - estimate_file_memory(path, spec).total(
        spec.max_parallel
    )


def _holding(start: ModelSpec, path: Path, shape: Shape) -> Holding:
    """Estimate the model's memory with `shape`. The KV cache of a model that has GPUs grows on them."""
    extra_bytes, footprint = _extra_bytes(start, path, shape), start.footprint
    if footprint is not None and footprint.gpus:
        gpu_bytes = footprint.gpu_bytes + extra_bytes // footprint.gpus + grown_mask_bytes(_shaped(start, shape))
        footprint = footprint._replace(gpu_bytes=gpu_bytes, cards=())
    elif footprint is not None:
        footprint = footprint._replace(host_bytes=footprint.host_bytes + extra_bytes)
    return Holding(start.memory_bytes + extra_bytes, footprint)
