"""Run Roost's scheduler and worker cores on simulated GPUs. An entry without a `size` gets the worker's own recipe and options."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from gpus.machines import Machines
from gpus.traffic import SLOTS, Model, Score, Traffic, score
from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.memory.pools import HOST, Footprint, MemoryPool
from roost.cluster.sizes import MEMORY_SHARE
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning
from roost.sim import Reports, Simulation
from roost.sim.workers.physics import MEASURED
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


class Settings(NamedTuple):
    """How Roost runs: with one worker on each machine, a `size` in each entry or none, and this scheduling `plane` and `tuning`."""

    machines: Machines = Machines()
    has_sizes: bool = False
    plane: str = "central"
    tuning: Tuning = DEFAULT_TUNING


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
        facts = Facts(
            ram=ServerRam(0, MemoryUse(MEASURED.process_bytes, is_complete=True)),
            model=HubModel("llama", model.weights_bytes, shape, Parsers()),
        )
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
    machines, weights = settings.machines, {name: each.weights_bytes for name, each in models.items()}
    for count in machines.split(gpus):
        mode = machines.mode(count, card_bytes)
        cards = [MemoryPool(f"gpu{number}", card_bytes, total_bytes=card_bytes) for number in range(count)]
        pools = MemoryPool(HOST, round(MEMORY_SHARE * mode.ram_bytes)), *cards
        capacity = Capacity(sum([each.capacity_bytes for each in pools]), 0, QUEUE_CAPACITY, pools=pools)
        storage = Storage(sleep=mode, weights=weights) if machines.sleeps else Storage()
        configs.append(
            SimWorkerConfig(capacity if machines.sleeps else replace(capacity, max_sleepers=0), storage=storage, options=options)
        )
    return {
        "workers": len(configs),
        "configs": configs,
        "server": {name: each.server for name, each in models.items()},
        "load": {name: machines.physics.load_s(each.weights_bytes) for name, each in models.items()},
        "warm": False,
        "may_queue": True,
        "reports": Reports(),
        "plane": settings.plane,
        "tuning": settings.tuning,
    }


def simulation_of(traffic: Traffic, gpus: int, seed: int, settings: Settings) -> Simulation:
    """Return a cluster that is about to get the traffic."""
    models = {f"m{number}": model for number, model in enumerate(traffic.models)}
    options: dict[str, ModelOptions] = {}
    if settings.has_sizes:
        specs = [with_size(name, each.size_bytes) for name, each in models.items()]
    else:
        specs, options = without_sizes(models, traffic.card_bytes, gpus)
    return Simulation(**cluster_of(models, traffic.card_bytes, gpus, settings, options), models=specs, trace=traffic.asks, seed=seed)


def run_roost(traffic: Traffic, gpus: int, seed: int, settings: Settings) -> Score:
    """Run the traffic."""
    run = simulation_of(traffic, gpus, seed, settings).run(duration_s=traffic.asks[-1].at_s + 1.0)
    log = run.ledger
    return score(traffic, {number: (log.ttft_s[number], log.sojourn_s[number]) for number in log.served()}, round(run.totals["loads"]))
