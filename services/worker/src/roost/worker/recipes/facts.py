"""What a worker knows of a model and of its machine. These values are immutable, and are all that a recipe depends on."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from roost.cluster.model_spec import AdapterFile, ModelSpec
from roost.cluster.models.auto_size import AutoSize
from roost.infra.gguf.header import Header
from roost.worker.checksums import FileVersion
from roost.worker.engines.command.families.hub_model import HubModel
from roost.worker.engines.context import MemoryUse
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.llama_layout import Correction, Placement, PlacementKind

Versions = Mapping[Path, FileVersion | None]  # None: the file is missing


@dataclass(frozen=True, slots=True)
class Machine:
    """A worker's limits for models, in bytes: host plus GPUs, and host alone. `gpus` is None without a GPU that has memory of its own."""

    total_bytes: int
    host_bytes: int
    gpus: GpuSpace | None = None
    has_unified_memory: bool = False  # a GPU shares host RAM
    hides_gpus: bool = False  # the worker must leave the machine's GPUs alone
    lost_gpus: int = 0  # how many of `gpus` new processes cannot open
    has_lost_all_gpus: bool = False
    fixed_bytes: int = 0  # of `host_bytes`, held by other workers' pinned models
    has_spare_cards: bool = False  # the cluster has whole GPUs, or CPU workers, for all of this worker's models
    unified_bytes: int = 0  # with unified memory, all of the host's RAM
    allows_sleep: bool = True

    @property
    def open_bytes(self) -> int:
        """The RAM that a server of unknown size takes."""
        return max(1, self.host_bytes - self.fixed_bytes)


@dataclass(frozen=True, slots=True)
class ReportedSizes:
    """How llama.cpp's own sizes for a model's loads have differed from the estimates.

    - `cache_factor`: on the estimate of the KV cache.
    - `host_buffers`: the least that its process counts as when it runs on the CPU.
    - `loads`: the settings that have been reported on.
    - `refusals`: how many loads in a row have not begun because of their sizes.
    """

    cache_factor: float = 1.0
    corrections: Mapping[PlacementKind, Correction] = field(default_factory=dict)
    host_buffers: int = 0
    loads: frozenset[object] = frozenset()
    refusals: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class GgufFile:
    """A model's GGUF file with its shards, projector and draft model. Sizes are in bytes.

    `layers` returns the size of each tensor by name, for the input layer, each block and the output layer. It reads them at its first
    call, which comes only if the model must be split across devices.
    """

    header: Header
    weights_bytes: int
    is_reranker: bool
    is_unquantized: bool  # it stands in for a quantized file that has not been built yet
    projector_bytes: int
    projector_compute_bytes: int
    layers: Callable[[], Sequence[Mapping[str, int]]]
    draft: GgufFile | None = None
    can_think: bool = False
    template_lacks_tools: bool = False
    template_has_tools: bool = False  # neither is true if the template is unknown
    reported: ReportedSizes = field(default_factory=ReportedSizes)


@dataclass(frozen=True, slots=True)
class ServerRam:
    """The RAM of a server that is not part of Roost: its engine's estimate in bytes (0: unknown), and what was measured."""

    estimate_bytes: int
    measured: MemoryUse


@dataclass(frozen=True, slots=True)
class GpuHistory:
    """What a model's loads with its present settings have shown about its GPU memory."""

    factor: float = 1.0  # on the estimate, after it has proved too low
    measured: Mapping[Placement, tuple[tuple[int, ...], bool]] = field(
        default_factory=dict
    )  # the peak on each GPU, and whether it is final
    reserved_bytes: int = 0  # the measurements apply only to a server that reserves this much per GPU
    started: ModelSpec | None = None  # of the server that is running, which keeps its GPUs and layers


@dataclass(frozen=True, slots=True)
class ServerFindings:
    """What the starts of a vLLM or SGLang server have shown. Numbers are 0 until then.

    - `extra_bytes`: the memory that its estimate lacks. A failure has shown that it needs `least_extra_bytes`, whatever its cache is.
    - `token_bytes`: what a token costs, if that differs from the estimate. `last_cache`: the room and the tokens of its last start.
    - `failures`, `failed_bytes`: how often it has failed in a part of its GPUs, and with which size at last. It then `needs_whole` ones.
      With `was_too_small`, the error has blamed that size. A `trial_bytes` is a larger part, which it tries before whole GPUs.
    - `was_crowded`, `has_retried`: it has had one more start with the same size, after others took its memory or after another error.
    - `context_limit`: the model's own context. `whole_context`: the shorter one that whole GPUs hold.
    - `max_batch`: the most requests that a hybrid model has recurrent states for.
    - `lacks_tool_parser`, `lacks_priorities`: it has rejected those arguments.
    """

    extra_bytes: int = 0
    least_extra_bytes: int = 0
    token_bytes: int = 0
    last_cache: tuple[int, int] = (0, 0)
    failures: int = 0
    failed_bytes: int = 0
    needs_whole: bool = False
    was_too_small: bool = False
    trial_bytes: int = 0
    was_crowded: bool = False
    has_retried: bool = False
    context_limit: int = 0
    whole_context: int = 0
    max_batch: int = 0
    lacks_tool_parser: bool = False
    lacks_priorities: bool = False

    def sizes_only(self) -> ServerFindings:
        """Return only the corrections of its estimate."""
        return ServerFindings(self.extra_bytes, self.least_extra_bytes, self.token_bytes)


NO_FINDINGS: Final = ServerFindings()


@dataclass(frozen=True, slots=True)
class Facts:
    """What is known of one model.

    - `versions`: of all its files. `file` is None unless it runs on llama.cpp and its GGUF file can be read.
    - `cache_tokens`: the size of the KV cache that the core has chosen for its server, or None for its least one.
    - `spare_tokens`: the part of that cache which one conversation is unlikely to fill.
    - `adapters`, `embeds`: the LoRA adapters and the mode that its requests need.
    - `is_on_cpu`: it is an embedder or reranker that leaves the GPUs to a larger model.
    - `weights_bytes`: the size that its source states, or 0.
    - `model`, `findings`: of a model that runs on vLLM or SGLang. `model` is None until its config.json has been read.
    - `auto_size`: the size of that server, or None if it is not sized. It applies only if `is_size_fixed`, as while the server runs.
    """

    versions: Versions = field(default_factory=dict)
    file: GgufFile | None = None
    ram: ServerRam | None = None
    gpu: GpuHistory = field(default_factory=GpuHistory)
    cache_tokens: int | None = None
    adapters: tuple[AdapterFile, ...] = ()
    embeds: bool | None = None
    is_on_cpu: bool = False
    weights_bytes: int = 0
    spare_tokens: int = 0
    model: HubModel | None = None
    findings: ServerFindings = NO_FINDINGS
    auto_size: AutoSize | None = None
    is_size_fixed: bool = False
