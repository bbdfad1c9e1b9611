"""Grow the context and the slots of the llama.cpp models whose entries name none, as their requests need them.

A model that is not loaded counts with its default context and 1 slot, so that more never decides whether it fits. Its shape is chosen
before each load, again once the load has its memory, and whenever requests need more. That is a fact for its plan, which then says that
the model must restart.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.worker_state import CacheResult
from roost.service.telemetry.logs import get_logger
from roost.worker.context.demand import ContextDemand
from roost.worker.context.spare_memory import SurplusMemory
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.effects import STATE_CHANGED, Close, Effect, StartLoad
from roost.worker.core.jobs import Job
from roost.worker.driver import EffectDriver
from roost.worker.hosting.model_host import ModelHost
from roost.worker.plans.model_plans import ModelPlans
from roost.worker.plans.shapes import Growth, Shape, choose_shape, slots_for, step_for

START_TOKENS: Final = 8192  # before any request, if memory is spare: a short prompt and a long answer then need no restart
HOPELESS_FACTOR: Final = 2  # a prompt whose estimate is this many times the longest context does not grow the model
EARLY_SHARE: Final = 0.5  # of a load's time, during which it starts again if more requests need another shape

log = get_logger()


@dataclass(slots=True)
class _LoadNeeds:
    """What a model's requests have needed since it was last unloaded."""

    tokens: int = 0  # the longest context that one was likely to need
    requests: int = 1  # the most at a time
    choices: int = 1  # the most that one has asked for
    waited_s: float = 0.0  # for a slot, since its slots were last chosen
    tried: tuple[int, int, int] = (0, 0, 0)  # the likely length, ample length and slots for which a shape was last chosen


@dataclass(slots=True)
class _Needs:
    """What a model's requests have ever needed."""

    load: _LoadNeeds
    ample: int = 0  # the most that a request could have used
    uncut: int = 0  # beyond the longest context that has cut an answer short


