"""Work out how many requests a worker can run at once, from the models that it holds.

A model server, or a model on a GPU, batches its own requests, so it adds its `limits.parallel` to the worker's slots. Built-in models on
the CPU slow each other down, so they share one set of slots.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from roost.cluster.catalogue import Catalogue
from roost.cluster.model_spec import COMMAND, ModelSpec, engine_kind
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Residency, Stage

MAX_SLOTS: Final = 4096
CPU_SLOTS: Final = 4  # shared by the GGUF and simulated models on the CPU, unless one of them batches more


class Concurrency(NamedTuple):
    """A worker's number of slots. The models in `cpu_models` may use only `cpu_slots` of them together."""

    slots: int
    cpu_slots: int = 0
    cpu_models: frozenset[Replica] = frozenset()


def concurrency_of(resident: Iterable[Residency], catalogue: Catalogue) -> Concurrency:
    """Return the slots of a worker with these models. A loading model counts already, so that schedulers can count on it."""
    own_slots, on_cpu = 0, {}
    for each in resident:
        if each.stage in (Stage.LOADING, Stage.READY) and each.model in catalogue:
            spec = catalogue.get(each.model)
            parallel = each.max_parallel if each.stage is Stage.READY else spec.max_parallel
            if _has_own_slots(spec, each):
                own_slots += parallel
            else:
                on_cpu[each.replica] = parallel
    cpu_slots = max([CPU_SLOTS, *on_cpu.values()]) if on_cpu or not own_slots else 0
    return Concurrency(min(MAX_SLOTS, own_slots + cpu_slots), cpu_slots, frozenset(on_cpu))


def _has_own_slots(spec: ModelSpec, residency: Residency) -> bool:
    is_on_gpu = residency.footprint is not None and residency.footprint.gpus > 0
    return is_on_gpu or spec.engine == COMMAND or engine_kind(spec.engine).is_external
