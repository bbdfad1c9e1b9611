"""Find the GPUs that a worker may use, and whether its built-in llama.cpp can use them."""

import asyncio
import platform
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import pynvml

from roost.cluster.gpu_status import GPU_LOST, GPU_NEEDS_BUILD, GPU_NONE, GPU_OFF, GPU_READY, GpuStatus
from roost.worker.engines.gguf.installed import has_llama_cpp
from roost.worker.gpu.amdgpu import AmdgpuReader
from roost.worker.gpu.devices import CUDA_VARIABLE, VARIABLES, GpuReader, GpuUnreadable
from roost.worker.gpu.ggml import GgmlReader
from roost.worker.gpu.nvml import NvmlReader
from roost.worker.gpu.probes import ask_cuda, ask_llama_cpp

CPU_BUILD: Final = "a GPU is visible, but the installed llama.cpp (xllamacpp) is a CPU build; run `roost install-gpu`"
OTHER_BUILD: Final = (
    "the installed llama.cpp (xllamacpp) is not a CUDA build, so it cannot be confined to chosen NVIDIA GPUs and runs on the CPU; "
    "run `roost install-gpu`"
)
# NVML's errors where the driver's libraries are installed, but the machine, the WSL system or the user has no NVIDIA GPU.
_NEVER_HAD_GPU: Final = ("Driver Not Loaded", "operating system has blocked", "Insufficient Permissions")
_NO_GPU: Final = GpuStatus(GPU_NONE)
_AMD_DEVICE: Final = Path("/dev/kfd")
_GPU_DEVICES: Final = (_AMD_DEVICE, Path("/dev/dri"), Path("/dev/dxg"))


@dataclass(frozen=True, slots=True)
class FoundGpus:
    """The result of GPU discovery. `reader` is None if no GPU has dedicated memory. `problem` is a warning to log, or "".

    `has_unified_memory`: a GPU shares the host's memory. `is_builtin_on_gpu`: the `llama-server` engine can use the GPUs, unless they
    are lost. `missing`: the driver's message about a GPU that it could not describe, and that `reader` therefore lacks.
    `uses_cuda`: the models reach the GPUs through CUDA.
    """

    reader: GpuReader | None = None
    has_unified_memory: bool = False
    is_builtin_on_gpu: bool = False
    problem: str = ""
    status: GpuStatus = _NO_GPU
    missing: str = ""
    uses_cuda: bool = False

    @property
    def knows_gpus(self) -> bool:
        """Whether a driver has described a GPU."""
        return self.reader is not None or self.has_unified_memory


async def find_gpus(environment: Mapping[str, str], *, always_probes: bool = True) -> FoundGpus:
    """Discover GPUs through NVML, llama.cpp and the amdgpu driver. The caller must close the result's `reader`.

    Querying llama.cpp costs a child process. If `always_probes` is false, it is skipped on machines that appear to have no GPU.
    """
    nvml, nvml_error = await _open_nvml(environment)
    has_nvidia, is_unified = bool(nvml and nvml.cards), bool(nvml and nvml.has_unified_memory)
    ggml, problem = GgmlReader(environment), ""
    has_signs = has_nvidia or is_unified or bool(nvml_error) or sys.platform == "darwin" or any(map(Path.exists, _GPU_DEVICES))
    if (always_probes or has_signs) and has_llama_cpp():
        problem = await _find_with_llama_cpp(ggml, expects_gpu=has_nvidia or is_unified or _AMD_DEVICE.exists())
    is_builtin_on_gpu = bool(ggml.cards) or ggml.has_unified_memory
    if nvml and has_nvidia and is_builtin_on_gpu and ggml.variable != CUDA_VARIABLE and not len(nvml.cards) == len(ggml.cards) == 1:
        is_builtin_on_gpu, problem = False, OTHER_BUILD
    uses_cuda = ggml.variable == CUDA_VARIABLE if ggml.cards and is_builtin_on_gpu else has_nvidia or is_unified
    # To list its GPUs, a CUDA build opens a context on each, and aborts if one is full or has failed. Counting them needs none.
    lacks_context = has_nvidia and problem not in ("", CPU_BUILD, OTHER_BUILD) and await _counts_gpus(environment)
    if lacks_context:
        is_builtin_on_gpu, problem = True, ""
    amdgpu = await asyncio.to_thread(AmdgpuReader, environment)
    has_only_amdgpu = bool(amdgpu.cards) and not (is_builtin_on_gpu or is_unified)  # a server such as vLLM brings its own ROCm
    if has_nvidia:
        reader: GpuReader | None = nvml
    elif ggml.cards:
        reader = ggml
    elif has_only_amdgpu:
        reader = amdgpu
    else:
        reader = None
    for each in (nvml, ggml, amdgpu):
        if each is not None and each is not reader:
            await each.close()
    is_apple_silicon = sys.platform == "darwin" and platform.machine() == "arm64"
    found = FoundGpus(reader, is_unified or ggml.has_unified_memory or is_apple_silicon, is_builtin_on_gpu, problem, uses_cuda=uses_cuda)
    devices = [card.device for card in reader.cards] if reader else ggml.unified_devices
    found = replace(found, status=_status_of(devices, problem, has_gpu=is_builtin_on_gpu or is_unified or reader is not None))
    if lacks_context and (cuda_error := await ask_cuda(environment, opens_context=True)):
        return _as_lost(found, cuda_error, nvml_error)
    return await _with_driver_errors(found, ggml.driver_error, nvml_error, environment)


