"""Grow the context of the llama.cpp models whose entries name none, as their requests need it.

A model that is not loaded counts with the default context, so that a longer one never decides whether it fits. Its shape is chosen
before each load, and again if a request needs more. That is a fact for its plan, which then says that the model must restart.

Spare memory is what remains with every model of the catalogue loaded. If they do not all fit, it is the memory that is free now.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from functools import cache
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.memory.pools import Holding
from roost.cluster.models.builtin_models import unlisted_names
from roost.cluster.worker_state import CacheResult
from roost.service.telemetry.logs import get_logger
from roost.worker.context.demand import ContextDemand
from roost.worker.core.cache.residency import Residency
from roost.worker.core.effects import STATE_CHANGED, Close, Effect
from roost.worker.driver import EffectDriver
from roost.worker.plans.facts import GgufFile
from roost.worker.plans.gpu_needs import grown_mask_bytes
from roost.worker.plans.memory import extra_bytes
from roost.worker.plans.model_plans import ModelPlans
from roost.worker.plans.shapes import Shape, choose_shape, shape_of, shaped, step_for

START_TOKENS: Final = 8192  # before any request, if memory is spare: a short prompt and a long answer then need no restart
HOPELESS_FACTOR: Final = 2  # a prompt whose estimate is this many times the longest context does not grow the model

log = get_logger()


@dataclass(slots=True)
class _Needs:
    """What a model's requests have needed, and what its present load has."""

    ample: int = 0  # the most that a request could have used
    likely: int = 0  # beyond the longest context that has cut an answer short
    tried: tuple[int, int] = (0, 0)  # the likely and ample lengths for which this load was last planned


