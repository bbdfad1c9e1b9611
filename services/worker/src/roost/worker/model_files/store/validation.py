"""Check that a model file on disk is complete, is supported by its engine, and matches its configuration."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, LLAMA_SERVER
from roost.infra.gguf.architectures import ENGINE_PACKAGE, is_known
from roost.infra.gguf.header import BadGguf, Header, later_shard_number, read_header, shards_of
from roost.infra.gguf.kinds import PROJECTOR_ARCHITECTURE
from roost.worker.checksums import FileVersion, version_of
from roost.worker.engines.gguf.cache_layout import MTP_TENSOR, has_mtp_head
from roost.worker.engines.gguf.companions import projector_of
from roost.worker.engines.gguf.installed import ADOPT_ADVICE
from roost.worker.engines.gguf.settings import MTP

MAX_HEADERS: Final = 1024  # cached headers; each has a few dozen values
MIN_HOLE_BYTES: Final = 1024 * 1024  # smaller holes are legitimate zeros in a sparse copy, such as unused token rows
MAX_VOCABULARY_DIFFERENCE: Final = 128  # tokens between a model and its draft model; llama.cpp's limit
NO_MTP_HEAD: Final = "has no multi-token prediction head that llama.cpp can run; remove options.speculative, or use a file with MTP layers"
_TOKENIZER: Final = "tokenizer.ggml.model"


class FileValidator:
    """Validates model files before they are loaded, and caches their GGUF headers. Thread-safe."""

    def __init__(self) -> None:
        self._headers: dict[Path, tuple[FileVersion | None, Header]] = {}

    def check_model(self, spec: ModelSpec, path: Path) -> None:
        """Raise ModelLoadFailed if the file is incomplete, unsupported, or inconsistent with the catalogue entry."""
        if not must_be_gguf(spec, path):
            if not path.exists():
                raise ModelLoadFailed(spec.name, f"{path} is missing")
            return
        if shard := later_shard_number(path):
            raise ModelLoadFailed(spec.name, f"{path} is part {shard} of a model; name its first part")
        for part in shards_of(path):
            header = self._header_of(spec, part)
            if part == path and header.metadata and not header.vocabulary and not spec.base:
                raise ModelLoadFailed(spec.name, f"{path} has no vocabulary: it is a projector, or an adapter that needs a `base`")
            if why := why_file_unsupported(spec, header):
                raise ModelLoadFailed(spec.name, f"{part} {why}")
        if _needs_own_head(spec) and not self._has_mtp_weights(spec, path):
            raise ModelLoadFailed(spec.name, f"{path} {NO_MTP_HEAD}")

    def _has_mtp_weights(self, spec: ModelSpec, path: Path) -> bool:
        """Return whether the file has its head's tensors. Some converters leave them out, although the header counts their layers."""
        headers = [self._header_of(spec, part) for part in shards_of(path)]
        return has_mtp_head(headers[0]) and any(MTP_TENSOR in name for header in headers for name in header.tensor_bytes)

    def check_draft(self, spec: ModelSpec, draft: Path, model_path: Path) -> None:
        """Raise ModelLoadFailed unless the draft model can serve the model. llama.cpp would load another and then ignore it."""
        model = self._header_of(spec, model_path)
        try:
            own = self._header_of(spec, draft)
        except ModelLoadFailed as error:
            raise ModelLoadFailed(spec.name, f"options.draft: {error.why}") from error
        is_similar = abs(own.vocabulary - model.vocabulary) <= MAX_VOCABULARY_DIFFERENCE
        if not is_similar or own.metadata.get(_TOKENIZER) != model.metadata.get(_TOKENIZER):
            why = "has another vocabulary than the model; use a small model of the same family"
            raise ModelLoadFailed(spec.name, f"options.draft: {draft} {why}")

    def check_projector(self, spec: ModelSpec, model_path: Path) -> None:
        """Raise ModelLoadFailed unless the file in `options.mmproj` is a complete multimodal projector."""
        path = projector_of(spec, model_path) or model_path
        try:
            architecture = self._header_of(spec, path).metadata.get("general.architecture")
        except ModelLoadFailed as error:
            raise ModelLoadFailed(spec.name, f"options.mmproj: {error.why}") from error
        if architecture != PROJECTOR_ARCHITECTURE:
            raise ModelLoadFailed(spec.name, f"options.mmproj: {path} is not a multimodal projector; use the model's mmproj-*.gguf file")

    def _header_of(self, spec: ModelSpec, path: Path) -> Header:
        """Return the file's validated header, cached until the file changes."""
        if not path.is_file():
            raise ModelLoadFailed(spec.name, f"{path} is {'not a file' if path.exists() else 'missing'}")
        version = version_of(path)
        known = self._headers.get(path)
        if known is None or known[0] != version:
            known = (version, read_validated_header(spec, path))
            if len(self._headers) >= MAX_HEADERS:
                self._headers.clear()
            self._headers[path] = known
        return known[1]


