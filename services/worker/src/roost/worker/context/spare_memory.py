"""Decide what memory a longer context or more slots may take, and take spare memory back before a model is evicted.

A model's spare memory is what it holds beyond the context that its prompts have needed, and the slots that it is not using.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.memory.pools import Holding
from roost.cluster.models.builtin_models import unlisted_names
from roost.service.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.driver import EffectDriver
from roost.worker.hosting.model_history import ModelHistory
from roost.worker.plans.fit import fit_of
from roost.worker.plans.memory import extra_bytes
from roost.worker.plans.model_plans import ModelPlans
from roost.worker.plans.shapes import Growth, Shape, shape_of

DORMANT_LOADS: Final = 4  # a model that has been idle for this many of its load times gives way to another model's slots
GPU_TOKENS: Final = 4096  # a KV cache up to this may push weights off the GPUs, as in llama.cpp's fitting
SLOT_OFFLOAD: Final = 1.25  # times the weights that are in RAM anyway, for more slots

log = get_logger()


class SurplusMemory:
    """`needed_shape` returns the least shape for the requests that a loaded model has had."""

    def __init__(
        self,
        driver: EffectDriver,
        plans: ModelPlans,
        history: ModelHistory,
        needed_shape: Callable[[str], Shape],
        clock: Callable[[], float],
    ) -> None:
        self._driver = driver
        self._core = driver.core
        self._plans = plans
        self._history = history
        self._needed_shape = needed_shape
        self._clock = clock
        self._shrunk: dict[str, list[str]] = {}  # the models that are restarting, by the model that gets their memory

    def unloaded_if_all_fit(self, name: str) -> list[Residency] | None:
        """Return the other models that are not in memory, if they all fit beside this one with its default shape."""
        catalogue, budget = self._core.catalogue, self._core.cache.budget
        others = self._others(name)
        hidden, skipped = unlisted_names(catalogue.names), {name, *(each.name for each in others)}
        specs = (spec for spec in catalogue if not (spec.base or spec.name in skipped or (spec.is_simulated and spec.name in hidden)))
        entries = (Residency(0, spec.name, spec.memory_bytes, footprint=spec.footprint) for spec in specs)
        unloaded = [each for each in entries if budget.too_large(each.name, each.holding) is None]
        return unloaded if budget.fits_beside(self._plans.default_plan(name).holding, others, unloaded) else None

    def test_for(self, name: str, needed_tokens: int, unloaded: list[Residency] | None) -> Callable[[Shape, Growth], bool]:
        """Return a function that says whether a model may have a shape, for a reason. The memory of the `unloaded` models is not spare."""
        budget, spec, start = self._core.cache.budget, self._plans[name].spec, self._plans.default_plan(name).spec
        others, waiting, now = self._others(name), self._waiting(name), self._clock()
        holding, offload = cache(lambda shape: self._holding(start, shape)), cache(lambda shape: self._offload(start, shape))
        reserved = waiting if unloaded is None else unloaded
        protected = self._protected_from(name, others)
        pinned = [each for each in others if each.is_fixed]
        active = [each for each in others if each.is_fixed or each in protected or not self._is_dormant(each, now)]
        all_slots = Shape(start.context_tokens, start.slot_limit or start.max_parallel)

        def is_within(shape: Shape, larger: Shape) -> bool:
            has_fewer_cells = shape.context_tokens * shape.parallel <= larger.context_tokens * larger.parallel
            return holding(shape).size_bytes <= holding(larger).size_bytes if start.footprint is None else has_fewer_cells

        def displaces(shape: Shape, *, is_for_slots: bool) -> bool:
            """Up to the memory of all its slots with the default context, a model may evict. Beyond that it gets only spare memory."""
            if is_within(shape, all_slots):
                return (
                    budget.fits_beside(holding(shape), active, waiting)
                    if is_for_slots
                    else budget.fits_beside(holding(shape), {*pinned, *protected})
                )
            return bool(
                self._to_shrink(
                    holding(shape),
                    others,
                    reserved,
                    [each for each in others if not (each in protected or (is_for_slots and each in active))],
                )
            )

        def fits(shape: Shape, reason: Growth) -> bool:
            if shape == shape_of(spec) or (start.footprint is None and is_within(shape, shape_of(spec))):
                return True
            if reason is Growth.REJECTED_PROMPT:
                return budget.fits_beside(holding(shape), pinned)
            is_stated = reason is Growth.SLOTS and not spec.slot_limit
            if not is_stated and _slows_down(offload, shape, reason, needed_tokens):
                return False
            if budget.fits_beside(holding(shape), others, reserved):
                return True
            return reason is not Growth.LONG_ANSWERS and displaces(shape, is_for_slots=reason is Growth.SLOTS)

        return fits

    def give_back(self, name: str) -> None:
        """Restart idle models without their spare memory, if a model that is about to load or restart then needs no eviction."""
        wanted, others, waiting = self._plans[name].holding, self._others(name), self._waiting(name)
        if self._core.is_draining or self._core.cache.budget.fits_beside(wanted, others, waiting):
            return
        protected = self._protected_from(name, others)
        givers = [each for each in others if each not in protected]
        shapes, cause = self._to_shrink(wanted, others, waiting, givers), Cause("restarted", f"to give its spare memory to {name}")
        for other, shape in shapes.items():
            log.info("spare_memory_returned", model=other, context_tokens=shape.context_tokens, parallel=shape.parallel, to_load=name)
            self._plans.set_shape(other, shape)
            self._history.expect_load(other, cause)
            self._core.commands.preload(other, self._clock(), restart=cause)
        if shapes:
            self._shrunk[name] = list(shapes)
            self._driver.dispatch()

    def load_first(self, name: str) -> None:
        """Let a model that a request waits for load ahead of the models that have given it their memory."""
        for other in self._shrunk.pop(name, ()):
            self._core.lifecycle.load_last(other, self._clock())
            self._driver.dispatch()

    def _to_shrink(self, wanted: Holding, others: list[Residency], waiting: list[Residency], givers: list[Residency]) -> dict[str, Shape]:
        """Return the shapes with which the least recently used of `givers` make space for `wanted`, or none if all are not enough."""
        shapes: dict[str, Shape] = {}
        smaller: dict[str, Residency] = {}

        def fits(names: set[str]) -> bool:
            staying = [each for each in others if each.name not in names]
            return self._core.cache.budget.fits_beside(wanted, staying, [*waiting, *(smaller[name] for name in sorted(names))])

        for each in sorted(givers, key=lambda each: each.last_use):
            name = each.name
            if each.stage is not Stage.READY or each.is_in_use or each.is_stuck or name in self._core.catalogue.retired:
                continue
            if self._plans[name].facts.shape is None or not self._plans.describes_running(name) or not self._plans.has_files(name):
                continue
            if (shape := self._needed_shape(name)) != shape_of(self._plans[name].spec):
                holding = self._holding(self._plans.default_plan(name).spec, shape)
                shapes[name], smaller[name] = shape, Residency(0, name, holding.size_bytes, footprint=holding.footprint)
                if fits(set(shapes)):
                    break
        else:
            return {}
        for name in reversed(list(shapes)):
            if fits(set(shapes) - {name}):
                del shapes[name]
        return shapes

    def _protected_from(self, name: str, others: list[Residency]) -> list[Residency]:
        """Return the models that must stay as they are, because only background requests want the model `name`."""
        if name not in self._core.slots.background or any(self._core.slots.foreground(name)):
            return []
        return [each for each in others if self._core.cache.is_protected(each, self._clock())]

    def _others(self, name: str) -> list[Residency]:
        resident = self._core.cache.resident
        return [each for each in resident if each.name != name and (each.stage is not Stage.CLOSING or each.is_stuck or each.awake)]

    def _waiting(self, name: str) -> list[Residency]:
        return [each for each in self._core.cache.waiting if each.name != name]

    def _is_dormant(self, residency: Residency, now: float) -> bool:
        is_idle = residency.stage in (Stage.READY, Stage.ASLEEP) and not residency.is_in_use
        return is_idle and now - residency.idle_since >= DORMANT_LOADS * self._core.expected.load_s(residency.name)

    def _holding(self, start: ModelSpec, shape: Shape) -> Holding:
        """Return the memory of a model with `shape`. `start` is its plan with the default shape."""
        file = self._plans[start.name].facts.file
        on_host = Holding(start.memory_bytes + (0 if file is None else extra_bytes(start, file, shape)))
        if start.footprint is None:
            return on_host
        plan = self._plans.gpu_plan(start.name, shape)
        return plan.holding if shape_of(plan.spec) == shape else Holding(self._core.cache.budget_bytes + 1)  # the plan has cut it down

    def _offload(self, start: ModelSpec, shape: Shape) -> tuple[int, int]:
        """Return the bytes of a model's weights that stay in RAM with `shape`, and its number of GPUs."""
        if start.footprint is None:
            return 0, 0
        *gpus, host = fit_of(self._plans.gpu_plan(start.name, shape)).devices
        return host.weights, len(gpus)


def _slows_down(offload: Callable[[Shape], tuple[int, int]], shape: Shape, reason: Growth, needed_tokens: int) -> bool:
    """Return whether a shape pushes weights off the GPUs, or onto more of them, beyond what its prompts need."""
    if shape.context_tokens * shape.parallel <= GPU_TOKENS:
        return False
    least_bytes, least_gpus = offload(Shape(max(GPU_TOKENS, needed_tokens), 1))
    return offload(shape) > (least_bytes * (SLOT_OFFLOAD if reason is Growth.SLOTS else 1), least_gpus)
