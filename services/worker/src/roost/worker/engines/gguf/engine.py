"""Base class of the engines that run local GGUF files: prepare the file, then start one process per loaded model."""

from __future__ import annotations

import asyncio
import importlib.util
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable
from pathlib import Path
from typing import ClassVar, Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.models.sources import projector_file_name, projector_sources
from roost.service.gguf.header import chat_template_of
from roost.worker.engines.context import FileSource
from roost.worker.engines.process.launcher import ChildLauncher
from roost.worker.engines.process.model_process import ModelProcess, expected_load_s
from roost.worker.engines.text import MAX_CHARACTERS_PER_TOKEN

_NAMED_TEMPLATE: Final = "chatml"  # the only name that llama.cpp takes in place of a template


def downloads_projector(spec: ModelSpec, model_path: Path) -> bool:
    """Return whether the projector comes from the model's repository. A file that the user has put at its path takes precedence."""
    is_local = "/" in spec.mmproj and os.path.isfile(os.path.normpath(model_path.parent / spec.mmproj))  # noqa: PTH113  # never raises
    return not is_local and bool(projector_sources(spec.source, spec.mmproj))


def projector_of(spec: ModelSpec, model_path: Path) -> Path | None:
    """Return the path of the model's multimodal projector, or None if it has none. A relative path starts at the model's folder."""
    if downloads_projector(spec, model_path):
        return model_path.with_name(projector_file_name(spec.mmproj))
    return model_path.parent / os.path.expanduser(spec.mmproj) if spec.mmproj else None  # noqa: PTH111  # Path's raises for an unknown user


def draft_of(spec: ModelSpec, model_path: Path) -> Path | None:
    """Return the path of the model's draft model, or None if it has none. A relative path starts at the model's folder."""
    draft = str(spec.options.get("draft", ""))
    return model_path.parent / os.path.expanduser(draft) if draft else None  # noqa: PTH111  # Path's raises for an unknown user


class GgufModel(ABC):
    """A GGUF model that runs in a child process. `open` starts the process and loads the weights."""

    _spec: ModelSpec
    _process: ModelProcess

    @property
    def max_parallel(self) -> int:
        return self._spec.max_parallel

    @property
    def is_open(self) -> bool:
        """Whether the model is still usable: it was not closed and its process has not died or hung."""
        return self._process.is_open

    @property
    def pid(self) -> int:
        """The id of the model's process, or 0 before that process starts."""
        return self._process.pid

    @abstractmethod
    async def open(self, path: Path, weights_id: Awaitable[str], threads: int) -> None:
        """Load the model's weights from `path`. On failure, free all resources and raise ModelLoadFailed.

        `weights_id` is an awaitable, so that reading it and loading can overlap.
        """

    async def wait_lost(self) -> str:
        return await self._process.wait_lost()

    async def close(self) -> None:
        await self._process.close()


class GgufEngine[M: GgufModel](ABC):
    """The base class of engines that run GGUF models.

    Each subclass sets `package` to the Python package that it needs, and `missing` to the error message shown if that is not installed.
    """

    package: ClassVar[str]
    missing: ClassVar[str]

    def __init__(self, files: FileSource, launcher: ChildLauncher, *, threads: int) -> None:
        self._launcher = launcher
        self._files = files
        self._threads = threads
        self._models: set[M] = set()

    @abstractmethod
    def _model(self, spec: ModelSpec) -> M:
        """Create a model object that is not loaded yet."""

    def expected_load_s(self, spec: ModelSpec) -> float:
        return expected_load_s(spec)

    def min_tokens(self, prompt: str) -> int:
        return len(prompt) // MAX_CHARACTERS_PER_TOKEN

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the engine's package is missing, or the model's file or template is unusable."""
        if importlib.util.find_spec(self.package) is None:
            raise ModelLoadFailed(spec.name, self.missing)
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

    async def load(self, spec: ModelSpec) -> M:
        """Prepare the model's file and load it in a child process."""
        await self.check(spec)
        path = await self._files.file_of(spec)
        model = self._model(spec)
        weights_id = asyncio.ensure_future(self._files.weights_id(spec, path))
        try:
            await model.open(path, weights_id, self._threads)
        finally:
            weights_id.cancel()
        self._models = {known for known in self._models if known.is_open} | {model}
        return model

    async def close(self) -> None:
        """Close all loaded models, and the idle child process that was started in advance for the next load."""
        models, self._models = self._models, set()
        for model in models:
            await model.close()
        await self._launcher.close()
