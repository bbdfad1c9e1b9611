"""Choose the build of llama.cpp (xllamacpp) for this machine's GPUs and their driver. The tables follow its README."""

import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

lazy import pynvml  # comes with the worker's extra

from roost.cluster.errors import InvalidField

INDEX: Final = "https://xorbitsai.github.io/xllamacpp/whl"
BUILDS: Final[Mapping[str, tuple[str, ...]]] = {  # with the wheels that each needs from the usual index
    "cu128": ("nvidia-cuda-runtime-cu12>=12.8,<13", "nvidia-cublas-cu12>=12.8,<13"),
    "cu132": ("nvidia-cuda-runtime>=13.2,<14", "nvidia-cublas>=13.2,<14"),
    "rocm-6.4.1": (),
    "rocm-7.2.4": (),
    "vulkan": (),
}

Capability = tuple[int, int]


class _CudaBuild(NamedTuple):
    """A build runs on a `native` GPU with any driver of its major version. The driver compiles it for others, if that is as new as it."""

    version: int  # such as 12080
    native: tuple[Capability, ...]
    compiled_from: Capability

    def runs_on(self, driver: int, capability: Capability) -> bool:
        if capability in self.native:
            return driver // 1000 >= self.version // 1000
        return capability >= self.compiled_from and driver >= self.version


# In order of preference. Some compilers of CUDA 13.2 miscompile the kernels for IQ1 to IQ3 tensors.
_CUDA_BUILDS: Final = {
    "cu128": _CudaBuild(12_080, ((8, 6), (8, 7), (8, 9), (12, 0)), (5, 0)),
    "cu132": _CudaBuild(13_020, ((7, 5), (8, 6), (8, 7), (8, 9), (12, 0), (12, 1)), (8, 0)),
}
_GB10: Final = (12, 1)  # only the later build has machine code for it
_RDNA_2_AND_3: Final = ("gfx1030", "gfx1031", "gfx1032", "gfx1100", "gfx1101", "gfx1102")
_ROCM_TARGETS: Final = {"rocm-6.4.1": _RDNA_2_AND_3, "rocm-7.2.4": (*_RDNA_2_AND_3, "gfx1150", "gfx1151", "gfx1200", "gfx1201", "gfx950")}


def choose_build(environment: Mapping[str, str], root: Path = Path("/")) -> tuple[str, str]:
    """Return the build for this machine, and what shows that it is the right one. Raises InvalidField if none fits."""
    if sys.platform == "darwin":
        raise InvalidField("build", "is not needed on a Mac: the default one uses Metal on Apple Silicon")
    if (nvidia := nvidia_driver()) is not None:
        return _cuda_build(*nvidia)
    if rocm := rocm_version(environment, root):
        build = next((name for name in _ROCM_TARGETS if name.startswith(f"rocm-{rocm.partition('.')[0]}.")), "")
        targets = _amd_targets(environment, root)
        if build and (not targets or targets.intersection(_ROCM_TARGETS[build])):
            return build, f"ROCm {rocm}"
        if targets:
            newer = "; with ROCm 7, there is one" if targets.intersection(_ROCM_TARGETS["rocm-7.2.4"]) else ""
            return "vulkan", f"an AMD GPU ({', '.join(sorted(targets))}) that no build for ROCm {rocm} supports{newer}"
    if environment.get("VK_DRIVER_FILES") or environment.get("VK_ICD_FILENAMES") or any((root / "dev/dri").glob("renderD*")):
        return "vulkan", "a GPU without CUDA or ROCm"
    raise InvalidField("build", f"cannot be chosen: no GPU driver was found. Install one, or name a --build: {', '.join(BUILDS)}")


def _cuda_build(driver: int, capabilities: list[Capability]) -> tuple[str, str]:
    seen = describe_nvidia(driver, capabilities)
    builds = [name for name, build in _CUDA_BUILDS.items() if all(build.runs_on(driver, each) for each in capabilities)]
    if builds:
        return builds[-1 if _GB10 in capabilities else 0], seen
    can_update = min(capabilities) >= _CUDA_BUILDS["cu128"].compiled_from
    fix = "update the driver to 570 or later (CUDA 12.8), or use --build vulkan" if can_update else "use --build vulkan"
    raise InvalidField("build", f"cannot be chosen: no CUDA build can compute with {seen}; {fix}")


def describe_nvidia(driver: int, capabilities: list[Capability]) -> str:
    """Describe what `nvidia_driver` returns."""
    levels = " and ".join(f"{major}.{minor}" for major, minor in sorted(set(capabilities)))
    return f"an NVIDIA driver for CUDA {driver // 1000}.{driver % 1000 // 10} and compute capability {levels}"


def nvidia_driver() -> tuple[int, list[Capability]] | None:
    """Return the driver's CUDA version, such as 12080, and the compute capability of each of its GPUs."""
    with suppress(pynvml.NVMLError):
        pynvml.nvmlInit()
        if handles := [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(pynvml.nvmlDeviceGetCount())]:
            return pynvml.nvmlSystemGetCudaDriverVersion(), [tuple(pynvml.nvmlDeviceGetCudaComputeCapability(each)) for each in handles]
    return None


def rocm_version(environment: Mapping[str, str], root: Path = Path("/")) -> str:
    """Return the version of the installed ROCm, or ""."""
    with suppress(OSError, ValueError):
        return Path(environment.get("ROCM_PATH") or root / "opt/rocm", ".info/version").read_text().strip()[:20]
    return ""


def _amd_targets(environment: Mapping[str, str], root: Path) -> set[str]:
    """Return the instruction sets that ROCm takes the AMD GPUs for, such as gfx1100."""
    if forced := re.fullmatch(r"(\d+)\.(\d+)\.(\d+)", environment.get("HSA_OVERRIDE_GFX_VERSION", "")):
        return {f"gfx{int(forced[1])}{int(forced[2]):x}{int(forced[3]):x}"}
    versions = set()
    for properties in (root / "sys/class/kfd/kfd/topology/nodes").glob("*/properties"):
        with suppress(OSError):
            versions |= set(map(int, re.findall(r"^gfx_target_version (\d+)", properties.read_text(), re.MULTILINE)))
    return {f"gfx{each // 10_000}{each // 100 % 100:x}{each % 100:x}" for each in versions if each}  # a CPU has 0
