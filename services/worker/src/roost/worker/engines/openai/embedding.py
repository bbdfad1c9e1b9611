"""Build and parse the embedding requests of OpenAI-compatible servers. No IO."""

import base64
import json
import struct
from collections.abc import Mapping, Sequence

from roost.cluster.embedding import Embedding
from roost.relay.vectors import shortened
from roost.worker.engines.interface import GeneratedToken
from roost.worker.engines.upstream.errors import error_text


def embedding_body(model: str, embedding: Embedding) -> Mapping[str, object]:
    """Build the body for /embeddings. Base64 is a quarter of the size of decimal floats and needs no parsing."""
    body: dict[str, object] = {"model": model, "input": list(embedding.inputs), "encoding_format": "base64"}
    return body | {"dimensions": embedding.dimensions} if embedding.dimensions else body


def read_embeddings(text: str | bytes, count: int, dimensions: int = 0) -> tuple[Sequence[GeneratedToken], int]:
    """Return one `GeneratedToken` per input, holding its vector, and the prompt token count. Raises ValueError if malformed.

    Embeddings without an index, or all with index 0, are taken to be in input order. A vector is shortened to `dimensions` if the server
    has not done so; 0 keeps all. Raises InvalidField if it has fewer.
    """
    try:
        response = json.loads(text)
        if isinstance(response, dict) and response.get("error"):
            raise ValueError(error_text(response))
        entries = response["data"]
        by_index = {one.get("index"): one for one in entries}
        is_numbered = by_index.keys() not in ({0}, {None})
        if not is_numbered and len(entries) != count:
            raise ValueError(f"{len(entries)} embeddings for {count} inputs")
        ordered = [by_index[index] for index in range(count)] if is_numbered else entries
        tokens = [GeneratedToken(-1, "", json.dumps({"embedding": _packed(one["embedding"], dimensions)})) for one in ordered]
        return tokens, int((response.get("usage") or {}).get("prompt_tokens") or 0)
    except (LookupError, TypeError, AttributeError, struct.error, RecursionError) as error:
        raise ValueError(f"no embedding for each input ({type(error).__name__}: {error})") from error


def _packed(embedding: str | Sequence[float], dimensions: int) -> str:
    """Return the vector as base64 of little-endian float32 values. Some servers ignore `encoding_format` and send floats."""
    if isinstance(embedding, str):
        if not dimensions:
            return embedding
        embedding = [number for (number,) in struct.iter_unpack("<f", base64.b64decode(embedding))]
    if dimensions not in (0, len(embedding)):
        embedding = shortened(embedding, dimensions)
    return base64.b64encode(struct.pack(f"<{len(embedding)}f", *embedding)).decode()