def why_unsupported(spec: ModelSpec, architecture: str, trained_tokens: int) -> str:
    """Return why an entry cannot run a GGUF file with this architecture and context length, as a verb phrase, or ""."""
    if architecture and spec.engine == LLAMA_SERVER and not is_known(architecture):
        why = f"has the architecture {architecture[:64]!r}, which the llama.cpp of {ENGINE_PACKAGE} does not support"
        return f"{why}; try a newer version or another engine, or {ADOPT_ADVICE}"
    if spec.has_file and spec.context_tokens == 1:  # llama.cpp would abort
        return "needs a limits.context_tokens of at least 2"
    if spec.has_file and 0 < trained_tokens < spec.context_tokens:
        return f"was trained for {trained_tokens:,} tokens, but limits.context_tokens is {spec.context_tokens:,}; lower or remove it"
    return ""


def _needs_own_head(spec: ModelSpec) -> bool:
    return spec.options.get("speculative") == MTP and not spec.base and "draft" not in spec.options


def why_file_unsupported(spec: ModelSpec, header: Header) -> str:
    """Return why an entry cannot run the GGUF file with this header, as a verb phrase, or ""."""
    why = why_unsupported(spec, str(header.metadata.get("general.architecture", "")), header.get_int("context_length"))
    if not why and _needs_own_head(spec) and header.get_int("block_count") and not has_mtp_head(header):
        return NO_MTP_HEAD
    return why


def why_source_unsupported(spec: ModelSpec, details: Mapping[str, Any]) -> str:
    """Return the same for a file that the worker does not have yet, from what the coordinator has read of its source."""
    trained_tokens = 0 if spec.context_tokens == DEFAULT_CONTEXT_TOKENS else details.get("context_tokens", 0)  # a recipe caps the default
    return why_unsupported(spec, details.get("architecture", ""), trained_tokens)


def must_be_gguf(spec: ModelSpec, path: Path) -> bool:
    """Return whether the model's file must be valid GGUF. A model that runs in a custom server command may use any file or folder."""
    return spec.has_file or spec.is_gguf_adapter or path.suffix == ".gguf"


def read_validated_header(spec: ModelSpec, path: Path) -> Header:
    """Read a GGUF header and check that the file is complete. Raises ModelLoadFailed otherwise."""
    try:
        header = read_header(path)
    except BadGguf as error:
        raise ModelLoadFailed(spec.name, f"{path}: {error}") from error
    size_bytes = path.stat().st_size
    if size_bytes < header.needed_bytes:
        raise ModelLoadFailed(spec.name, f"{path}: the file is truncated: it has {size_bytes} of {header.needed_bytes} bytes")
    if (begins_at := _find_hole(path, size_bytes)) < size_bytes:
        raise ModelLoadFailed(spec.name, f"{path}: the file is incomplete: it has no data at byte {begins_at}")
    return header


def _find_hole(path: Path, size_bytes: int) -> int:
    """Return the offset of the file's first large sparse region, or `size_bytes` if none. Such a hole suggests an unfinished download."""
    with path.open("rb") as file:
        begins_at = end = 0
        while end < size_bytes:
            try:
                begins_at = os.lseek(file.fileno(), end, os.SEEK_HOLE)
            except OSError:  # the file system cannot tell
                break
            try:
                end = os.lseek(file.fileno(), begins_at, os.SEEK_DATA)
            except OSError:  # no data follows
                end = size_bytes
            if end - begins_at >= MIN_HOLE_BYTES:
                return begins_at
    return size_bytes


def file_error(spec: ModelSpec, error: OSError, path: Path) -> ModelLoadFailed:
    """Return the error for a file that could not be read or written. It names `path` if the system names no file."""
    why = f"{error.strerror or error}: {error.filename or path}"
    if isinstance(error, PermissionError):
        why += "; give the user that runs Roost access to it (for a model's file: chmod a+r)"
    return ModelLoadFailed(spec.name, why)


def check_sha256(spec: ModelSpec, path: Path, found: str) -> None:
    if found != spec.sha256:
        raise ModelLoadFailed(spec.name, f"{path} has sha256 {found}; its entry specifies {spec.sha256}")
