"""The times and sizes of a vLLM server's start, sleep and wake. Roost and its rivals get the same ones.

Measured values are those of vLLM 0.36 with 16.4 GB of weights on an H200; see "On a real GPU" in docs/reference/benchmarks.md.
"""

from dataclasses import dataclass
from typing import Final

from roost.worker.core.cache.sleep import PARKED_FACTOR, PINNED_FACTOR


@dataclass(frozen=True, slots=True)
class Physics:
    """The physical constants, each with its source."""

    start_s: float = 30.0  # published, with the next: NVIDIA's 52-62 s for 1.5-30 GB on a B200
    start_bytes_per_s: float = 1e9 / 1.4
    stop_s: float = 1.0  # assumed
    sleep_s: float = 0.12  # measured, once the weights are written
    ram_bytes_per_s: float = 29e9  # measured: a wake from the page cache
    disk_bytes_per_s: float = 2.8e9  # measured. A machine has one disk, which its servers share
    write_bytes_per_s: float = 2.2e9  # measured: a server's first sleep, to a file or to RAM
    own_bytes_per_s: float = 39e9  # measured: each later sleep and wake by vLLM's own copy in RAM
    pinned_factor: float = PINNED_FACTOR  # published: that copy over the weights. The server keeps it after a wake
    park_s: float = 1.3  # measured
    unpark_s: float = 0.45  # measured
    residue_bytes: int = 2_300_000_000  # measured: what a sleeper keeps of its GPU
    parked_factor: float = PARKED_FACTOR  # measured: the RAM that parking takes, over that residue
    process_bytes: int = 3_800_000_000  # measured: a server's RAM, awake or asleep
    system_bytes: int = 4_000_000_000  # assumed: a machine's RAM that neither servers nor their files get

    def load_s(self, weights_bytes: float) -> float:
        """Return the time of a start."""
        return self.start_s + weights_bytes / self.start_bytes_per_s


MEASURED: Final = Physics()
