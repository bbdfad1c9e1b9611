"""Find, check and hash the files of LoRA adapters. A result is kept until the adapter's or its base model's file changes."""

import asyncio
import json
from collections.abc import Container
from pathlib import Path
from typing import Final

from roost.cluster.errors import ModelLoadFailed, message_of
from roost.cluster.model_spec import OPENAI, AdapterFile, ModelSpec
from roost.cluster.models.sources import hub_file, is_fetched, is_hub_repository
from roost.infra.gguf.header import BadGguf, Header, read_header, shards_of
from roost.worker.adapters.compatibility import why_mismatched, why_not_adapter
from roost.worker.checksums import FileVersion, short_digest, version_of
from roost.worker.engines.command.command_line import revision_of
from roost.worker.model_files.download.hub_cache import HubCache, as_model
from roost.worker.model_files.store.confinement import check_not_local
from roost.worker.model_files.store.model_store import ModelStore

PEFT_CONFIG: Final = "adapter_config.json"
PEFT_WEIGHTS: Final = ("adapter_model.safetensors", "adapter_model.bin")

_Version = tuple[object, ...]


class AdapterFiles:
    """Finds and validates the files of the configured LoRA adapters. `files` is the worker's on-disk model store."""

    def __init__(self, files: ModelStore, hub_cache: HubCache) -> None:
        self._files = files
        self._hub_cache = hub_cache
        self._checked: dict[str, tuple[_Version, AdapterFile | str]] = {}  # the file, or why it is unusable
        self._base_headers: dict[str, tuple[_Version, Header]] = {}
        self._seen: dict[str, dict[Path, FileVersion | None]] = {}  # the files that each adapter's last check read

    async def check(self, spec: ModelSpec, base: ModelSpec, *, may_download: bool = False) -> AdapterFile | None:
        """Find and validate the file of the LoRA adapter `spec` for the model `base`. Raises ModelLoadFailed.

        Without `may_download`, return None if the adapter or a GGUF base model must be downloaded first.
        """
        if spec.engine == OPENAI:  # an adopted server has the adapter already, under the name after "#"
            return AdapterFile(spec.name, spec.source.partition("#")[2], 0, short_digest(spec.name.encode()))
        try:
            if is_hub_repository(spec.source):
                return await self._check_on_hub(spec, base, may_download=may_download)
            path = self._files.existing_file(spec)
            if path is None and is_fetched(spec.source) and not may_download:
                return None
            if not spec.is_gguf_adapter:
                return await self._check_peft(spec, (await self._files.file_of(spec)).absolute())
            return await self._check_gguf(spec, path or await self._files.file_of(spec), base, may_download=may_download)
        except (OSError, BadGguf) as error:
            raise ModelLoadFailed(spec.name, message_of(error)) from error

    def is_replaced(self, name: str) -> bool:
        """Return whether a file of the adapter has other content than at its last check."""
        return any(version_of(path) not in (version, None) for path, version in self._seen.get(name, {}).items())

    def retain(self, names: Container[str]) -> None:
        """Drop the cached validation results and GGUF headers of all LoRA adapters and base models that are not in `names`."""
        for cached in (self._checked, self._base_headers, self._seen):
            for name in [each for each in list(cached) if each not in names]:
                del cached[name]

    async def _check_on_hub(self, spec: ModelSpec, base: ModelSpec, *, may_download: bool) -> AdapterFile | None:
        """Download a PEFT adapter, since a server that is given only its name takes the hub's latest commit."""
        await asyncio.to_thread(check_not_local, spec, base)
        model, hub_cache = as_model(spec, base), self._hub_cache
        if hub_cache.fetches(model):
            if await asyncio.to_thread(hub_cache.size_on_disk, model) is None:
                if not may_download:
                    return None
                job = self._files.new_job(model, lambda _: None)
                try:
                    await asyncio.to_thread(hub_cache.fetch, model, job)
                finally:
                    job.cancelled.set()
            if files := await asyncio.to_thread(hub_cache.files_on_disk, model):
                return await self._check_peft(spec, files[0].parent)
        if (revision := revision_of(model)) != "main":
            raise ModelLoadFailed(spec.name, f"the worker cannot download the revision {revision}, and its server takes only the latest")
        return AdapterFile(spec.name, hub_file(spec.source).repository, spec.size_bytes, short_digest(spec.source.encode()))

    async def _check_gguf(self, spec: ModelSpec, path: Path, base: ModelSpec, *, may_download: bool) -> AdapterFile | None:
        base_path = self._files.existing_file(base)
        if base_path is None and not may_download:
            return None
        base_path = base_path or await self._files.file_of(base)
        seen = {each: version_of(each) for each in (path, base_path)}
        version = (_version(path), spec.sha256, _version(base_path))
        known = self._checked.get(spec.name)
        if known is None or known[0] != version:
            await self._files.file_of(spec)  # verifies that the file is complete and has the stated SHA-256
            why = await asyncio.to_thread(self._find_problem, path, base, base_path)
            size_bytes = (await asyncio.to_thread(path.stat)).st_size
            found = why or AdapterFile(spec.name, str(path), size_bytes, await self._files.sha256_of(spec, path))
            known = self._checked[spec.name] = version, found
        self._seen[spec.name] = seen
        if isinstance(known[1], str):
            raise ModelLoadFailed(spec.name, known[1])
        return known[1]

    def _find_problem(self, path: Path, base: ModelSpec, base_path: Path) -> str:
        adapter = read_header(path)
        if why := why_not_adapter(adapter):
            return f"{path} {why}"
        known, version = self._base_headers.get(base.name), _version(base_path)
        if known is None or known[0] != version:
            parts = [read_header(part) for part in shards_of(base_path)]
            shapes = {name: shape for part in parts for name, shape in part.tensor_shapes.items()}
            known = self._base_headers[base.name] = version, Header(parts[0].metadata, tensor_shapes=shapes)
        why = why_mismatched(adapter, known[1])
        return why and f"{path} does not match the base model {base.name}: {why}; set `base` to the model that it was trained on"

    async def _check_peft(self, spec: ModelSpec, folder: Path) -> AdapterFile:
        """Validate a LoRA adapter folder in Hugging Face PEFT format. The model server checks whether it matches the base model."""
        config, weights = folder / PEFT_CONFIG, next((folder / name for name in PEFT_WEIGHTS if (folder / name).is_file()), None)
        if weights is None or not config.is_file():
            raise ModelLoadFailed(
                spec.name, f"{folder} is not a LoRA adapter: it must be a folder with {PEFT_CONFIG} and {PEFT_WEIGHTS[0]}"
            )
        seen = {each: version_of(each) for each in (config, *(folder / name for name in PEFT_WEIGHTS))}
        text = await asyncio.to_thread(config.read_bytes)
        try:
            is_lora = str(json.loads(text).get("peft_type", "LORA")).upper() == "LORA"
        except (ValueError, AttributeError, RecursionError) as error:
            raise ModelLoadFailed(spec.name, f"{config} is not a JSON object: {error}") from error
        if not is_lora:
            raise ModelLoadFailed(spec.name, f'{folder} is not a LoRA adapter: the peft_type in {PEFT_CONFIG} is not "LORA"')
        digest = short_digest(text + (await self._files.sha256_of(spec, weights)).encode())
        self._seen[spec.name] = seen
        return AdapterFile(spec.name, str(folder), weights.stat().st_size, digest)


def _version(path: Path) -> _Version:
    return path, version_of(path)
