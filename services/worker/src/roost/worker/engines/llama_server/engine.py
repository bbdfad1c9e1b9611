"""Run GGUF models on llama.cpp's server, with continuous batching and prefix caching."""

import asyncio
from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import AdapterFile
from roost.infra.gguf.header import chat_template_of
from roost.worker.engines.context import EngineContext
from roost.worker.engines.gguf.installed import SERVER_MISSING, has_llama_cpp
from roost.worker.engines.llama_server.model import LlamaServerModel
from roost.worker.engines.process.launcher import ChildLauncher
from roost.worker.engines.process.model_process import expected_load_s
from roost.worker.engines.sizes import SizesExceedLimits

_NAMED_TEMPLATE: Final = "chatml"  # the only name that llama.cpp takes in place of a template
_CHILD: Final = "roost.worker.engines.llama_server.child"
# A load makes millions of small allocations for the vocabulary, and zeroes the KV cache. These settings make it a quarter faster.
_MALLOC_SETTINGS: Final = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1:glibc.malloc.arena_max=1:glibc.malloc.mxfast=0"}


class LlamaServerEngine:
    """Runs each model in its own llama-server process.

    A server that has pending requests is killed after `context.stall_timeout_s` if it is stopped, and much later if it only sleeps.
    """

    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self._files = context.files
        self._launcher = ChildLauncher(_CHILD, _MALLOC_SETTINGS)
        self.gpu_spares = self._launcher.gpu_spares
        self._models: set[LlamaServerModel] = set()
        self._rejected: dict[str, dict[AdapterFile, str]] = {}  # by base model, so that only its first start pays for the search

    def expected_load_s(self, spec: ModelSpec) -> float:
        return expected_load_s(spec)

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if llama.cpp is missing, or the model's file or template is unusable."""
        if not has_llama_cpp():
            raise ModelLoadFailed(spec.name, SERVER_MISSING)
        template = str(spec.options.get("chat_template", ""))
        if template and "{" not in template and template != _NAMED_TEMPLATE:  # every chat's prompt would be that text
            raise ModelLoadFailed(spec.name, "options.chat_template must be the text of a Jinja template, not a name or a path")
        await self._files.check(spec)

    async def supports_chat(self, spec: ModelSpec) -> bool:
        """Return whether the model has a chat template. Assume that it does if its file is not on disk yet."""

        def has_template() -> bool:
            path = self._files.existing_file(spec)
            return path is None or bool(chat_template_of(path))

        return "chat_template" in spec.options or await asyncio.to_thread(has_template)

    async def load(self, spec: ModelSpec) -> LlamaServerModel:
        """Load a model with its LoRA adapters. If llama.cpp rejects some of them, load the model without those."""
        if not spec.adapter_files:
            return await self._start(spec)
        rejected = {file: why for file, why in self._rejected.pop(spec.name, {}).items() if file in spec.adapter_files}
        files = tuple(file for file in spec.adapter_files if file not in rejected)
        try:
            model = await self._start(replace(spec, adapter_files=files))
        except ModelLoadFailed as error:
            spec = replace(spec, size_limits=())
            if isinstance(error, SizesExceedLimits) or await self._try_start(spec, ()):  # the model itself is at fault
                raise
            rejected |= await self._find_rejected(spec, files)
            model = await self._start(replace(spec, adapter_files=tuple(file for file in files if file not in rejected)))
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
            await (await self._start(replace(spec, adapter_files=files))).close()
        except ModelLoadFailed as error:
            return error.why
        return ""

    async def _start(self, spec: ModelSpec) -> LlamaServerModel:
        """Prepare the model's file and load it in a child process."""
        await self.check(spec)
        path = await self._files.file_of(spec)
        model = LlamaServerModel(spec, self._context, self._launcher)
        weights_id = asyncio.ensure_future(self._files.weights_id(spec, path))  # read while the model loads
        try:
            await model.open(path, weights_id)
        finally:
            weights_id.cancel()
        self._models = {known for known in self._models if known.is_open} | {model}
        return model

    async def close(self) -> None:
        """Close all loaded models, and the spare processes."""
        models, self._models = self._models, set()
        for model in models:
            await model.close()
        await self._launcher.close()
