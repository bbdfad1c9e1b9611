"""Read from a server's own command line how it divides a model between GPUs and host RAM. No IO.

The command is searched as text, so that flags inside `bash -c "..."` count too.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

# llama.cpp's. It spreads a model over all the GPUs that it sees, and keeps in RAM what does not fit or is told to stay there.
_LLAMA: Final = r"llama[-_.]?(?:server|cpp)|llamafile|koboldcpp|\sLLAMA_ARG_"
_LAYERS: Final = "-ngl|--gpu-layers|--n-gpu-layers|LLAMA_ARG_N_GPU_LAYERS"
_SPLIT: Final = "-ts|--tensor-split|LLAMA_ARG_TENSOR_SPLIT"
_SPLIT_MODE: Final = "-sm|--split-mode|LLAMA_ARG_SPLIT_MODE"
_MAIN_GPU: Final = "-mg|--main-gpu|LLAMA_ARG_MAIN_GPU"
_DEVICES: Final = "-dev|--device|-devd|--device-draft|LLAMA_ARG_DEVICE"
_TENSORS: Final = "-ot|--override-tensor"
_EXPERTS: Final = "-cmoe|--cpu-moe|-ncmoe|--n-cpu-moe"
# vLLM's and SGLang's. The number of GPUs is the product.
_PARALLEL: Final = (
    "-tp|--tp|--tp-size|--tensor-parallel-size",
    "-pp|--pp-size|--pipeline-parallel-size",
    "-dp|--dp|--dp-size|--data-parallel-size",
)
_OFFLOAD: Final = "--cpu-offload-gb"
_DEVICE_NUMBER: Final = re.compile(r"(?:CUDA|ROCm|Vulkan|SYCL)(\d{1,2})")


@dataclass(frozen=True, slots=True)
class GpuFlags:
    """What a command says about GPUs.

    - `gpus`: how many the server must see; 0 if the command does not say.
    - `is_llama`: the server is llama.cpp, which can use any number of GPUs.
    - `wants_all`: it is told to split the model, but not over how many GPUs.
    - `is_single`: it is told not to split the model.
    - `may_spill`: weights may stay in RAM.
    - `is_on_cpu`: it is told to use no GPU.
    - `has_tensor_size`, `stages`: it names its tensor-parallel size; the length of its pipeline.
    """

    gpus: int = 0
    is_llama: bool = False
    wants_all: bool = False
    is_single: bool = False
    may_spill: bool = False
    is_on_cpu: bool = False
    has_tensor_size: bool = False
    stages: int = 1


def parallel_flags_of(args: Sequence[str]) -> GpuFlags:
    """Read the sizes of parallelism in the arguments that an entry adds to the vLLM or SGLang preset."""
    words = [word for word in args if " " not in word]  # others are values, such as a template
    flags = gpu_flags_of(" ".join(["", *[word for word in words if not re.search(_LLAMA, word)]]))
    return GpuFlags() if flags.is_llama else replace(flags, may_spill=False)


@lru_cache(maxsize=1024)
def gpu_flags_of(command: str) -> GpuFlags:
    """Read the GPU flags in a command line, which may include variables as NAME=VALUE."""

    def values(flags: str) -> list[str]:
        return re.findall(rf"""(?<![^\s"'])(?:{flags.replace("-", "[-_]")})(?=[\s="']|$)(?=[\s="']*([^\s"']*))""", command)

    def last(flags: str) -> str:
        return (values(flags) or [""])[-1]

    def number(flags: str, default: int) -> int:
        return int(value) if re.fullmatch("[0-9]{1,4}", value := last(flags)) else default

    if not (re.search(_LLAMA, command) or values(f"{_LAYERS}|{_SPLIT}|{_SPLIT_MODE}|{_TENSORS}|{_EXPERTS}")):
        sizes = _PARALLEL[:2] if values("--enable-dp-attention") else _PARALLEL  # SGLang's copies then share the same GPUs
        gpus = math.prod(number(flags, 1) for flags in sizes)
        return GpuFlags(
            gpus if any(map(values, sizes)) else 0,
            may_spill=last(_OFFLOAD) not in ("", "0"),
            has_tensor_size=bool(values(_PARALLEL[0])),
            stages=max(1, number(_PARALLEL[1], 1)),
        )
    named = [int(index) + 1 for index in _DEVICE_NUMBER.findall(" ".join(values(f"{_DEVICES}|{_TENSORS}")))]
    shares = len(re.split("[,/]", split)) if (split := last(_SPLIT)) and "{" not in split else 0
    mode, main_gpu = last(_SPLIT_MODE), number(_MAIN_GPU, 0)
    return GpuFlags(
        gpus=max(shares, main_gpu + 1 if main_gpu else 0, *named),
        is_llama=True,
        wants_all=mode not in ("", "none") and not shares and not values(_DEVICES),
        is_single=mode == "none",
        may_spill=True,
        is_on_cpu=last(_LAYERS) == "0" or last("-dev|--device") == "none",
    )
