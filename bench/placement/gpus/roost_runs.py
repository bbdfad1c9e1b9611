"""Run Roost's scheduler and worker cores on simulated GPUs. An entry without a `size` gets the worker's own recipe and options."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from gpus.traffic import GB, SLOTS, Model, Score, Traffic, score
from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.sim import Reports, Simulation
from roost.sim.workers.storage import Storage
from roost.sim.workers.worker import SimWorkerConfig
from roost.worker.control.resources.card_supply import wanted_cards
from roost.worker.core.memory.options import ModelOptions
from roost.worker.core.worker_core import Capacity
from roost.worker.engines.command.families.hub_model import HubModel
from roost.worker.engines.command.families.parsers import Parsers
from roost.worker.engines.command.families.shape import CacheShape
from roost.worker.engines.context import MemoryUse
from roost.worker.gpu.devices import CONTEXT_BYTES, MARGIN_BYTES
from roost.worker.recipes.facts import Facts, Machine, ServerRam
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.options import server_options
from roost.worker.recipes.recipe import recipe_for

QUEUE_CAPACITY: Final = 256
CONTEXT_TOKENS: Final = 131_072
RAM_PER_GPU_BYTE: Final = 1.9  # 150 GB beside 80 GB
SLEEPERS_PER_GPU: Final = 4


class Settings(NamedTuple):
    """The GPUs in a worker, and whether the entries have a `size` or `options.sleep`."""

    per_worker: int = 1
    has_sizes: bool = False
    sleeps: bool = False


def with_size(name: str, size_bytes: int) -> ModelSpec:
    """Return an entry that takes exactly this much of one GPU."""
    footprint = Footprint(1, size_bytes, 0)
    return ModelSpec(name, "command", "", size_bytes, max_parallel=SLOTS, command=("server", "{port}"), footprint=footprint)


def without_sizes(
    models: Mapping[str, Model], card_bytes: int, gpus: int, context_tokens: int = CONTEXT_TOKENS
) -> tuple[list[ModelSpec], dict[str, ModelOptions]]:
    """Return the specs and the options that workers give entries with only a preset and a source, in a cluster of so many GPUs."""
    machine = Machine(2 * card_bytes, card_bytes, GpuSpace([card_bytes], CONTEXT_BYTES, MARGIN_BYTES))
    entries = {}
    for name, model in models.items():
        shape = CacheShape(500 * model.token_kb, 0, 0, 0, kv_heads=8, context_tokens=context_tokens)
        facts = Facts(ram=ServerRam(0, MemoryUse(0)), model=HubModel("llama", round(model.weights_gb * GB), shape, Parsers()))
        entries[name] = ModelSpec(name, "command", f"path:{name}", context_tokens=0, max_parallel=SLOTS, preset="vllm"), facts
    wanted = wanted_cards(Catalogue([recipe_for(*each, machine).spec for each in entries.values()]), machine)
    machine = replace(machine, has_spare_cards=wanted <= gpus)
    specs = [recipe_for(*each, machine).spec for each in entries.values()]
    options = {spec.name: server_options(*entries[spec.name], machine) for spec in specs if spec.auto_size is not None}
    return specs, {name: each for name, each in options.items() if each is not None}


def cluster_of(
    models: Mapping[str, Model], card_bytes: int, gpus: int, settings: Settings, options: Mapping[str, ModelOptions]
) -> dict[str, Any]:
    """Return the arguments of a `Simulation` that describe its workers and their servers."""
    configs = []
    for first in range(0, gpus, settings.per_worker):
        count = min(settings.per_worker, gpus - first)
        cards = [MemoryPool(f"gpu{number}", card_bytes, total_bytes=card_bytes) for number in range(count)]
        pools = MemoryPool(HOST, round(count * card_bytes * RAM_PER_GPU_BYTE)), *cards
        sleepers = SLEEPERS_PER_GPU * count if settings.sleeps else 0
        weights = tuple([(name, round(each.weights_gb * GB)) for name, each in models.items()])
        capacity = Capacity(sum([each.capacity_bytes for each in pools]), 0, QUEUE_CAPACITY, pools=pools, max_sleepers=sleepers)
        configs.append(SimWorkerConfig(capacity, storage=Storage(sleepers=sleepers, weights=weights if sleepers else ()), options=options))
    return {
        "workers": len(configs),
        "configs": configs,
        "server": {name: each.server for name, each in models.items()},
        "load": {name: each.load_s for name, each in models.items()},
        "warm": False,
        "may_queue": True,
        "reports": Reports(),
    }


def run_roost(traffic: Traffic, gpus: int, seed: int, settings: Settings) -> Score:
    """Run the traffic with Roost's defaults."""
    models = {f"m{number}": model for number, model in enumerate(traffic.models)}
    options: dict[str, ModelOptions] = {}
    if settings.has_sizes:
        specs = [with_size(name, each.size_bytes) for name, each in models.items()]
    else:
        specs, options = without_sizes(models, traffic.card_bytes, gpus)
    simulation = Simulation(**cluster_of(models, traffic.card_bytes, gpus, settings, options), models=specs, trace=traffic.asks, seed=seed)
    run = simulation.run(duration_s=traffic.asks[-1].at_s + 1.0)
    log = run.ledger
    return score(traffic, {number: (log.ttft_s[number], log.sojourn_s[number]) for number in log.served()}, round(run.totals["loads"]))
