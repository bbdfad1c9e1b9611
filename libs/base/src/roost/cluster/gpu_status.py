"""What a worker reports about its GPUs as a whole, and the remedy for a GPU that it has lost. No IO."""

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.memory.pools import Holding
from roost.cluster.sizes import format_size

# The values of `WorkerState.gpu_state`. Any other value, such as the "" of a minimal report, means unknown.
GPU_NONE: Final = "none"  # the worker has found no GPU
GPU_OFF: Final = "off"  # its settings hide the GPUs
GPU_READY: Final = "ready"  # its models can use the GPUs
GPU_NEEDS_BUILD: Final = "needs_build"  # the installed llama.cpp cannot use them; a server such as vLLM can
GPU_LOST: Final = "lost"  # new processes cannot open at least one of them

# The values of `ModelFit.device`: where a loaded model was observed to run.
ON_GPU: Final = "gpu"
ON_CPU: Final = "cpu"
ON_UNKNOWN: Final = "unknown"  # its server shows no sign of a GPU, but may have one

SKIPPED_FOR_LOST_GPU: Final = "its GPU is lost"  # begins the reason for which a scheduler has skipped a worker

# In ASCII characters. Both texts share a gossip record of 512 bytes with the worker's addresses.
MAX_GPU_NAMES: Final = 64
MAX_GPU_PROBLEM: Final = 128

_RESTART: Final = "in a container, restart the container; otherwise reboot the machine"
_RELOAD_UVM: Final = "after a suspend, unload the models that use the GPU, and run `sudo rmmod nvidia_uvm && sudo modprobe nvidia_uvm`"
_ANY_REMEDY: Final = f"in a container, restart the container; {_RELOAD_UVM}; otherwise reboot the machine"
# By a part of the driver's message, in lower case. The first match counts.
_REMEDIES: Final = (
    (("mismatch", "driver combination", "forward compatibility"), "the driver and its libraries differ, as after an upgrade: reboot"),
    (("gpu is lost", "requires restart"), "the GPU has stopped responding: reboot, and look for Xid errors in `dmesg`"),
    (("no cuda-capable device", "nvml: unknown error"), _RESTART),
    (("version is insufficient", "not loaded", "library not found"), "install or update the GPU's driver; a container needs `--gpus`"),
    (("rocm", "vulkan", "metal"), _RESTART),
)


class GpuStatus(NamedTuple):
    """A worker's `gpu_state`, `gpu_names` and `gpu_problem`."""

    state: str = ""
    names: str = ""
    problem: str = ""

    @classmethod
    def of(cls, state: str, devices: Iterable[str] = (), problem: str = "") -> GpuStatus:
        """Return a status within the limits of a report. `devices` has the product name of each GPU that works."""
        names = ", ".join(name if count == 1 else f"{count} x {name}" for name, count in Counter(devices).items())
        return cls(state, _shortened(names, MAX_GPU_NAMES), _shortened(problem, MAX_GPU_PROBLEM))


def check_gpu_status(state: str, names: str, problem: str) -> None:
    """Raise InvalidField if one of a report's texts is too long."""
    if len(state) > MAX_GPU_NAMES:
        raise InvalidField("gpu_state", f"must have at most {MAX_GPU_NAMES} characters")
    if len(names) > MAX_GPU_NAMES:
        raise InvalidField("gpu_names", f"must have at most {MAX_GPU_NAMES} characters")
    if len(problem) > MAX_GPU_PROBLEM:
        raise InvalidField("gpu_problem", f"must have at most {MAX_GPU_PROBLEM} characters")


def _shortened(text: str, limit: int) -> str:
    plain = "".join(each if each.isascii() and each.isprintable() else "?" for each in text)
    return plain if len(plain) <= limit else f"{plain[: limit - 3]}..."


def describe_device(status: GpuStatus) -> str:
    """Say which device a worker's models will use and, unless it is a GPU, why."""
    names = f" ({status.names})" if status.names else ""
    if status.state == GPU_READY:
        return f"GPU{names}"
    if status.state == GPU_NEEDS_BUILD:
        return f"CPU for GGUF models, because the installed llama.cpp cannot use the GPU{names}"
    if status.state == GPU_LOST:
        device = f"GPU{names}, but another" if status.names else "CPU, because the"
        return f"{device} GPU is lost ({status.problem})"
    if status.state == GPU_OFF:
        return "CPU, because the GPUs are turned off for Roost"
    if status.state == GPU_NONE:
        return f"CPU, because no GPU was found{f' ({status.problem})' if status.problem else ''}"
    return "unknown, because the worker does not report it"


def remedy_for(problem: str) -> str:
    """Return what an operator can do about a lost GPU, given the driver's message."""
    message = problem.lower()
    for parts, remedy in _REMEDIES:
        if any(part in message for part in parts):
            return remedy
    return _ANY_REMEDY


def lost_gpu_error(model: str, problem: str, wanted: Holding | None, worker: str = "") -> ModelLoadFailed:
    """Return the error for a model that cannot load without a lost GPU. `wanted` is memory that the worker lacks, or None."""
    needs_gpu = wanted is None or (wanted.footprint is not None and wanted.footprint.gpus > 0)
    why = "the model needs it" if wanted is None or needs_gpu else f"the model's {format_size(wanted.host_bytes)} exceed the RAM budget"
    owner = f"a GPU of {worker}" if worker else "a GPU"
    return ModelLoadFailed(model, f"{owner} is lost ({problem}), and {why}; to get it back: {remedy_for(problem)}")
