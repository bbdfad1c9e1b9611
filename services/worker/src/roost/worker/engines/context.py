"""`EngineContext`: the worker's settings and services, which every engine's factory function receives."""

import math
import os
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from roost.cluster.catalogue import ModelSpec
from roost.worker.conversations.store import ConversationStore, disabled_store
from roost.worker.engines.logs import ModelLogs

DEFAULT_STALL_TIMEOUT_S: Final = 3.0  # a healthy process gets some CPU time much sooner
NO_NODE_ID: Final = "without a name"  # outside a worker


class FileSource(Protocol):
    """Provides GGUF files to an engine."""

    async def file_of(self, spec: ModelSpec) -> Path:
        """Return the model's file, downloading or building it first if needed. Raises ModelLoadFailed."""

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the model's GGUF file is known to be unobtainable or incomplete."""

    def existing_file(self, spec: ModelSpec) -> Path | None:
        """Return the model's file if it is on disk. Until it is quantized, this may be the unquantized file. Blocking. Raises OSError."""

    async def sha256_of(self, spec: ModelSpec, path: Path) -> str:
        """Return the file's SHA-256 in hex. Raises ModelLoadFailed."""

    async def weights_id(self, spec: ModelSpec, path: Path) -> str:
        """Return what identifies a GGUF model's content, in hex. It is quick even for a large file. Raises ModelLoadFailed."""


@dataclass(frozen=True, slots=True)
class MemoryUse:
    """A model server's measured memory use. If `is_complete` is false, the weights may not be loaded yet, so the use may still grow.

    `is_sample`: this is a running process's use at one moment, not the model's size. Report RUN_ENDED once that process has stopped.
    """

    size_bytes: int
    is_complete: bool = False
    is_sample: bool = False


RUN_ENDED: Final = MemoryUse(0, is_sample=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineContext:
    """The settings and services that a worker passes to each inference engine.

    - `files`: downloads and verifies model files.
    - `node_id`: the worker's name.
    - `conversations`: keeps KV caches across unloads.
    - `threads`: the default CPU threads per model. `time_scale` multiplies simulated latencies.
    - `exact_threads`: the default for decoding whose output must be the same on every machine, because it depends on the thread count.
    - `stall_timeout_s`: how long a busy child process may make no progress.
    - `environment`: the worker's environment variables, with API keys.
    - `key_variables`: returns the variables that the entries' `api_key_env` name.
    - `logs`: takes the output of child processes, for `roost logs`.
    - `on_context`, `on_memory`: report a model's context length and memory use, once its server shows them.
    - `on_download`: reports seconds that are not part of a starting server's load time, such as those of a download.
    - `on_idle_start`: reports for how many seconds a starting server has shown no sign of work.
    - `retry_fraction`: returns the `{gpu_fraction}` for another attempt of a start, since the free memory may have grown meanwhile.
    - `allowed_bytes`: returns the RAM that a model's server may take: its configured `size`, or else the worker's budget.
    - `weights_bytes`: returns the size of a model's weights on disk, else its configured `size`, else 0.
    - `weight_files`: returns a model's weight files, if they are known. It blocks, and may be called from a thread.
    - `uses_spare`, `lmcache_bytes`: whether vLLM starts from a spare process, and the RAM for an LMCache server (0: none).
    - `trial_timeout_s`: returns how long a start with a spare or LMCache may take, before the worker tries one without.
    - `on_cache_kept`: reports whether the KV caches of a model's conversations stay in RAM after its unload.
    - `sleep_folder`: where sleeping servers keep their weights, and the worker what has failed. Without it, both stay in RAM.
    """

    files: FileSource
    node_id: str = NO_NODE_ID
    conversations: ConversationStore = field(default_factory=disabled_store)
    threads: int = 1
    exact_threads: int = 1
    time_scale: float = 1.0
    stall_timeout_s: float = DEFAULT_STALL_TIMEOUT_S
    environment: Mapping[str, str] = field(default_factory=lambda: os.environ)
    key_variables: Callable[[], Collection[str]] = tuple
    logs: ModelLogs = field(default_factory=ModelLogs)
    on_context: Callable[[ModelSpec, int], None] = lambda _spec, _tokens: None
    on_memory: Callable[[ModelSpec, MemoryUse], None] = lambda _spec, _use: None
    retry_fraction: Callable[[ModelSpec], Awaitable[float]] | None = None
    allowed_bytes: Callable[[ModelSpec], int] = lambda spec: spec.size_bytes
    on_download: Callable[[ModelSpec, float], None] = lambda _spec, _seconds: None
    on_idle_start: Callable[[ModelSpec, float], None] = lambda _spec, _seconds: None
    weights_bytes: Callable[[ModelSpec], int] = lambda spec: spec.size_bytes
    weight_files: Callable[[ModelSpec], Sequence[Path]] = lambda _spec: ()
    uses_spare: bool = False
    lmcache_bytes: int = 0
    trial_timeout_s: Callable[[ModelSpec], float] = lambda _spec: math.inf
    on_cache_kept: Callable[[ModelSpec, bool], None] = lambda _spec, _is_kept: None
    sleep_folder: Path | None = None
