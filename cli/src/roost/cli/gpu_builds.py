"""Choose the build of llama.cpp (xllamacpp) for this machine's GPU driver."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cluster.errors import InvalidField

INDEX: Final = "https://xorbitsai.github.io/xllamacpp/whl"
BUILDS: Final[Mapping[str, tuple[str, ...]]] = {  # with the wheels that each needs from the usual index
    "cu128": ("nvidia-cuda-runtime-cu12>=12.8,<13", "nvidia-cublas-cu12>=12.8,<13"),
    "cu132": ("nvidia-cuda-runtime>=13.2,<14", "nvidia-cublas>=13.2,<14"),
    "rocm-6.4.1": (),
    "rocm-7.2.4": (),
    "vulkan": (),
}
CUDA_13_CAPABILITY: Final = (7, 5)  # CUDA 13 has dropped older GPUs


def choose_build(environment: Mapping[str, str], root: Path = Path("/")) -> tuple[str, str]:
    """Return the build for this machine, and what shows that it is the right one. Raises InvalidField if none fits."""
    if sys.platform == "darwin":
        raise InvalidField("build", "is not needed on a Mac: the default one uses Metal on Apple Silicon")
    if (nvidia := _nvidia_driver()) is not None:
        version, capability = nvidia
        seen = f"an NVIDIA driver for CUDA {version // 1000}.{version % 1000 // 10}"
        if version < 12_000:
            raise InvalidField("build", f"cannot be chosen: this machine has {seen}; update it for CUDA 12 or later, or use --build vulkan")
        return "cu132" if version >= 13_020 and capability >= CUDA_13_CAPABILITY else "cu128", seen
    with suppress(OSError, ValueError):
        rocm = Path(environment.get("ROCM_PATH") or root / "opt/rocm", ".info/version").read_text().strip()
        if build := next((name for name in BUILDS if name.startswith(f"rocm-{rocm.partition('.')[0]}.")), ""):
            return build, f"ROCm {rocm[:20]}"
    if environment.get("VK_DRIVER_FILES") or any((root / "dev/dri").glob("renderD*")):
        return "vulkan", "a GPU without CUDA or ROCm"
    raise InvalidField("build", f"cannot be chosen: no GPU driver was found. Install one, or name a --build: {', '.join(BUILDS)}")


def _nvidia_driver() -> tuple[int, tuple[int, int]] | None:
    """Return the driver's CUDA version, such as 12080, and the lowest compute capability of its GPUs."""
    import pynvml  # noqa: PLC0415 - comes with the worker's extra

    with suppress(pynvml.NVMLError):
        pynvml.nvmlInit()
        if handles := [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(pynvml.nvmlDeviceGetCount())]:
            return pynvml.nvmlSystemGetCudaDriverVersion(), min(tuple(pynvml.nvmlDeviceGetCudaComputeCapability(each)) for each in handles)
    return None
