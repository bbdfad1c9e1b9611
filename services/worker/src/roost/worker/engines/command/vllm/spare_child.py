"""The spare process: `spare_child.py SCRIPT SOCKET`. It imports vLLM, and then becomes a server on request.

1. It writes one byte to the file descriptor SOCKET once the imports are done.
2. It reads one line of JSON from it, with the server's arguments and API key.
3. It runs vLLM's console script, SCRIPT, and lets vLLM fork its engine where that is safe.

It runs as a script in vLLM's own Python, which lacks Roost. All that Roost assumes about vLLM's internals is in this file. It imports
those modules that the installed version has. If the imports or a start from the spare fail, the worker starts vLLM plainly.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import json
import os
import runpy
import select
import sys
from importlib import import_module, metadata
from multiprocessing import resource_tracker
from pathlib import Path

KEY = "VLLM_API_KEY"
KEY_TO_COME = "to-come"  # the value of KEY at the start. Any other was set by a wrapper script, and stays
METHOD = "VLLM_WORKER_MULTIPROC_METHOD"
_COMMANDS = ("main", "serve", "openai", "launch", "benchmark.main", "collect_env", "download_kernels", "preload", "run_batch", "snapshot")
_MODULES = (
    *(f"vllm.entrypoints.cli.{name}" for name in _COMMANDS),
    "vllm.v1.engine.async_llm",
    "vllm.v1.engine.core",
    "vllm.v1.core.sched.scheduler",
    "vllm.model_executor.model_loader",
    "vllm.model_executor.models.llama",  # imports the layers that most architectures use
    "transformers.models.auto.tokenization_auto",
)
_ROCM_FILE = "/dev/kfd"  # ROCm opens it when it initialises
_CUDA_LIBRARY = "libcuda.so.1"
_CUDA_NOT_INITIALISED = 3
_NEEDS_SPAWN = (
    "whisper",
    "torch_shm",
)  # in the arguments; see vllm/config/vllm.py. vLLM itself reverts to spawn on WSL and for --numa-bind


def preload() -> None:
    """Import what a server's processes would import. Exit if that has touched a GPU."""
    gc.disable()
    for name in _MODULES:
        import_if_present(name)
    if (platform := import_module("vllm.platforms").current_platform).is_cpu():
        import_if_present("vllm.v1.worker.cpu_worker")
        # A worker does this first of all. It scans every module, and fails on Numba's, which a fork inherits if LMCache is in use.
        if hasattr(platform, "register_triton_kernel_overrides"):
            platform.register_triton_kernel_overrides()
            platform.register_triton_kernel_overrides = lambda: None
    elif platform.is_cuda():
        import_if_present("vllm.v1.worker.gpu_worker")
    gc.freeze()  # or a collection would copy the pages that the forks share
    gc.enable()
    if has_touched_gpu():
        sys.exit("importing vLLM has initialised the GPU, so a spare would hold GPU memory")


def import_if_present(name: str) -> None:
    """Import a module, unless this version lacks it. One that exists and cannot be imported is an error."""
    try:
        import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise


def has_touched_gpu() -> bool:
    """Return whether PyTorch, or a library that calls the driver itself, has initialised a GPU."""
    opened = []
    for link in Path("/proc/self/fd").glob("*"):
        with contextlib.suppress(OSError):
            opened.append(str(link.readlink()))
    return bool(import_module("torch").cuda.is_initialized()) or _ROCM_FILE in opened or has_initialised_cuda()


def has_initialised_cuda() -> bool:
    """Ask the driver, if it is loaded. Its open files say nothing, since PyTorch's count of the GPUs through NVML opens them too."""
    try:
        driver = ctypes.CDLL(_CUDA_LIBRARY, os.RTLD_NOLOAD)
    except OSError:
        return False
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != _CUDA_NOT_INITIALISED)


def allow_fork(arguments: list[str], *, has_own_method: bool) -> None:
    """Have vLLM fork its engine, which then needs no imports of its own."""
    if has_own_method or any(word in " ".join(arguments).lower() for word in _NEEDS_SPAWN):
        return
    resource_tracker.ensure_running()  # as for spawn. vLLM kills an engine's own tracker, whose files in /dev/shm would then stay
    platform = import_module("vllm.platforms").current_platform
    if platform.is_cuda():
        os.environ[METHOD] = "fork"
    # To bind threads, the CPU platform needs a new process with other variables. It therefore overwrites METHOD in any case.
    elif platform.is_cpu() and os.environ.get("VLLM_CPU_OMP_THREADS_BIND") == "nobind":
        import_module("vllm.envs").environment_variables[METHOD] = lambda: "fork"


def main() -> None:
    """Prepare, wait for the worker's request, and serve."""
    script, socket, environment = sys.argv[1], int(sys.argv[2]), dict(os.environ)
    if sys.path[0] == str(Path(__file__).resolve().parent):
        sys.path[0] = str(Path(script).resolve().parent)
    packages = Path(str(metadata.distribution("vllm").locate_file("")))
    installed_ns = packages.stat().st_mtime_ns
    preload()
    os.write(socket, b".")
    select.select([socket], [], [])
    if packages.stat().st_mtime_ns != installed_ns:  # an upgrade would mix old modules with new ones
        os.execve(sys.executable, sys.orig_argv, environment)  # noqa: S606
    with open(socket, "rb") as channel:
        request = json.loads(channel.readline())
    if os.environ.get(KEY) == KEY_TO_COME:
        os.environ[KEY] = request["key"]
    allow_fork(request["arguments"], has_own_method=METHOD in environment)
    sys.argv = [script, *request["arguments"]]
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    main()
