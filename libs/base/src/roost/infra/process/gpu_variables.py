"""The environment variables with which users choose and configure GPUs."""

from typing import Final

GPU_PREFIXES: Final = (
    *("GGML_", "CUDA_", "NVIDIA_", "HIP_", "ROCR_", "ROCM_", "HSA_", "AMD_", "GPU_"),
    *("VK_", "MESA_", "ONEAPI_", "SYCL_", "ZE_", "UR_", "MTL_", "METAL_"),
)
