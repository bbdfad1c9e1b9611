"""Types for a worker's GPUs and their measured usage, and the environment variables that restrict a process to chosen GPUs. No IO."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from roost.cluster.model_spec import GpuSetup

CUDA_VARIABLE: Final = "CUDA_VISIBLE_DEVICES"
HIP_VARIABLE: Final = "HIP_VISIBLE_DEVICES"
# The variable that selects devices, by the start of llama.cpp's device names.
VARIABLES: Final = {"CUDA": CUDA_VARIABLE, "ROCm": HIP_VARIABLE, "Vulkan": "GGML_VK_VISIBLE_DEVICES"}
_NO_DEVICE: Final = dict.fromkeys(VARIABLES.values(), "-1") | {VARIABLES["Vulkan"]: ""}
WITHOUT_GPUS: Final = GpuSetup(environment=tuple(_NO_DEVICE.items()))  # hides the GPUs of every vendor

CONTEXT_BYTES: Final = 450_000_000  # per process and GPU, for the driver's context and kernels
CONTEXT_SHARE: Final = 0.1  # at most, of a small GPU
MARGIN_BYTES: Final = 500_000_000  # left free, for fragmentation and buffers that grow with use
MARGIN_SHARE: Final = 0.03  # at most
HEADROOM: Final = 1.02  # added to a measurement, so that slow growth does not change the size at every step
MAX_FRACTION: Final = 0.9  # the highest that Roost chooses for a server; the rest of the GPU is for what it allocates beyond that


@dataclass(frozen=True, slots=True)
class GpuDevice:
    """One GPU or MIG instance. `name` is its label, `id` selects it (as in CUDA_VISIBLE_DEVICES), and `device` is its product name."""

    name: str
    id: str
    device: str
    total_bytes: int

    @property
    def context_bytes(self) -> int:
        """The memory that any process takes on this GPU before it loads weights."""
        return min(CONTEXT_BYTES, int(CONTEXT_SHARE * self.total_bytes))

    @property
    def margin_bytes(self) -> int:
        """The bytes of this GPU's memory that are left free as a safety margin when placing models."""
        return min(MARGIN_BYTES, int(MARGIN_SHARE * self.total_bytes))

    @property
    def is_mig(self) -> bool:
        return self.id.startswith("MIG-")

    def capacity_bytes(self, other_bytes: int, share: float) -> int:
        """Return the bytes of this GPU that models may use: at most `share` (0-1) of it, given that other programs use `other_bytes`."""
        return max(0, min(int(share * self.total_bytes), self.total_bytes - other_bytes - self.margin_bytes))


@dataclass(frozen=True, slots=True)
class GpuSample:
    """A GPU's state. `utilization` is 0.0-1.0 or None. `by_pid` has the memory of each process, as far as the driver shows it.

    `problem` says why this GPU could not be read, although others could. Its figures then mean nothing.
    """

    used_bytes: int
    utilization: float | None = None
    by_pid: Mapping[int, int] = field(default_factory=dict)
    problem: str = ""


class GpuUnreadable(Exception):
    """The GPUs could not be read."""


class GpuReader(Protocol):
    """Reads the state of a worker's GPUs. `variable` is the environment variable that selects them, such as CUDA_VISIBLE_DEVICES, or ""."""

    @property
    def cards(self) -> Sequence[GpuDevice]: ...

    @property
    def variable(self) -> str: ...

    async def read(self) -> Sequence[GpuSample]:
        """Return the current memory use and utilisation of each GPU. Raises GpuUnreadable."""

    async def close(self) -> None: ...


def visible(setting: str | None, uuids: Sequence[str], instances: Mapping[int, Sequence[str]]) -> list[str]:
    """Return the UUIDs of the devices that a CUDA_VISIBLE_DEVICES value, `setting`, selects, in order. None selects all.

    `uuids` lists the GPUs in PCI order. A GPU with MIG instances is replaced by its entries in `instances`. As in CUDA, UUID prefixes are
    accepted, and parsing stops at the first invalid entry.
    """
    known = [*uuids, *(uuid for each in instances.values() for uuid in each)]
    selected: list[str] = []
    for entry in map(str, range(len(uuids))) if setting is None else (each.strip() for each in setting.split(",")):
        matches = uuids[int(entry) : int(entry) + 1] if entry.isdecimal() else [uuid for uuid in known if entry and uuid.startswith(entry)]
        if len(matches) != 1:
            break
        selected += instances.get(uuids.index(matches[0]), matches) if matches[0] in uuids else matches
    return list(dict.fromkeys(selected))


def setup_on(chosen: Sequence[int], intended: GpuSetup, cards: Sequence[GpuDevice], variable: str) -> GpuSetup:
    """Return launch settings that let a model's process use only the GPUs whose indexes are in `chosen`, or none if that is empty."""
    ids = tuple(cards[at].id for at in chosen)
    environment = {variable: ",".join(ids) or _NO_DEVICE[variable]} if variable else {}
    if variable == CUDA_VARIABLE:
        environment["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"  # the order of NVML and nvidia-smi
    elif variable == HIP_VARIABLE:
        environment[CUDA_VARIABLE] = environment[variable]  # HIP honours both, and vLLM exits if they differ
    fraction = min((intended.reserved_bytes / cards[at].total_bytes for at in chosen), default=0.0)
    shares = dict(zip(chosen, intended.layers_per_gpu, strict=True)) if len(intended.layers_per_gpu) > 1 else dict.fromkeys(chosen, 1)
    split = tuple(shares.get(at, 0) for at in (chosen if variable else range(len(cards))))
    return replace(intended, devices=ids, environment=tuple(environment.items()), fraction=min(1.0, fraction), split=split)
