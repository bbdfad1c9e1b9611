"""Say what would let a model fit that is too large for the worker's RAM: only the steps that apply to its set-up. No IO."""

import math
from typing import Final, NamedTuple

from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, ModelSpec
from roost.cluster.sizes import MEMORY_SHARE, format_size
from roost.infra.process.deployment import Deployment
from roost.infra.process.memory_limit import usable_bytes, usable_of_limit

HEADROOM: Final = 1.1  # a budget that only just holds the model leaves it the shortest context
_IN_ENV: Final = "in .env and repeat your `docker compose up` command"
_GB: Final = 10**9
_GIB: Final = 2**30


class RamSetup(NamedTuple):
    """What limits a worker's RAM for models. Sizes are in bytes.

    - `machine_bytes`: the RAM of its machine. `virtual_machine` says where that is set, or is "".
    - `limit_bytes`: the limit of its own container or unit, or 0.
    - `default_bytes`: the budget `shared`, which is Compose's default.
    - `stated_bytes`, `stated_host_bytes`: its --memory and --host-memory, or 0. `is_shared`: it shares a budget with other workers.
    - `reserved_bytes`: the part of its budget that is not for models.
    """

    deployment: Deployment
    machine_bytes: int
    virtual_machine: str = ""
    limit_bytes: int = 0
    default_bytes: int = 0
    stated_bytes: int = 0
    stated_host_bytes: int = 0
    is_shared: bool = False
    reserved_bytes: int = 0


def memory_remedy(entry: ModelSpec | None, wanted: Holding, setup: RamSetup, file_bytes: int = 0) -> str:
    """Return the sentence for a model that needs `wanted`. `entry` has the settings that its user has stated, and `file_bytes` the size
    of its file, if they are known.
    """
    steps = " or ".join(_smaller_model(entry, file_bytes))
    ram_bytes = wanted.host_bytes + setup.reserved_bytes
    gpu_bytes = wanted.size_bytes - wanted.host_bytes
    if entry is not None and entry.is_simulated:  # it takes no real RAM
        return f"Start Roost with --memory {_written(ram_bytes)}, or {steps}"
    if more := _more_memory(ram_bytes, gpu_bytes, setup):
        return f"{more}, or {steps}"
    return f"This machine has only {format_size(setup.machine_bytes)}, so {steps}"


def _smaller_model(entry: ModelSpec | None, file_bytes: int) -> list[str]:
    if entry is None or not (entry.has_file or entry.size_bytes):
        return ["use a smaller model"]
    if not entry.has_file or entry.size_bytes > HEADROOM * file_bytes > 0:
        return ["lower its `size`"]
    steps = ["use a smaller quantization"]
    if not entry.grows_context and entry.context_tokens > DEFAULT_CONTEXT_TOKENS:
        steps.insert(0, "lower its limits.context_tokens")
    return steps


def _more_memory(ram_bytes: int, gpu_bytes: int, setup: RamSetup) -> str:
    """Return the step that gives the worker enough RAM, or "" if its machine has too little."""
    most_bytes = usable_bytes(setup.machine_bytes)
    if ram_bytes > most_bytes:
        return _larger_virtual_machine(ram_bytes, setup)
    if setup.limit_bytes:
        most_bytes = min(most_bytes, usable_of_limit(setup.limit_bytes))
        follows_limit = setup.deployment is Deployment.KUBERNETES and not (setup.stated_bytes or setup.stated_host_bytes)
        if ram_bytes > most_bytes or follows_limit:
            return _higher_limit(ram_bytes, setup)
    return _larger_budget(ram_bytes, min(round(HEADROOM * ram_bytes), most_bytes), gpu_bytes, setup)


def _larger_virtual_machine(ram_bytes: int, setup: RamSetup) -> str:
    """Return the size of a virtual machine whose default budget holds the model. Only under Compose is that more than MEMORY_SHARE."""
    if not setup.virtual_machine:
        return ""
    gigabytes = math.ceil(HEADROOM * ram_bytes / MEMORY_SHARE / _GB)
    while setup.deployment is Deployment.COMPOSE and usable_bytes((gigabytes - 1) * _GB) >= HEADROOM * ram_bytes:
        gigabytes -= 1
    return f"Give the virtual machine {gigabytes} GB of memory {setup.virtual_machine}"


def _higher_limit(ram_bytes: int, setup: RamSetup) -> str:
    if setup.deployment is Deployment.COMPOSE:
        return f"Raise or remove ROOST_WORKER_LIMIT {_IN_ENV}"
    gibibytes = math.ceil(HEADROOM * ram_bytes / MEMORY_SHARE / _GIB)
    if setup.deployment is Deployment.KUBERNETES:
        return f"Raise the pod's memory limit (Helm's workers.resources) to {gibibytes}Gi"
    return f"Raise the memory limit of Roost's container or unit to {gibibytes} GiB"


def _larger_budget(least_bytes: int, ram_bytes: int, gpu_bytes: int, setup: RamSetup) -> str:
    """Return the step that raises each setting which is below `least_bytes`, so that the worker has `ram_bytes`."""
    is_compose = setup.deployment is Deployment.COMPOSE
    shares = is_compose or setup.is_shared or setup.deployment is Deployment.LOCAL_CLUSTER
    size = f"shared:{_written(ram_bytes)}" if shares else _written(ram_bytes + gpu_bytes)
    if is_compose and least_bytes <= setup.default_bytes:
        size = "shared"
    settings = {}
    if 0 < setup.stated_host_bytes < least_bytes:
        settings["HOST_MEMORY"] = _written(ram_bytes)
    if not settings or 0 < setup.stated_bytes < least_bytes + gpu_bytes:
        settings["MEMORY"] = size
    variables = " and ".join(f"ROOST_WORKER_{name}={value}" for name, value in settings.items())
    if is_compose:
        return f"Set {variables} {_IN_ENV}"
    if "HOST_MEMORY" in settings:  # not every command has its flag
        return f"Start Roost with {variables}"
    if setup.deployment is Deployment.KUBERNETES:
        return f"Set Helm's workers.memory (ROOST_WORKER_MEMORY) to {size}"
    return f"Start Roost with --memory {size}"


def _written(size_bytes: int) -> str:
    """Return a size as a setting takes it, rounded up."""
    if size_bytes < _GB:
        return f"{math.ceil(size_bytes / 10**6)}MB"
    return f"{math.ceil(size_bytes / 10**8) / 10:g}GB"
