"""Find out whether a new process can open a GPU. The processes that already have one, such as the worker's NVML, prove nothing."""

import asyncio
import subprocess
import sys
from collections.abc import Mapping

from roost.worker.engines.process.sandbox import filter_environment
from roost.worker.gpu import cuda_child
from roost.worker.gpu.devices import GpuUnreadable
from roost.worker.gpu.ggml import TIMEOUT_S, GgmlReader


async def ask_llama_cpp(environment: Mapping[str, str], *, with_unified: bool) -> str:
    """Return why the built-in llama.cpp gets no GPU with these variables, or "" if it gets one.

    Raises GpuUnreadable if its process crashes or is too slow, without a message from the driver.
    """
    ggml = GgmlReader(environment)
    try:
        if await ggml.count(with_unified=with_unified):
            return ""
    except GpuUnreadable:
        if not ggml.driver_error:
            raise
    finally:
        await ggml.close()
    return ggml.driver_error or "llama.cpp finds no GPU"


async def ask_cuda(environment: Mapping[str, str], *, opens_context: bool = False) -> str | None:
    """Return why CUDA gets no GPU with these variables, "" if it gets one, or None if the driver cannot be asked.

    `opens_context` is the stricter check. It briefly takes memory on each GPU, which would mislead a vLLM that is starting there.
    """
    command, variables = [sys.executable, "-P", cuda_child.__file__], filter_environment(environment)
    if opens_context:
        command.append(cuda_child.OPEN_CONTEXT)
    try:
        result = await asyncio.to_thread(
            subprocess.run, command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        return f"CUDA did not respond within {TIMEOUT_S:g} s"
    except OSError:
        return None
    return None if result.returncode else result.stdout.decode(errors="replace")
