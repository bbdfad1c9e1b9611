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
DISK_BYTES_PER_S: Final = 2e9  # a wake from the disk of a machine with an H200
EXTERNAL: Final = "external"  # shown in place of a tier for a model on an external server


class StorageTier(enum.Enum):
    """Where a model's weights are for one worker (such as in memory, on disk or on the hub), ordered from fastest to slowest to load."""

    READY = "ready"  # in memory and serving
    ASLEEP = "asleep"  # its process is alive, and its weights have left the GPU
    GOING_TO_SLEEP = "going_to_sleep"  # evicted, and finishing its requests or freeing its memory
    DISK = "disk"
    FETCHING = "fetching"  # being downloaded, copied or converted
    PEER = "peer"  # on another worker's disk
    HUB = "hub"  # to be downloaded or built


class WeightsPlace(enum.Enum):
    """Where a sleeping server's weights are, from the fastest wake to the slowest."""

    RAM = "ram"  # in its own process
    PAGE_CACHE = "page_cache"  # in a file, most of which is cached
    DISK = "disk"  # in a file


class Sleeper(NamedTuple):
    """What a worker reports about a sleeping server. The defaults also describe those of workers that report none of this.

    - `file_bytes`: the size of its weights' file; 0 without one.
    - `is_parked`: the GPU's driver has checkpointed it, so it holds no GPU memory.
    - `can_move`: it is parked, and may wake on another GPU.
    - `wake_s`: the expected seconds from asleep to ready; 0.0 if not stated.
    """

    weights_in: WeightsPlace = WeightsPlace.RAM
    file_bytes: int = 0
    is_parked: bool = False
    can_move: bool = False
    wake_s: float = 0.0


PLAIN_SLEEPER: Final = Sleeper()


class StoredModel(NamedTuple):
    """A worker's record of a model that it has in sleep mode, on disk, downloading, or loaded as a LoRA adapter.

    - ASLEEP: `size_bytes` and `footprint` are the memory that the sleeping process keeps, and `sleeper` has the rest.
    - GOING_TO_SLEEP: only the GPUs in `footprint` and the wake time count. Schedulers price it as a sleeper.
    - DISK: the model's files, `size_bytes` in total, have been downloaded.
    - FETCHING: `done_bytes` of `size_bytes` (0: unknown) have arrived. The model holds no memory yet, although it is reported as loading.
    - READY: an adapter that is loaded into its base model.
    """

    tier: StorageTier
    size_bytes: int = 0
    done_bytes: int = 0
    footprint: Footprint | None = None
    sleeper: Sleeper = PLAIN_SLEEPER


class FetchRates(NamedTuple):
    """A worker's measured speeds, in bytes per second, of downloading models from the hub and of copying them from other workers."""

    hub_bytes_per_s: float = HUB_BYTES_PER_S
    peer_bytes_per_s: float = PEER_BYTES_PER_S


NOTHING_STORED: Final[Mapping[ModelOrReplica, StoredModel]] = frozendict()
UNMEASURED_RATES: Final = FetchRates()
