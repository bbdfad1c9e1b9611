"""Run GGUF models on llama.cpp's server, with continuous batching and prefix caching."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import LLAMA_SERVER, AdapterFile
from roost.worker.conversations.store import ConversationStore, disabled_store
from roost.worker.engines.context import DEFAULT_STALL_TIMEOUT_S, EngineContext, FileSource
from roost.worker.engines.gguf.engine import GgufEngine
from roost.worker.engines.gguf.installed import PACKAGES, SERVER_MISSING
from roost.worker.engines.llama_server.model import LlamaServerModel
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.process.launcher import ChildLauncher
from roost.worker.engines.sizes import SizesExceedLimits

_CHILD: Final = "roost.worker.engines.llama_server.child"
# A load makes millions of small allocations for the vocabulary, and zeroes the KV cache. These settings make it a quarter faster.
_MALLOC_SETTINGS: Final = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1:glibc.malloc.arena_max=1:glibc.malloc.mxfast=0"}


class LlamaServerEngine(GgufEngine[LlamaServerModel]):
    """Runs each model in its own llama-server process. `threads` is the default per model.

    A server that has pending requests is killed after `stall_timeout_s` if it is stopped, and much later if it only sleeps.
    """

    package = PACKAGES[LLAMA_SERVER]
    missing = SERVER_MISSING

    def __init__(
        self,
        files: FileSource,
        *,
        threads: int = 1,
        stall_timeout_s: float = DEFAULT_STALL_TIMEOUT_S,
        logs: ModelLogs | None = None,
        conversations: ConversationStore | None = None,
    ) -> None:
        super().__init__(files, ChildLauncher(_CHILD, _MALLOC_SETTINGS), threads=threads)
        self._stall_timeout_s = stall_timeout_s
        self._logs = logs
        self._conversations = conversations or disabled_store()
        self._rejected: dict[str, dict[AdapterFile, str]] = {}  # by base model, so that only its first start pays for the search

    async def load(self, spec: ModelSpec) -> LlamaServerModel:
        """Load a model with its LoRA adapters. If llama.cpp rejects some of them, load the model without those."""
        if not spec.adapter_files:
            return await super().load(spec)
        rejected = {file: why for file, why in self._rejected.pop(spec.name, {}).items() if file in spec.adapter_files}
        files = tuple(file for file in spec.adapter_files if file not in rejected)
        try:
            model = await super().load(replace(spec, adapter_files=files))
        except ModelLoadFailed as error:
            spec = replace(spec, size_limits=())
            if isinstance(error, SizesExceedLimits) or await self._try_start(spec, ()):  # the model itself is at fault
                raise
            rejected |= await self._find_rejected(spec, files)
            model = await super().load(replace(spec, adapter_files=tuple(file for file in files if file not in rejected)))
        model.rejected_adapters = self._rejected[spec.name] = rejected
        return model

    async def _find_rejected(self, spec: ModelSpec, files: tuple[AdapterFile, ...]) -> dict[AdapterFile, str]:
        """Find the adapters among `files` that the server cannot start with, by bisection. Return each with the reason."""
        rejected: dict[AdapterFile, str] = {}
        for half in (files[: len(files) // 2], files[len(files) // 2 :]):
            if half and (why := await self._try_start(spec, half)):
                rejected |= {half[0]: why} if len(half) == 1 else await self._find_rejected(spec, half)
        return rejected

    async def _try_start(self, spec: ModelSpec, files: tuple[AdapterFile, ...]) -> str:
        """Start and stop the server with these adapters. Return why it did not start, or ""."""
        try:
            await (await super().load(replace(spec, adapter_files=files))).close()
        except ModelLoadFailed as error:
            return error.why
        return ""

    def _model(self, spec: ModelSpec) -> LlamaServerModel:
        return LlamaServerModel(spec, self._conversations, stall_timeout_s=self._stall_timeout_s, logs=self._logs, launcher=self._launcher)


def create(context: EngineContext) -> LlamaServerEngine:
    """Create the engine for a worker."""
    return LlamaServerEngine(
        context.files,
        threads=context.threads,
        stall_timeout_s=context.stall_timeout_s,
        logs=context.logs,
        conversations=context.conversations,
    )
