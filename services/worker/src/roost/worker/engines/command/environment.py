"""Choose which of the worker's environment variables a model's server inherits. No IO.

A secret may have any name, so a server gets only the families of variables that runtimes, drivers and compilers read, and those that its
entry names.
"""

import re
from collections.abc import Collection, Mapping
from typing import Final

from roost.cluster.model_spec import ModelSpec
from roost.worker.engines.command.command_line import CommandLine, preset_of, uses_store
from roost.worker.engines.process.sandbox import filter_environment, is_secret_name

_NAMES: Final = frozenset(
    {"LOGNAME", "SHELL", "TMP", "TEMP", "HOSTNAME", "NO_COLOR", "DO_NOT_TRACK", "DBUS_SESSION_BUS_ADDRESS"}
    | {"HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"}
    | {"CC", "CXX", "CPP", "AR", "AS", "LD", "CFLAGS", "CXXFLAGS", "CPPFLAGS", "LDFLAGS", "CPATH", "LIBRARY_PATH", "MAX_JOBS", "SDKROOT"}
    | {"C_INCLUDE_PATH", "CPLUS_INCLUDE_PATH", "PKG_CONFIG_PATH", "CUDACXX", "CUDAHOSTCXX", "MKLROOT", "JAVA_HOME", "NODE_PATH"}
)
_PREFIXES: Final = (
    # Servers and their libraries:
    *("VLLM_", "SGLANG_", "SGL_", "LMCACHE_", "WHISPER_", "OLLAMA_", "MLSERVER_", "MLX_", "RAY_", "TRTLLM_", "TLLM_", "ORT_"),
    *("HF_", "HUGGINGFACE_", "TRANSFORMERS_", "TOKENIZERS_", "SAFETENSORS_", "SENTENCE_TRANSFORMERS_", "TIKTOKEN_", "MODELSCOPE_"),
    *("TORCH", "PYTORCH_", "TRITON_", "FLASHINFER_", "FLASH_ATTENTION_", "XFORMERS_", "DG_", "CUTE_", "OUTLINES_", "XGRAMMAR_"),
    *("NUMBA_", "NUMEXPR_", "RAYON_", "CUPY_", "JAX_", "XLA_", "BNB_", "DNNL_", "ONEDNN_", "TCMALLOC_", "VECLIB_"),
    *("TVM_FFI_", "TILELANG_", "MOONCAKE_", "RUNAI_STREAMER_"),
    # Accelerators and their interconnects:
    *("NV_", "NVCC_", "NVTE_", "NVSHMEM_", "CUBLAS", "CUDNN_", "CUFILE_", "NCCL_", "RCCL_", "GLOO_", "UCX_", "NIXL_", "FI_", "OMPI_"),
    *("MIOPEN_", "ROCBLAS_", "HIPBLASLT_", "AITER_", "CCL_", "I_MPI_", "OCL_", "ZES_", "TPU_", "PJRT_", "NEURON_", "HABANA_", "PT_HPU_"),
    *("ASCEND_", "HCCL_", "MUSA_", "OPENVINO_", "__NV_", "__GL", "XPU_", "EP_", "RADV_", "MVK_", "DRI_PRIME"),
    # Tools that build or start a server:
    *("SSL_CERT_", "CMAKE_", "CCACHE_", "UV_", "PYENV_", "MAMBA_", "DOCKER_", "CONTAINER_", "CONTAINERS_", "APPTAINER_", "SINGULARITY_"),
)
_HUB_TOKENS: Final = frozenset({"HF_TOKEN", "HF_TOKEN_PATH", "HUGGING_FACE_HUB_TOKEN", "MODELSCOPE_API_TOKEN"})
_HUB_ARGUMENT: Final = re.compile(r"""(?:^|[\s="'])(?:\w[\w.-]*/\w[\w.:@-]*|-hf\w*|--hf-repo\S*)(?:$|[\s="'])""")  # as ORG/REPO
_WORD: Final = re.compile(r"[A-Za-z_]\w*")
_REFERENCE: Final = re.compile(r"\$\{(\w+)\}")


def server_environment(spec: ModelSpec, line: CommandLine, worker: Mapping[str, str], key_variables: Collection[str]) -> dict[str, str]:
    """Return the variables of a model's server: those that it needs of the `worker`'s, and then its own.

    `key_variables` are the names that hold models' API keys.
    """
    available = {name: value for name, value in worker.items() if not name.startswith("ROOST_")}
    general = {name for name in available if name.upper() in _NAMES or name.startswith(_PREFIXES)} | filter_environment(available).keys()
    needed = {name for name in general if not is_secret_name(name)} - set(key_variables)
    if _downloads_from_hub(spec):
        needed |= _HUB_TOKENS
    if not spec.is_confined:  # as in `docker run -e NAME` or `sh -c "$NAME"`
        needed.update(_WORD.findall(" ".join((*spec.command, *spec.stop_command))), [str(spec.options.get("api_key_env", ""))])
    environment = {name: value for name, value in available.items() if name in needed}
    for name, value in line.env.items():
        reference = _REFERENCE.fullmatch(value) if f"env.{name}" in spec.options else None
        if reference is None:
            environment[name] = value
        elif reference[1] in available:
            environment[name] = available[reference[1]]
    return environment


def _downloads_from_hub(spec: ModelSpec) -> bool:
    """Return whether the server gets a repository's name, as its source, among its arguments, or perhaps for an adapter."""
    if (spec.source and not uses_store(spec)) or (spec.has_adapters and preset_of(spec).adapters):
        return True
    return any(_HUB_ARGUMENT.search(word) for word in (*spec.command[1:], *spec.args))
