"""Embeddings as OpenAI-compatible servers are asked for them, and what they answer. Pure."""

from __future__ import annotations

import base64
import json
import struct
from collections.abc import Mapping, Sequence
from typing import Final

from roost.cluster.embedding import Embedding
from roost.worker.engines.interface import GeneratedToken
from roost.worker.engines.openai.sse import error_text

MAX_ANSWER_BYTES: Final = 64 * 1024 * 1024  # 2,048 inputs of 6,000 dimensions


def embedding_body(model: str, embedding: Embedding) -> Mapping[str, object]:
    """What is asked of /embeddings: as bytes, which take a quarter of the digits and no time to read."""
    asked: dict[str, object] = {"model": model, "input": list(embedding.inputs), "encoding_format": "base64"}
    return asked | {"dimensions": embedding.dimensions} if embedding.dimensions else asked


def read_embeddings(text: str, count: int) -> tuple[Sequence[GeneratedToken], int]:
    """One token for each input, in order, and the tokens that were read. Raises ValueError for an answer that is none.

    Servers that do not number the embeddings, or all alike, send them in the order of the inputs.
    """
    try:
        answer = json.loads(text)
        if isinstance(answer, dict) and answer.get("error"):
            raise ValueError(error_text(answer))
        told = answer["data"]
        by_index = {one.get("index"): one for one in told}
        is_numbered = by_index.keys() not in ({0}, {None})
        if not is_numbered and len(told) != count:
            raise ValueError(f"{len(told)} embeddings for {count} inputs")
        ordered = [by_index[index] for index in range(count)] if is_numbered else told
        tokens = [GeneratedToken(-1, "", json.dumps({"embedding": _packed(one["embedding"])})) for one in ordered]
        return tokens, int((answer.get("usage") or {}).get("prompt_tokens") or 0)
    except (LookupError, TypeError, AttributeError, struct.error, RecursionError) as error:
        raise ValueError(f"no embedding for each input ({type(error).__name__}: {error})") from error


def _packed(embedding: str | Sequence[float]) -> str:
    """Numbers of 32 bits, little-endian, in base64. Some servers send digits whatever they are asked for."""
    if isinstance(embedding, str):
        return embedding
    return base64.b64encode(struct.pack(f"<{len(embedding)}f", *embedding)).decode()
