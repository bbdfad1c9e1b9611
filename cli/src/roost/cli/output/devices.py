"""Say which device models will use, from the workers' reports, and the step to a better one."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from roost.client.results import ClusterState
from roost.cluster.gpu_status import GPU_LOST, GPU_NEEDS_BUILD, GPU_NONE, GPU_READY, GpuStatus, describe_device, remedy_for
from roost.cluster.model_spec import COMMAND, OPENAI
from roost.cluster.names import printable
from roost.cluster.worker_state import Liveness, WorkerState

COMPOSE_NVIDIA_STEP: Final = "For an NVIDIA GPU, add the line COMPOSE_FILE=docker-compose.nvidia.yml to .env, and start again."
COMPOSE_MAC_STEP: Final = "On a Mac, containers cannot use the GPU; `roost serve` can."
INSTALL_STEP: Final = "To use the GPU, run `roost install-gpu` and restart Roost."


def device_lines(states: Sequence[WorkerState], *, is_compose: bool) -> list[str]:
    """Return the lines of a ready message: the device of each group of like workers, and then the steps to a better one."""
    workers: dict[GpuStatus, list[str]] = {}
    for state in sorted(states, key=lambda state: state.node_id):
        workers.setdefault(GpuStatus(state.gpu_state, state.gpu_names, state.gpu_problem), []).append(state.node_id)
    lines = []
    for status, names in workers.items():
        label = "Device" if len(workers) == 1 else f"Device of {', '.join(names)}"
        lines.append(f"{label}: {describe_device(status)}")
    steps = [step for status in workers for step in _steps(status, is_compose=is_compose)]
    return [printable(line) for line in (*lines, *dict.fromkeys(steps))]


def ready_lines(cluster: ClusterState, worker: str = "") -> list[str]:
    """Return `device_lines` outside Compose, for the live workers or for the one named `worker`."""
    models = [each.model for each in cluster.models if each.model.group is None]
    if models and all(model.is_simulated for model in models):
        return ["Device: none, because the models are simulated"]
    if models and all(model.engine == OPENAI for model in models):
        return ["Device: chosen by the models' own servers"]
    live = [each.state for each in cluster.workers if each.liveness is Liveness.LIVE]
    states = [state for state in live if worker in ("", state.node_id)]
    if models and all(model.engine in (COMMAND, OPENAI) for model in models):  # none of them needs a GPU build of Roost's llama.cpp
        states = [replace(state, gpu_state=GPU_READY) if state.gpu_state == GPU_NEEDS_BUILD else state for state in states]
    return device_lines(states, is_compose=False)


def _steps(status: GpuStatus, *, is_compose: bool) -> list[str]:
    if status.state == GPU_LOST:
        return [f"To get the GPU back: {remedy_for(status.problem)}."]
    if status.state == GPU_NEEDS_BUILD:
        return [COMPOSE_NVIDIA_STEP if is_compose else INSTALL_STEP]
    if status.state == GPU_NONE and is_compose:  # a container sees no GPU that it has not been given
        return [COMPOSE_NVIDIA_STEP, COMPOSE_MAC_STEP]
    return []
