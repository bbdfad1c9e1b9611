"""Evaluate the measurements of `roost doctor --gpu`. No IO."""

import enum
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from roost.cli.doctor.findings import Finding, FindingSeverity, broken, warning
from roost.cluster.sizes import format_size

TOLERANCE: Final = 0.05  # of a model's memory
MAX_OVERCOUNT: Final = 1.5  # the count includes buffers that only long prompts fill
MIN_USE: Final = 0.02  # of the estimate; a model that takes less is not on the GPU
NO_SPARE_FIX: Final = "start the worker with --no-vllm-spare, or set ROOST_WORKER_VLLM_SPARE=false"
_IDLE_GPU: Final = "stop other programs that use the GPU and try again"


class LocalGpu(NamedTuple):
    """One GPU of this machine, with its total and used memory.

    `total_bytes` and `used_bytes` are None for an integrated GPU. `used_bytes` is also None if it cannot be read.
    """

    name: str
    device: str
    total_bytes: int | None
    used_bytes: int | None

    def __str__(self) -> str:
        total = "shares the host's memory" if self.total_bytes is None else format_size(self.total_bytes)
        return f"{self.name}: {self.device}, {total}" + ("" if self.used_bytes is None else f", {format_size(self.used_bytes)} in use")


@dataclass(frozen=True, slots=True)
class TrialLoad:
    """The GPU memory that `roost doctor --gpu` measured while it loaded, ran and unloaded a model once.

    If the model spans several GPUs, the sizes are those of the fullest one.
    """

    load_s: float
    tokens: int
    gpus: tuple[str, ...] = ()  # empty with unified memory
    estimated_bytes: int = 0  # the worker's figure before loading
    counted_bytes: int = 0  # the worker's figure after generating
    measured_bytes: int = 0  # the rise in used memory that the driver reported
    left_bytes: int = 0  # the part of that rise that remained after unloading
    elsewhere_bytes: int = 0  # the largest rise on any other GPU
    noise_bytes: int = 0  # changes up to this size are attributed to other programs
    text: str = ""  # generated at temperature 0
    is_from_spare: bool = False
    token_ids: tuple[int, ...] = ()

    @property
    def slack_bytes(self) -> float:
        """The tolerance for comparing GPU memory sizes: differences up to this many bytes are treated as measurement noise."""
        return max(self.noise_bytes, TOLERANCE * self.measured_bytes)


class SleepStep(enum.Enum):
    """A kind of wake."""

    RAM = "wake from RAM"
    DISK = "wake from disk"
    PARK = "wake when parked"
    MOVE = "wake on another GPU"


@dataclass(frozen=True, slots=True)
class TrialStep:
    """The result of one kind of wake. `sleep_s` includes the parking, and `wake_s` the restore. `why` explains any state but "on"."""

    step: SleepStep
    state: Literal["on", "off", "failed", "untested"]
    sleep_s: float = 0.0
    wake_s: float = 0.0
    why: str = ""

    def __str__(self) -> str:
        detail = self.why or f"sleep {self.sleep_s:.2f} s, wake {self.wake_s:.2f} s, the same text"
        return f"{self.step.value}: {self.state}; {detail}"


@dataclass(slots=True)
class GpuTrial:
    """What `roost doctor --gpu` has found so far."""

    model: str
    gpus: list[LocalGpu]
    findings: list[Finding]
    loads: list[TrialLoad] = field(default_factory=list)
    steps: list[TrialStep] = field(default_factory=list)  # empty for the built-in llama.cpp
    compared_tokens: int = 0  # of the model's, that the CPU agrees with

    @property
    def has_passed(self) -> bool:
        return not any(each.severity is FindingSeverity.BROKEN for each in self.findings)

    @property
    def verdict(self) -> str:
        if not self.has_passed:
            return "GPU check failed"
        if not any(load.gpus for load in self.loads):
            return f"GPU check passed: {self.model} loads and responds. The GPU shares the host's memory, so memory was not compared."
        return f"GPU check passed: {self.model} runs on the GPU, Roost counts all of its memory, and unloading frees it"


def bug_report(trial: GpuTrial, machine: Sequence[str]) -> list[str]:
    """Return the lines that a user can paste into a bug report. `machine` describes the software."""
    lines = [*machine, *map(str, trial.gpus), f"model: {trial.model}"]
    for load in trial.loads:
        sizes = (format_size(each) for each in (load.estimated_bytes, load.counted_bytes, load.measured_bytes, load.left_bytes))
        memory = "; estimated {}, counted {}, measured {}, not freed {}".format(*sizes) if load.gpus else ""
        lines.append(f"load: {load.load_s:.1f} s, {load.tokens} tokens{memory}")
    lines += map(str, trial.steps)
    if trial.compared_tokens:
        lines.append(f"the CPU agrees with all {trial.compared_tokens} tokens")
    return [*lines, *(f"{each.severity.value}: {each.problem}" for each in trial.findings), trial.verdict]


def check_spare(model: str, plain: TrialLoad, spare: TrialLoad) -> Iterator[Finding]:
    """Yield the problems of a vLLM model's start from a spare, compared with a plain start."""
    if spare.text != plain.text:
        yield broken(f"{model} generates {spare.text!r} after a start from a spare, but {plain.text!r} after a plain one", NO_SPARE_FIX)
    elif spare.load_s >= plain.load_s:
        yield warning(f"{model} starts in {spare.load_s:.1f} s from a spare, and in {plain.load_s:.1f} s without", NO_SPARE_FIX)


def check_load(model: str, load: TrialLoad) -> Iterator[Finding]:
    """Yield the GPU memory problems found in the measurements of one test load of a model."""
    if not load.gpus:
        return
    names, counted, measured = ", ".join(load.gpus), format_size(load.counted_bytes), format_size(load.measured_bytes)
    slack = load.slack_bytes
    if load.elsewhere_bytes > slack:
        problem = f"{model} was placed on {names}, but another GPU gained {format_size(load.elsewhere_bytes)}"
        yield broken(problem, f"on NVIDIA GPUs, use a CUDA build and not a Vulkan build; or {_IDLE_GPU}")
    if load.measured_bytes <= MIN_USE * load.estimated_bytes:
        problem = f"{model} is counted for {counted} on {names}, but takes only {measured} there"
        yield broken(problem, "check that its server is a GPU build, or give its entry `gpus = 0`")
        return
    if load.measured_bytes > load.counted_bytes + slack:
        problem = f"Roost counts {counted} for {model} on {names}, but it takes {measured}, so other models may run out of memory"
        yield broken(problem, f"{_IDLE_GPU}; if the gap stays, lower the worker's --gpu-share")
    elif load.counted_bytes > MAX_OVERCOUNT * load.measured_bytes + slack:
        problem = f"Roost counts {counted} for {model} on {names}, but it takes only {measured}, so fewer models fit than could"
        yield warning(problem, "this is safe; try a model of the size that you will serve")
    if load.measured_bytes > load.estimated_bytes + slack:
        problem = f"Roost estimated {format_size(load.estimated_bytes)} for {model}, but it takes {measured}"
        yield warning(problem, "its first load on a full GPU may need a retry; a lower --gpu-share leaves room")
    if load.left_bytes > slack:
        problem = f"{format_size(load.left_bytes)} of {measured} is still in use on {names} after unloading {model}"
        yield broken(problem, f"look for a leftover process with nvidia-smi or rocm-smi; or {_IDLE_GPU}")
