"""Tell from a GGUF file whether it is an embedder or a reranker, and how llama.cpp combines its token vectors (pooling)."""

from dataclasses import replace
from pathlib import Path
from typing import Final

from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.infra.gguf.header import Header, read_header, shards_of

RANK: Final = "rank"
_FILE_POOLINGS: Final = {1: "mean", 2: "cls", 3: "last", 4: RANK}  # llama.h, llama_pooling_type


def pooling_of(spec: ModelSpec, header: Header) -> str:
    """Return the configured pooling type, or else the file's. Return "" for a chat model, whose embedding is that of its last token."""
    pooling = spec.options.get("pooling") or _FILE_POOLINGS.get(header.get_int("pooling_type"))
    return str(pooling or ("" if is_causal(header) else "last"))


def takes_whole_inputs(spec: ModelSpec, header: Header) -> bool:
    """Return whether llama.cpp must compute each of the model's inputs in one batch, as for BERT."""
    return spec.engine == LLAMA_SERVER and (not is_causal(header) or pooling_of(spec, header) in ("cls", "mean"))


def with_tasks(spec: ModelSpec, header: Header, *, is_reranker: bool) -> ModelSpec:
    """Return `spec` with what decides its routes: `is_encoder`, and `options.pooling` for a reranker."""
    if spec.engine != LLAMA_SERVER:
        return spec
    if is_reranker and "pooling" not in spec.options:
        spec = replace(spec, options={**spec.options, "pooling": RANK})
    return spec if is_causal(header) else replace(spec, is_encoder=True)


def is_reranker(path: Path, header: Header) -> bool:
    """Tell a reranker by its pooling type or, since most name none, by its classification head. Raises BadGguf, OSError."""
    stated = _FILE_POOLINGS.get(header.get_int("pooling_type"))
    return stated == RANK or (stated is None and not is_causal(header) and has_classifier(path))


def has_classifier(path: Path) -> bool:
    """Return whether a model has the classification head that a reranker needs. Raises BadGguf, OSError."""
    return any(read_header(part).has_classifier for part in shards_of(path))


def is_causal(header: Header) -> bool:
    """Return whether the model can generate text, unlike an encoder such as BERT."""
    return bool(header.get_int("attention.causal", 1))