class ContextGrowth:
    """Chooses the context length of each model that has `grows_context` set."""

    def __init__(self, driver: EffectDriver, plans: ModelPlans) -> None:
        self._core = driver.core
        self._plans = plans
        self._needs: defaultdict[str, _Needs] = defaultdict(_Needs)
        self._closing: set[str] = set()
        driver.add_observer(self._handle_effect)
        plans.watch_entries(self._entry_changed)

    def _entry_changed(self, name: str) -> None:
        """Choose the shape of a model that is about to restart or has just been downloaded, so that it does not restart again."""
        if name not in self._plans:
            self._needs.pop(name, None)
        elif self._plans[name].entry.grows_context and (self._plans.restart_cause(name) or name in self._core.tiers.fetches):
            self._choose(name, None)

    def prepare_start(self, name: str, demand: ContextDemand | None) -> None:
        """Choose the shape of a model that is about to load for a request, or for a load command (None)."""
        if self._core.cache.get(name) is None and name in self._plans:
            self._choose(name, demand)

    def _choose(self, name: str, demand: ContextDemand | None) -> None:
        self._reset(name)
        spec, needs = self._plans[name].spec, self._needs[name]
        likely = needs.likely
        if demand is not None and not _is_hopeless(demand, spec):
            needs.ample, likely = max(needs.ample, demand.ample_tokens), max(likely, demand.likely_tokens)
        self._grow(spec, likely=likely, ample=needs.ample)

    def _reset(self, name: str) -> None:
        self._needs[name].tried = 0, 0
        self._plans.set_shape(name, None)

    def grow_for(self, loaded: ModelSpec, demand: ContextDemand, *, is_idle: bool) -> None:
        """Give the model, which was loaded as `loaded`, a longer context if the request that is about to run needs one.

        A model that has other requests running is not restarted merely to leave space for a long answer.
        """
        needs, limit = self._needs[loaded.name], loaded.context_limit
        if limit <= loaded.context_tokens or _is_hopeless(demand, loaded):
            return
        needs.ample = max(needs.ample, demand.ample_tokens)
        likely, ample = step_for(max(needs.likely, demand.likely_tokens), limit), step_for(demand.ample_tokens if is_idle else 0, limit)
        if max(likely, ample) > loaded.context_tokens and (likely > needs.tried[0] or ample > needs.tried[1]):
            self._grow(self._core.catalogue.get(loaded.name), likely=likely, ample=needs.ample)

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
        file = self._plans[spec.name].facts.file
        if limit <= spec.context_tokens or not spec.grows_context or file is None:
            return
        needs.tried = max(needs.tried[0], step_for(likely, limit)), max(needs.tried[1], step_for(ample, limit))
        start = self._plans.default_plan(spec.name).spec
        holding = cache(lambda shape: _holding(start, file, shape))
        others = [each for each in models.resident if each.name != spec.name]
        waiting = [each for each in models.waiting if each.name != spec.name]
        if models.budget.fits_beside(holding(shape_of(start)), others, unloaded := self._unloaded(spec.name)):
            waiting, ample = unloaded, max(ample, START_TOKENS)
        tokens = spec.context_tokens
        if certain:
            pinned, lengths = [each for each in others if each.is_fixed], (step_for(certain, limit), min(certain, limit))
            tokens = max(tokens, next((each for each in lengths if models.budget.fits_beside(holding(Shape(each, 1)), pinned)), 0))

        def fits(shape: Shape) -> bool:
            has_gpus = start.footprint is not None and start.footprint.gpus > 0  # there, the attention mask grows too
            is_no_larger = holding(shape).size_bytes <= holding(shape_of(spec)).size_bytes
            return shape == shape_of(spec) or (is_no_larger and not has_gpus) or models.budget.fits_beside(holding(shape), others, waiting)

        shape = choose_shape(Shape(tokens, start.max_parallel), fits, likely=likely, ample=ample, limit=limit)
        if shape.context_tokens > spec.context_tokens:
            log.info("context_grown", model=spec.name, context_tokens=shape.context_tokens, parallel=shape.parallel)
            self._plans.set_shape(spec.name, shape)

    def _unloaded(self, name: str) -> list[Residency]:
        """Return the memory needs of the other models that this worker could load, except the hidden simulated ones."""
        catalogue, models = self._core.catalogue, self._core.cache
        hidden, skipped = unlisted_names(catalogue.names), {name, *(each.name for each in models.resident)}
        specs = (spec for spec in catalogue if not (spec.base or spec.name in skipped or (spec.is_simulated and spec.name in hidden)))
        entries = (Residency(0, spec.name, spec.memory_bytes, footprint=spec.footprint) for spec in specs)
        return [each for each in entries if models.budget.too_large(each.name, each.holding) is None]

    def _handle_effect(self, effect: Effect) -> None:
        """Return each model to its default shape once it has been unloaded."""
        if isinstance(effect, Close) and effect.residency.name in self._needs:
            self._closing.add(effect.residency.name)
        elif self._closing and effect is STATE_CHANGED:
            for name in [each for each in self._closing if self._core.cache.get(each) is None]:
                self._closing.remove(name)
                if self._core.cache.find(name) is CacheResult.COLD_START and name in self._plans:
                    self._reset(name)


def _is_hopeless(demand: ContextDemand, spec: ModelSpec) -> bool:
    return demand.prompt_tokens > HOPELESS_FACTOR * spec.context_limit > 0


def _holding(start: ModelSpec, file: GgufFile, shape: Shape) -> Holding:
    """Estimate the model's memory with `shape`. The KV cache of a model that has GPUs grows on them."""
    more_bytes, footprint = extra_bytes(start, file, shape), start.footprint
    if footprint is not None and footprint.gpus:
        gpu_bytes = footprint.gpu_bytes + more_bytes // footprint.gpus + grown_mask_bytes(shaped(start, shape))
        footprint = footprint._replace(gpu_bytes=gpu_bytes, cards=())
    elif footprint is not None:
        footprint = footprint._replace(host_bytes=footprint.host_bytes + more_bytes)
    return Holding(start.memory_bytes + more_bytes, footprint)
