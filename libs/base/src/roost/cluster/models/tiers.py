"""Types that describe where a model's weights are (such as in memory, on disk or on the hub), which sets its cold start time."""

import enum
from collections.abc import Mapping
from typing import Final, NamedTuple

from roost.cluster.memory.pools import Footprint
from roost.cluster.replica import ModelOrReplica

MAX_STORED_MODELS: Final = 10_000  # per report; as many as a catalogue has
# Assumed until a worker has measured its own.
HUB_BYTES_PER_S: Final = 50e6
PEER_BYTES_PER_S: Final = 110e6  # 1 Gbit/s
WAKE_BYTES_PER_S: Final = 7e9  # vLLM wakes Qwen3-8B, 16 GB, in 2.2 s
EXTERNAL: Final = "external"  # shown in place of a tier for a model on an external server


class StorageTier(enum.Enum):
    """Where a model's weights are for one worker (such as in memory, on disk or on the hub), ordered from fastest to slowest to load."""

    READY = "ready"  # in memory and serving
    ASLEEP = "asleep"  # its process is alive, with the weights in host memory
    DISK = "disk"
    FETCHING = "fetching"  # being downloaded, copied or converted
    PEER = "peer"  # on another worker's disk
    HUB = "hub"  # to be downloaded or built


class StoredModel(NamedTuple):
    """A worker's record of a model that it has in sleep mode, on disk, downloading, or loaded as a LoRA adapter.

    - ASLEEP: `size_bytes` and `footprint` are the memory that the sleeping process keeps. Any load may evict it.
    - DISK: the model's files, `size_bytes` in total, have been downloaded.
    - FETCHING: `done_bytes` of `size_bytes` (0: unknown) have arrived. The model holds no memory yet, although it is reported as loading.
    - READY: an adapter that is loaded into its base model.
    """

    tier: StorageTier
    size_bytes: int = 0
    done_bytes: int = 0
    footprint: Footprint | None = None


class FetchRates(NamedTuple):
    """A worker's measured speeds, in bytes per second, of downloading models from the hub and of copying them from other workers."""

    hub_bytes_per_s: float = HUB_BYTES_PER_S
    peer_bytes_per_s: float = PEER_BYTES_PER_S


NOTHING_STORED: Final[Mapping[ModelOrReplica, StoredModel]] = frozendict()
UNMEASURED_RATES: Final = FetchRates()
