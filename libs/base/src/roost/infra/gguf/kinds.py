"""Tell from a GGUF file's header what it is for."""

from functools import lru_cache
from pathlib import Path
from typing import Final

from roost.cluster.models.file_roles import FileKind, FileRole
from roost.infra.gguf.architectures import is_known
from roost.infra.gguf.header import BadGguf, Header, later_shard_number, read_header, read_shape, shards_of

PROJECTOR_ARCHITECTURE: Final = "clip"  # of every multimodal projector in llama.cpp
CACHED_FILES: Final = 10_000
_DRAFT_ARCHITECTURES: Final = ("eagle3", "dflash", "-assistant")  # at the end of the name


def kind_of(path: Path) -> FileKind | None:
    """Return what a file is, or None if its header cannot tell. The result is cached while the file is unchanged."""
    try:
        found = path.stat()
        return None if later_shard_number(path) else _cached_kind(path, (found.st_ino, found.st_size, found.st_ctime_ns))
    except BadGguf, OSError:  # its load says what is wrong
        return None


@lru_cache(maxsize=CACHED_FILES)
def _cached_kind(path: Path, _identity: tuple[int, ...]) -> FileKind | None:
    header = read_shape(path)
    return _kind_in(header, path) if header.metadata else None


def _kind_in(header: Header, path: Path) -> FileKind:
    architecture, declared = header.architecture, header.metadata.get("general.type")
    title = str(header.metadata.get("general.name", "")).casefold()
    if architecture == PROJECTOR_ARCHITECTURE:
        return FileKind(FileRole.PROJECTOR, width=header.get_int("vision.projection_dim"), title=title)
    if "imatrix" in (declared, architecture) or path.name.startswith("ggml-vocab-") or _is_draft_head(path, header):
        return FileKind(FileRole.COMPANION)
    if declared == "adapter":
        return FileKind(FileRole.UNUSABLE, "it is a LoRA adapter; to use it, give it an entry with a `base`")
    if not header.vocabulary:
        return FileKind(FileRole.UNUSABLE, "it has no vocabulary, so it is no language model")
    width = header.get_int("embedding_length")
    if architecture and not is_known(architecture):
        why = (
            f"this llama.cpp does not have its architecture {architecture[:64]!r}; upgrade Roost, or let another server run it: --adopt URL"
        )
        return FileKind(FileRole.UNUSABLE, why, width)
    blocks = header.get_int("block_count") - header.get_int("nextn_predict_layers")
    return FileKind(FileRole.MODEL, width=width, shape=(architecture, width, blocks), title=title)


def _is_draft_head(path: Path, header: Header) -> bool:
    """Return whether the file only predicts further tokens for another model. An MTP head has its model's header, but no first block."""
    if header.architecture.endswith(_DRAFT_ARCHITECTURES):
        return True
    if not header.get_int("nextn_predict_layers") or len(shards_of(path)) > 1:
        return False
    return not any(name.startswith("blk.0.") for name in read_header(path).tensor_bytes)
