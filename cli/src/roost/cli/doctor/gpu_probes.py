"""List this machine's GPUs for `roost doctor`, using the worker's GPU discovery. Needs the `worker` pip extra."""

import os
import platform
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from importlib import metadata

from roost.cli.doctor.findings import Finding, FindingSeverity, warning
from roost.cli.doctor.gpu_findings import LocalGpu
from roost.cli.gpu_builds import describe_nvidia, nvidia_driver, rocm_version
from roost.cluster.gpu_status import GPU_LOST, remedy_for
from roost.infra.version import installed_version
from roost.worker.gpu.devices import GpuUnreadable
from roost.worker.gpu.discovery import CPU_BUILD, FoundGpus, find_gpus

INSTALL_FIX = "run `roost install-gpu`; see docs/models/gpus.md"


@asynccontextmanager
async def local_gpus() -> AsyncIterator[tuple[FoundGpus, list[LocalGpu], list[Finding]]]:
    """Detect this machine's GPUs. Yield the raw detection result, a summary of each GPU, and any warnings.

    The detection result includes a reader of GPU memory use, which stays open until the `async with` block ends.
    """
    found = await find_gpus(os.environ)
    problem = (
        "a GPU is visible, but llama.cpp is a CPU build, so GGUF models run on the CPU" if found.problem == CPU_BUILD else found.problem
    )
    if found.status.state == GPU_LOST:
        findings = [Finding(FindingSeverity.BROKEN, problem, remedy_for(found.status.problem))]
    else:
        findings = [warning(problem, remedy_for(problem) if problem.startswith("NVML") else INSTALL_FIX)] if problem else []
    if (reader := found.reader) is None:
        yield found, [LocalGpu("gpu", "integrated GPU", None, None)] if found.has_unified_memory else [], findings
        return
    try:
        used: list[int | None] = [None] * len(reader.cards)
        try:
            used = [reading.used_bytes for reading in await reader.read()]
        except GpuUnreadable as error:
            findings.append(unreadable(error, FindingSeverity.WARNING))
        gpus = [LocalGpu(card.name, card.device, card.total_bytes, each) for card, each in zip(reader.cards, used, strict=True)]
        yield found, gpus, findings
    finally:
        await reader.close()


def unreadable(error: GpuUnreadable, severity: FindingSeverity) -> Finding:
    return Finding(severity, f"the GPUs' memory cannot be read: {error}", "check the driver with nvidia-smi or rocm-smi")


def describe_software() -> list[str]:
    """Describe the versions that decide whether a GPU works."""
    engine = "is not installed"
    with suppress(metadata.PackageNotFoundError):
        engine = metadata.version("xllamacpp")
    lines = [f"Roost {installed_version()}, xllamacpp {engine}, Python {platform.python_version()}, {platform.platform()}"]
    if (nvidia := nvidia_driver()) is not None:
        lines.append(describe_nvidia(*nvidia))
    if rocm := rocm_version(os.environ):
        lines.append(f"ROCm {rocm}")
    return lines
