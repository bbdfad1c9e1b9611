"""What an engine reports about a load: its memory before it allocates any, and the GPUs that it got."""

import json
from typing import NamedTuple, Protocol, runtime_checkable

from roost.cluster.errors import ModelLoadFailed


class DeviceSizes(NamedTuple):
    """A model's bytes on one device."""

    weights: int
    kv_cache: int
    buffers: int


SizeReport = tuple[DeviceSizes, ...]
"""The sizes on each of a model's GPUs, and then in RAM. A projector, a draft model and an MTP head's own context are left out."""


class SizesExceedLimits(ModelLoadFailed):
    """A load has not begun, because the engine's `report` is above the `size_limits` of its spec."""

    def __init__(self, name: str, report: SizeReport) -> None:
        super().__init__(name, "it needs more memory than was planned")
        self.report = report


@runtime_checkable
class ReportsSizes(Protocol):
    """A loaded model whose engine may have reported its sizes."""

    @property
    def size_report(self) -> SizeReport:
        """The report, or () if there is none."""


@runtime_checkable
class ReportsGpus(Protocol):
    """A loaded model whose engine has said which devices it got."""

    @property
    def gpu_count(self) -> int:
        """The number of GPUs that its process has for its layers."""


def parse_sizes(text: str) -> SizeReport:
    """Read a report as a child process sends it."""
    return tuple(DeviceSizes(*each) for each in json.loads(text))