class ModelGrowth:
    """Chooses the shape of each model that has `grows_context` or a `slot_limit`."""

    def __init__(self, driver: EffectDriver, host: ModelHost, plans: ModelPlans, clock: Callable[[], float]) -> None:
        self._core = driver.core
        self._host = host
        self._plans = plans
        self._clock = clock
        self._memory = SurplusMemory(driver, plans, host.history, self._needed_shape, clock)
        self._needs: defaultdict[str, _Needs] = defaultdict(lambda: _Needs(_LoadNeeds()))
        self._closing: set[str] = set()
        driver.add_observer(self._handle_effect)
        plans.watch_entries(self._entry_changed)

    def _entry_changed(self, name: str) -> None:
        """Choose the shape of a model that is about to restart or has just been downloaded, so that it does not restart again."""
        if name not in self._plans:
            self._needs.pop(name, None)
        elif can_grow(self._plans[name].entry) and (self._plans.restart_cause(name) or name in self._core.tiers.fetches):
            self._plans.set_shape(name, None)
            self._grow(name)

    def prepare_start(self, name: str, demand: ContextDemand | None) -> None:
        """Choose the shape of a model that is about to load for a request, or for a load command (None), and make space for it."""
        if self._core.cache.get(name) is not None or self._core.cache.find(name) is CacheResult.JOIN or name not in self._plans:
            return
        if can_grow(self._plans[name].entry):
            self._reset(name)
            if demand is not None:
                self._record(self._plans[name].spec, demand)
            if self._grow(name):
                return
        if not self._core.fetches.must_fetch(name):  # its size is not known yet
            self._memory.give_back(name)

    def _reset(self, name: str) -> None:
        self._needs[name].load = _LoadNeeds()
        self._plans.set_shape(name, None)

    def _record(self, spec: ModelSpec, demand: ContextDemand) -> None:
        needs = self._needs[spec.name]
        if not _is_hopeless(demand, spec):
            needs.ample, needs.load.tokens = max(needs.ample, demand.ample_tokens), max(needs.load.tokens, demand.likely_tokens)
        if demand.choices <= spec.slot_limit:  # otherwise each choice becomes a request
            needs.load.choices = max(needs.load.choices, demand.choices)

    def request_waits(self, job: Job, demand: Callable[[], ContextDemand]) -> None:
        """Count a request that cannot start at once. Its model's load begins again with another shape, if that loses little time."""
        name, residency, slots = job.model, job.lease.residency, self._core.slots
        self._memory.load_first(name)
        if not can_grow(spec := self._plans[name].spec):
            return
        load = self._needs[name].load
        load.requests = max(load.requests, slots.running(name) + slots.queued(name))
        self._record(spec, demand())
        is_early = self._clock() - residency.load_started_at < EARLY_SHARE * self._core.expected.load_s(name)
        is_untried = self._likely(spec) > load.tried[0] or self._slots(spec) > load.tried[2]
        if is_untried and residency.stage is Stage.WAITING and name not in self._plans.running:
            self._grow(name, adds_slots=True)
        elif is_untried and residency.stage is Stage.LOADING and is_early:
            self._grow_loading(residency)

    def _grow_loading(self, residency: Residency) -> None:
        if not residency.is_retry and residency.name in self._plans.running and self._grow(residency.name, adds_slots=True):
            self._host.restart_load(residency)
            self._memory.load_first(residency.name)

    def grow_for(self, loaded: ModelSpec, job: Job, demand: ContextDemand) -> None:
        """Give the model, which was loaded as `loaded`, the context and slots that the request which is about to run needs.

        It gets more slots once requests have waited for one as long as the restart takes. A model that has other requests running is not
        restarted merely to leave space for a long answer.
        """
        name, load, is_idle = loaded.name, self._needs[loaded.name].load, job.lease.residency.running == 1
        self._record(loaded, demand)
        adds_slots = False
        if self._slots(loaded) > loaded.max_parallel:
            load.waited_s += (self._clock() - max(job.accepted_at, job.lease.residency.ready_at)) * (1 + self._core.slots.queued(name))
            restart_s = self._core.expected.load_s(name) + (0.0 if is_idle else self._core.expected.service_s(name))
            adds_slots = load.waited_s >= restart_s or loaded.max_parallel < demand.choices <= loaded.slot_limit
        likely, ample = self._likely(loaded), step_for(demand.ample_tokens if is_idle else 0, loaded.context_limit)
        is_too_short = max(likely, ample) > loaded.context_tokens and (likely > load.tried[0] or ample > load.tried[1])
        if adds_slots or (is_too_short and not _is_hopeless(demand, loaded)):
            self._grow(name, adds_slots=adds_slots)

    def grows_after_rejection(self, loaded: ModelSpec, demand: ContextDemand, prompt_tokens: int) -> bool:
        """Return whether a restart gives the model a context that may hold a rejected prompt. `prompt_tokens` is 0 if not counted."""
        spec = self._core.catalogue.get(loaded.name)
        if prompt_tokens >= spec.context_limit or (not prompt_tokens and _is_hopeless(demand, spec)):
            return False
        demand = demand._replace(prompt_tokens=max(prompt_tokens or demand.prompt_tokens, loaded.context_tokens))
        self._record(spec, demand)
        self._grow(spec.name, certain=demand._replace(ignores_eos=False).likely_tokens)
        return self._core.catalogue.get(spec.name).context_tokens > loaded.context_tokens

    def record_length(self, loaded: ModelSpec, tokens: int) -> None:
        """Record the tokens of a finished request, which are no spare memory."""
        load = self._needs[loaded.name].load
        load.tokens = max(load.tokens, min(tokens, loaded.context_tokens))

    def record_cut(self, loaded: ModelSpec) -> None:
        """Record that the context has ended an answer, so that the model's next request gets a longer one."""
        needs = self._needs[loaded.name]
        needs.uncut = max(needs.uncut, loaded.context_tokens + 1)

    def _likely(self, spec: ModelSpec) -> int:
        needs = self._needs[spec.name]
        return step_for(max(needs.uncut, needs.load.tokens), spec.context_limit)

    def _slots(self, spec: ModelSpec) -> int:
        load = self._needs[spec.name].load
        return slots_for(max(load.requests, load.choices), spec.slot_limit)

    def _needed_shape(self, name: str) -> Shape:
        spec, start, needs = self._plans[name].spec, self._plans.default_plan(name).spec, self._needs[name]
        is_default = max(needs.uncut, needs.load.tokens) <= start.context_tokens
        tokens = start.context_tokens if is_default else min(spec.context_tokens, self._likely(spec))
        return Shape(tokens, min(spec.max_parallel, start.max_parallel))

    def _grow(self, name: str, *, certain: int = 0, adds_slots: bool = False) -> bool:
        """Give a model's plan a longer context or more slots, as far as memory allows, and return whether it has changed.

        `certain` is the context that a rejected prompt needs. With `adds_slots`, the slots may take the space for long answers.
        """
        spec, needs = self._plans[name].spec, self._needs[name]
        load, limit = needs.load, max(spec.context_limit, spec.context_tokens)
        if self._plans[name].facts.file is None or (limit == spec.context_tokens and not adds_slots):
            return False
        if name in self._plans.running and not self._plans.has_files(name):
            return False
        slots = max(spec.max_parallel, self._slots(spec) if adds_slots else 1) if spec.slot_limit else self._plans[name].entry.max_parallel
        load.tried = max(load.tried[0], self._likely(spec)), max(load.tried[1], step_for(needs.ample, limit)), max(load.tried[2], slots)
        if adds_slots:
            load.waited_s = 0.0
        unloaded = self._memory.unloaded_if_all_fit(name)
        tokens = self._needed_shape(name).context_tokens if adds_slots and slots > spec.max_parallel else spec.context_tokens
        fits = self._memory.test_for(name, max(self._likely(spec), step_for(certain, limit)), unloaded)
        if certain:
            lengths = (step_for(certain, limit), min(certain, limit))
            tokens = max(tokens, next((each for each in lengths if fits(Shape(each, 1), Growth.REJECTED_PROMPT)), 0))
        ample = needs.ample if unloaded is None else max(needs.ample, START_TOKENS)
        shape = choose_shape(Shape(tokens, slots), fits, likely=self._likely(spec), ample=ample, limit=limit, choices=load.choices)
        if shape.context_tokens <= spec.context_tokens and not (spec.slot_limit and shape.parallel > spec.max_parallel):
            return False
        event = "context_grown" if shape.context_tokens > spec.context_tokens else "slots_grown"
        log.info(event, model=name, context_tokens=shape.context_tokens, parallel=shape.parallel)
        self._plans.set_shape(name, shape)
        self._memory.give_back(name)
        return True

    def _handle_effect(self, effect: Effect) -> None:
        """Let a load use the memory that its evictions have freed, and return each model to its default shape once it is unloaded."""
        if isinstance(effect, StartLoad):
            name, slots = effect.residency.name, self._core.slots
            if can_grow(self._plans[name].spec) and effect.residency.stage is Stage.LOADING:
                self._needs[name].load.requests = max(1, slots.queued(name))
                self._grow_loading(effect.residency)
        elif isinstance(effect, Close) and self._needs:
            self._closing.add(effect.residency.name)
        elif self._closing and effect is STATE_CHANGED:
            for name in [each for each in self._closing if self._core.cache.get(each) is None]:
                self._closing.remove(name)
                if self._core.cache.find(name) is CacheResult.COLD_START:
                    self._after_unload(name)

    def _after_unload(self, name: str) -> None:
        if name in self._needs and name in self._plans:
            self._reset(name)
        for other in self._core.cache.resident:  # a shape that did not fit may fit now
            if other.name in self._needs:
                self._needs[other.name].load.tried = (0, 0, 0)


def can_grow(spec: ModelSpec) -> bool:
    """Return whether a model's context or slots follow its requests."""
    return spec.grows_context or spec.slot_limit > 0


def _is_hopeless(demand: ContextDemand, spec: ModelSpec) -> bool:
    return demand.prompt_tokens > HOPELESS_FACTOR * spec.context_limit > 0