async def _counts_gpus(environment: Mapping[str, str]) -> bool:
    """Return whether llama.cpp has a GPU."""
    try:
        return not await ask_llama_cpp(environment, with_unified=False)
    except GpuUnreadable:
        return False


async def _open_nvml(environment: Mapping[str, str]) -> tuple[NvmlReader | None, str]:
    """Return the reader, and the error of NVML or of one of its GPUs. It is no error that NVML is not installed."""
    try:
        nvml = await asyncio.to_thread(NvmlReader, environment)
    except pynvml.NVMLError as error:
        return None, "" if getattr(error, "value", 0) == pynvml.NVML_ERROR_LIBRARY_NOT_FOUND else f"NVML: {error}"
    return nvml, nvml.missing


async def _find_with_llama_cpp(ggml: GgmlReader, *, expects_gpu: bool) -> str:
    """Have llama.cpp list its GPUs. Return what is wrong with its build, or ""."""
    try:
        await ggml.find()
    except GpuUnreadable as error:
        return str(error)
    is_gpu_build = bool(ggml.cards or ggml.has_unified_memory or ggml.driver_error)
    return CPU_BUILD if expects_gpu and not is_gpu_build else ""


def _status_of(devices: list[str], problem: str, *, has_gpu: bool) -> GpuStatus:
    if problem == CPU_BUILD or (problem and has_gpu):
        return GpuStatus.of(GPU_NEEDS_BUILD, devices)
    return GpuStatus.of(GPU_READY if has_gpu else GPU_NONE, devices, problem)


async def _with_driver_errors(found: FoundGpus, llama_error: str, nvml_error: str, environment: Mapping[str, str]) -> FoundGpus:
    """Mark the GPUs as lost if the drivers' errors show that. `llama_error` is from a GPU build that could not initialise."""
    llama_error = "" if found.is_builtin_on_gpu else llama_error
    if not (llama_error or nvml_error):
        return found
    if not found.knows_gpus:
        return await _without_gpus(found, llama_error, nvml_error, environment)
    if llama_error and await _is_drivers_fault(found, llama_error, environment):
        return _as_lost(replace(found, is_builtin_on_gpu=True), llama_error, nvml_error)
    if llama_error:
        problem = f"the installed llama.cpp (xllamacpp) cannot use this GPU ({llama_error}); run `roost install-gpu`"
        return replace(found, problem=problem, status=found.status._replace(state=GPU_NEEDS_BUILD))
    if isinstance(found.reader, NvmlReader):  # only one of its GPUs has failed
        return _as_lost(found, "", nvml_error)
    has_other_vendor = found.reader is not None and not found.uses_cuda
    is_leftover = has_other_vendor and not _shows_gpu(nvml_error)
    return found if is_leftover else replace(found, problem=found.problem or nvml_error)


def _shows_gpu(nvml_error: str) -> bool:
    """Return whether an error of NVML suggests that there is an NVIDIA GPU."""
    return not any(part in nvml_error for part in _NEVER_HAD_GPU)


async def _is_drivers_fault(found: FoundGpus, llama_error: str, environment: Mapping[str, str]) -> bool:
    """Return False if the build is for another vendor, or too new for a driver that works. Other servers can then use the GPUs."""
    if isinstance(found.reader, AmdgpuReader):
        return "ROCm" in llama_error
    return "CUDA" in llama_error and await ask_cuda(environment) != ""


async def _without_gpus(found: FoundGpus, llama_error: str, nvml_error: str, environment: Mapping[str, str]) -> FoundGpus:
    """Explain why no driver has described a GPU."""
    if any(environment.get(variable) in ("", "-1") for variable in VARIABLES.values()):
        return replace(found, status=GpuStatus(GPU_OFF))
    # Many machines without an NVIDIA GPU have the driver's libraries. And CUDA may work although NVML does not.
    may_be_lost = bool(nvml_error) and (bool(llama_error) or _shows_gpu(nvml_error))
    if may_be_lost and (cuda_error := await ask_cuda(environment)) != "":
        return _as_lost(found, llama_error or cuda_error or "", nvml_error)
    message = llama_error or nvml_error
    return replace(found, problem=found.problem or message, status=GpuStatus.of(found.status.state, problem=message))


def _as_lost(found: FoundGpus, cuda_error: str, nvml_error: str) -> FoundGpus:
    message = "; ".join(filter(None, (cuda_error, nvml_error)))
    missing = nvml_error if isinstance(found.reader, NvmlReader) else ""
    return replace(found, problem=f"a GPU is lost ({message})", status=GpuStatus.of(GPU_LOST, problem=message), missing=missing)
