"""Choose the number of local workers for this machine's GPUs, and divide the GPUs among them."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from roost.cli.local.process_specs import MAX_WORKERS, WorkerGpus
from roost.cluster.gpu_status import GPU_LOST, GPU_NEEDS_BUILD, GpuStatus, remedy_for
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, GpuSetup, ModelSpec
from roost.infra.catalogue_file import read_catalogue
from roost.infra.process.startup import CannotStart
from roost.worker.gpu.devices import GpuDevice, setup_on
from roost.worker.gpu.discovery import FoundGpus, find_gpus
from roost.worker.recipes.gpu_placement import uses_gpu
from roost.worker.recipes.layouts import GpuSpace

_NO_GPU = WorkerGpus(share=0)


class GpuDivision(NamedTuple):
    """The number of workers that `roost up` starts, and the GPUs assigned to each.

    If `gpus` is empty, workers use their default GPU settings. `notes` are messages for the user, and `steps` the ready
    message's lines on how to use GPUs that the workers do not get.
    """

    workers: int
    gpus: tuple[WorkerGpus, ...]
    notes: list[str]
    steps: tuple[str, ...] = ()


async def divide_gpus(models: Path | None, workers: int | None, default_workers: int, *, is_simulated: bool, adopts: bool) -> GpuDivision:
    """Divide this machine's GPUs among the workers of `roost up`. `workers` defaults to 1 for GPU models, else to `default_workers`."""
    count = default_workers if workers is None else workers
    if not 1 <= count <= MAX_WORKERS or (adopts and models is None):  # the cluster's spec rejects a bad count
        return GpuDivision(count, (), [])
    if is_simulated:
        return GpuDivision(count, (_NO_GPU,) * count, [])
    specs = _read_models(models)
    found = await find_gpus(os.environ, always_probes=any(spec.engine in (LLAMA_SERVER, COMMAND) for spec in specs))
    if found.reader is not None:
        await found.reader.close()
    if models is None and count > 1 and (found.knows_gpus or found.status.state == GPU_LOST):
        return GpuDivision(count, (_NO_GPU,) * count, [], (_step_to_gpu(found.status),))
    notes = [f"warning: {found.problem}"] if found.problem else []
    on_gpus = _gpu_models(specs, found)
    if on_gpus and workers is None:
        count = 1
        notes.append("starting 1 worker, because the models run on a GPU; --workers starts more")
    if found.reader is None:
        return GpuDivision(count, (), notes)
    cards, variable = found.reader.cards, found.reader.variable
    assignments = assign_gpus(len(cards), count, max((spec.gpus or 1 for spec in on_gpus), default=1) if variable else len(cards))
    notes += (f"worker-{number} uses {_describe_share(cards, *part)}" for number, part in enumerate(assignments, 1))
    gpus = (WorkerGpus(setup_on(chosen, GpuSetup(), cards, variable).environment, 1 / sharers) for chosen, sharers in assignments)
    return GpuDivision(count, tuple(gpus) if count > 1 else (), notes)


def _step_to_gpu(status: GpuStatus) -> str:
    first = ""
    if status.state == GPU_NEEDS_BUILD:
        first = "run `roost install-gpu`, and then "
    elif status.state == GPU_LOST:
        first = f"get it back ({status.problem}; {remedy_for(status.problem)}), and then "
    start = "start `roost serve`, `roost up --workers 1` or `make run WORKERS=1`"
    return f"Several workers run the built-in models on the CPU. To use the GPU, {first}{start}."


def assign_gpus(gpus: int, workers: int, gpus_per_worker: int) -> list[tuple[range, int]]:
    """Assign GPUs to workers. Return, for each worker, its GPU indexes and the number of workers that share those GPUs.

    Each worker gets at least `gpus_per_worker` GPUs, if there are that many. GPUs are shared only if there are too few for all workers.
    """
    groups = max(1, min(workers, gpus // gpus_per_worker))
    return [
        (range(group * gpus // groups, (group + 1) * gpus // groups), len(range(group, workers, groups)))
        for group in (number % groups for number in range(workers))
    ]


def _read_models(models: Path | None) -> list[ModelSpec]:
    """Return the models in the --models file, or [] if the file is invalid.

    A pipe also gives [], because reading it here would leave nothing for the next reader.
    """
    if models is not None and not models.is_fifo():
        with suppress(CannotStart):
            return list(read_catalogue(models, "--models"))
    return []


def _gpu_models(specs: Sequence[ModelSpec], found: FoundGpus) -> list[ModelSpec]:
    if found.reader is None:
        return [spec for spec in specs if found.is_builtin_on_gpu and spec.engine == LLAMA_SERVER and spec.gpus != 0]
    space = GpuSpace.of(found.reader.cards, runs_builtin=found.is_builtin_on_gpu)
    return [spec for spec in specs if uses_gpu(spec, space)]


def _describe_share(cards: Sequence[GpuDevice], chosen: range, sharers: int) -> str:
    names = ", ".join(f"{cards[at].name} ({cards[at].device})" for at in chosen)
    return names if sharers == 1 else f"1/{sharers} of {names}"
