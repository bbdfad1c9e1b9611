"""Keep embedders and rerankers on the CPU while the GPUs would have to swap them with a larger model.

An encoder moves to a GPU once the CPU costs it more than the swaps would: when its work between two of the larger model's requests takes
several times as long as loading both.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.worker_core import WorkerCore
from roost.worker.engines.gguf.pooling import pooling_of
from roost.worker.engines.gguf.settings import stated_layers
from roost.worker.plans.gpu_placement import uses_gpu
from roost.worker.plans.model_plans import ModelPlans

SWAP_MULTIPLE: Final = 2.0  # a GPU still takes part of the time, and the swap also empties the larger model's KV cache


@dataclass(slots=True)
class _Work:
    """An encoder's seconds of work on the CPU, measured or estimated. A round lasts until another model's request runs on a GPU."""

    token_s: float = 0.0  # in its last request on the CPU
    round_s: float = 0.0
    earlier_rounds_s: tuple[float, float] = (0.0, 0.0)
    round: int = 0


class EncoderPlacement:
    """Supplies the fact `is_on_cpu` for each GGUF embedder and reranker whose entry leaves its GPUs to the worker."""

    def __init__(self, core: WorkerCore, plans: ModelPlans) -> None:
        self._core = core
        self._plans = plans
        self._work: dict[str, _Work] = {}
        self._last_used = ""  # of the models on GPUs that are not encoders
        self._largest: str | None = None  # of those in the catalogue; None until it is needed again
        self._round = 0
        self._placed_for: object = None
        plans.watch_entries(self._entry_changed)

    def _entry_changed(self, name: str) -> None:
        self._largest = self._placed_for = None
        if name in self._plans and self._is_movable(name):
            self._work.setdefault(name, _Work())
        else:
            self._work.pop(name, None)

    def _is_movable(self, name: str) -> bool:
        plan, space = self._plans[name], self._plans.machine.gpus
        if space is None or plan.facts.file is None or plan.entry.gpus is not None or stated_layers(plan.entry) is not None:
            return False
        return uses_gpu(plan.entry, space) and bool(pooling_of(plan.spec, plan.facts.file.header))

    def place(self, name: str) -> None:
        """Decide where a model runs next, if it is an encoder that is not in memory."""
        if name in self._work and self._core.cache.get(name) is None and self._core.cache.find(name) is CacheResult.COLD_START:
            self._plans.set_on_cpu(name, is_on_cpu=self.is_displaced(name) and not self._is_worth_a_swap(name))

    def place_all(self) -> None:
        """Keep the plans of the encoders that are not in memory current, so that schedulers expect no eviction for them."""
        if not self._work:
            return
        state = self._last_used, self._plans.machine, [each.key for each in self._core.cache.resident]
        if state != self._placed_for:
            self._placed_for = state
            for name in list(self._work):
                self.place(name)

    def before_request(self, name: str) -> None:
        """Note that a request is about to run. If its model is an encoder that is worth a swap, plan it for a GPU."""
        if (work := self._work.get(name)) is None:
            if (footprint := self._plans[name].spec.footprint) is not None and footprint.gpus:
                self._last_used, self._round = name, self._round + 1
            return
        if work.round != self._round:
            work.earlier_rounds_s, work.round_s, work.round = (work.earlier_rounds_s[1], work.round_s), 0.0, self._round
        if self._plans[name].facts.is_on_cpu and self._is_worth_a_swap(name):
            self._plans.set_on_cpu(name, is_on_cpu=False)

    def after_request(self, name: str, seconds: float, tokens: int) -> None:
        """Count the time that a request has run, or would have run on the CPU."""
        if (work := self._work.get(name)) is not None and (running := self._plans.running.get(name)) is not None:
            if running.facts.is_on_cpu:
                work.token_s = seconds / max(1, tokens)
            work.round_s += work.token_s * max(1, tokens)

    def is_displaced(self, name: str) -> bool:
        """Return whether an encoder can run on the CPU, and would share too little GPU memory with a larger model."""
        cache, rival = self._core.cache, self._rival()
        plan = self._plans.gpu_plan(name, None)
        if not rival or not plan.spec.memory_bytes < min(self._plans[rival].spec.memory_bytes, self._plans.machine.host_bytes):
            return False
        others = [each for each in cache.resident if each.name != name and each.stage is not Stage.CLOSING]
        expected = [each for each in cache.waiting if each.name != name]
        if all(each.name != rival for each in (*others, *expected)):
            size_bytes, footprint = self._plans[rival].holding
            expected.append(Residency(0, rival, size_bytes, footprint=footprint))
        return not cache.budget.fits_beside(plan.holding, others, expected)

    def _is_worth_a_swap(self, name: str) -> bool:
        work, cache, load_s = self._work[name], self._core.cache, self._core.expected.load_s
        swap_s = load_s(name) + (load_s(rival) if (rival := self._rival()) else 0.0)
        is_same_round = work.round == self._round
        rounds_s = work.earlier_rounds_s if is_same_round else (work.earlier_rounds_s[1], work.round_s)
        if max(work.round_s if is_same_round else 0.0, min(rounds_s)) <= SWAP_MULTIPLE * swap_s:
            return False
        plan, pinned = self._plans.gpu_plan(name, None), [each for each in cache.resident if each.is_fixed and each.name != name]
        return plan.spec.footprint is not None and plan.spec.footprint.gpus > 0 and cache.budget.fits_beside(plan.holding, pinned)

    def _rival(self) -> str:
        """Return the model that is likely to need the GPUs next: the last one that did, or else the largest. Return "" if there is none."""
        if self._last_used in self._plans:
            return self._last_used
        if self._largest is None:
            too_large = self._core.cache.budget.too_large
            on_gpus = (spec for spec in self._core.catalogue if spec.footprint and spec.footprint.gpus and spec.name not in self._work)
            sizes = [(spec.memory_bytes, spec.name) for spec in on_gpus if too_large(spec.name, self._plans[spec.name].holding) is None]
            self._largest = max(sizes, default=(0, ""))[1]
        return self._largest
