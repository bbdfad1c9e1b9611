"""What every engine that runs GGUF files here has in common: the file first, then a process for each loaded model."""

from __future__ import annotations

import asyncio
import importlib.util
from abc import ABC, abstractmethod
from collections.abc import Awaitable
from pathlib import Path
from typing import ClassVar, Final, Generic, Protocol, TypeVar

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import LLAMA_SERVER, LLAMACPP
from roost.worker.engines.gguf.header import chat_template_of
from roost.worker.engines.process.model_process import expected_load_s
from roost.worker.engines.text import MOST_CHARACTERS_PER_TOKEN

DEFAULT_BATCH_TOKENS: Final = {
    LLAMACPP: 64,  # reads a prompt as fast as wider ones on one core, and is the longest a cancel or a turn waits
    LLAMA_SERVER: 512,  # llama.cpp's own, and the most that its process takes without being told
}


def batch_tokens_of(spec: ModelSpec) -> int:
    """In how large pieces prompts are read at most."""
    return int(spec.options.get("batch_tokens", DEFAULT_BATCH_TOKENS[spec.engine]))


class FileSource(Protocol):
    """Where GGUF files come from."""

    async def file_of(self, spec: ModelSpec) -> Path:
        """The file, made ready first where it is not. Raises ModelLoadFailed."""

    async def check(self, spec: ModelSpec) -> None:
        """Raises ModelLoadFailed if it can be seen that there will be no file, or that it is no whole model."""

    def file_there(self, spec: ModelSpec) -> Path | None:
        """The file as it is now, or one of the same shape; None where there is none yet. Blocking. Raises OSError."""

    async def sha256_of(self, spec: ModelSpec, path: Path) -> str:
        """The file's digest in hexadecimal. Raises ModelLoadFailed."""


class Openable(Protocol):
    """A model that is not loaded yet."""

    @property
    def is_open(self) -> bool:
        """False once it was closed or lost."""

    async def open(self, path: Path, sha256: Awaitable[str], threads: int) -> None:
        """Brings the weights into memory. Raises ModelLoadFailed; leaves nothing behind if it fails."""

    async def close(self) -> None:
        """See `LoadedModel.close`."""


M = TypeVar("M", bound=Openable)


class GgufEngine(ABC, Generic[M]):
    """State: the models that are loaded. `package` is what must be installed, `missing` the sentence where it is not."""

    package: ClassVar[str]
    missing: ClassVar[str]

    def __init__(self, files: FileSource, *, threads: int) -> None:
        self._files = files
        self._threads = threads
        self._models: set[M] = set()

    @abstractmethod
    def _model(self, spec: ModelSpec) -> M:
        """One that is to be loaded."""

    def expected_load_s(self, spec: ModelSpec) -> float:
        """See `Engine.expected_load_s`."""
        return expected_load_s(spec)

    def least_tokens(self, prompt: str) -> int:
        """See `Engine.least_tokens`."""
        return len(prompt) // MOST_CHARACTERS_PER_TOKEN

    async def check(self, spec: ModelSpec) -> None:
        """See `Engine.check`."""
        if importlib.util.find_spec(self.package) is None:
            raise ModelLoadFailed(spec.name, self.missing)
        await self._files.check(spec)

    async def has_chats(self, spec: ModelSpec) -> bool:
        """See `Engine.has_chats`. A file that is not here yet may have a template."""

        def look() -> bool:
            path = self._files.file_there(spec)
            return path is None or bool(chat_template_of(path))

        return "chat_template" in spec.options or await asyncio.to_thread(look)

    async def load(self, spec: ModelSpec) -> M:
        """See `Engine.load`."""
        await self.check(spec)
        path = await self._files.file_of(spec)
        model = self._model(spec)
        sha256 = asyncio.ensure_future(self._files.sha256_of(spec, path))  # while the weights are read, by which it costs next to nothing
        try:
            await model.open(path, sha256, self._threads)
        finally:
            sha256.cancel()
        self._models = {known for known in self._models if known.is_open} | {model}
        return model

    async def close(self) -> None:
        """See `Engine.close`."""
        models, self._models = self._models, set()
        for model in models:
            await model.close()
