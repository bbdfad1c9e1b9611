"""Read a model's size and context length from its source, without downloading its weights."""

from __future__ import annotations

import asyncio
import json
import re
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

import httpx

from roost.cluster.errors import message_of
from roost.cluster.models.sources import file_name, hub_file, is_hub_repository
from roost.cluster.redaction import without_secrets
from roost.cluster.values import table
from roost.worker.engines.gguf.header import MAGIC, BadGguf, read_shape, shards_of
from roost.worker.model_files.download.hub_weights import INDEX
from roost.worker.redirects import RedirectRefused, async_redirect_hooks

HEAD_BYTES: Final = 2 * 1024 * 1024  # has a GGUF file's dimensions, which come before its vocabulary
TIMEOUT_S: Final = 10.0
_CONTEXT_KEYS: Final = ("max_position_embeddings", "n_positions", "max_sequence_length", "seq_length")

ReadStart = Callable[[str, int], Awaitable[tuple[bytes, int]]]
"""Given a file's source and a number of bytes, returns at least that much of its start, and its size (0: unknown). Raises Uninspected."""


class Uninspected(Exception):
    """A source could not be read. `is_invalid`: it is at fault itself, so that another worker would not do better."""

    def __init__(self, why: str, *, is_invalid: bool = False) -> None:
        super().__init__(without_secrets(why))
        self.is_invalid = is_invalid


async def inspect_source(source: str, read: ReadStart) -> dict[str, int]:
    """Return a model's `size_bytes` and `context_tokens`, either of which may be 0. Raises Uninspected."""
    if is_hub_repository(source):
        return await _inspect_repository(source, read)
    name = file_name(source)
    start, size_bytes = await read(source, HEAD_BYTES)
    for shard in shards_of(Path(name))[1:]:
        if size_bytes:  # otherwise the total is unknown
            size_bytes += (await read(source.replace(name, shard.name), 1))[1]
    if name.endswith(".gguf") and not start.startswith(MAGIC):
        raise Uninspected(f"{name} is not a GGUF file", is_invalid=True)
    return {"size_bytes": size_bytes, "context_tokens": await asyncio.to_thread(_context_of, start)}


def _context_of(start: bytes) -> int:
    with tempfile.NamedTemporaryFile() as file, suppress(BadGguf, OSError):
        file.write(start)
        file.flush()
        return read_shape(Path(file.name)).get_int("context_length")
    return 0


async def _inspect_repository(source: str, read: ReadStart) -> dict[str, int]:
    try:
        config = _json((await read(f"{source}/config.json", HEAD_BYTES))[0])
    except Uninspected as error:
        with suppress(Uninspected):  # Mistral's own format
            await read(f"{source}/params.json", 1)
            return {}
        raise Uninspected(f"{error}. For a GGUF repository, name the file: {source}/FILE.gguf", is_invalid=error.is_invalid) from error
    size_bytes = 0
    with suppress(Uninspected):
        size_bytes = (await read(f"{source}/model.safetensors", 1))[1]
    with suppress(Uninspected):
        found = None if size_bytes else re.search(rb'"total_size":\s*(\d{1,18})', (await read(f"{source}/{INDEX}", 1000))[0])
        size_bytes = int(found[1]) if found else size_bytes
    config = {**table(config.get("text_config")), **config}
    return {"size_bytes": size_bytes, "context_tokens": next((each for key in _CONTEXT_KEYS if type(each := config.get(key)) is int), 0)}


def _json(content: bytes) -> Mapping[str, object]:
    try:
        return table(json.loads(content))
    except (ValueError, RecursionError):
        return {}


async def read_from_web(environment: Mapping[str, str], source: str, count: int, *, is_confined: bool = False) -> tuple[bytes, int]:
    """Read the start of a hub file or a URL. See `ReadStart`."""
    url, headers = source, {"Accept-Encoding": "identity", "Range": f"bytes=0-{count - 1}"}
    if source.startswith("hf:"):
        file, hub = hub_file(source), environment.get("HF_ENDPOINT") or "https://huggingface.co"
        url = f"{hub.rstrip('/')}/{file.repository}/resolve/{file.revision}/{quote(file.path)}"
        if token := _hub_token(environment):  # httpx drops it on a redirect to another host
            headers["Authorization"] = f"Bearer {token}"
    try:
        hooks = async_redirect_hooks(url, is_confined=is_confined)
        async with (
            httpx.AsyncClient(follow_redirects=True, timeout=TIMEOUT_S, event_hooks={"request": hooks}) as client,
            client.stream("GET", url, headers=headers) as response,
        ):
            if (status := response.status_code) in (401, 403, 404):
                why = "does not exist" if status == 404 else "does not exist, or needs a token (the workers' HF_TOKEN)"
                raise Uninspected(f"{source} {why}", is_invalid=True)
            start = b""
            async for block in response.raise_for_status().aiter_bytes():
                if len(start := start + block) >= count:
                    break
            size = response.headers.get("content-range", "").rpartition("/")[2] or response.headers.get("content-length", "")
            return start, int(size) if size.isdecimal() else 0
    except RedirectRefused as error:
        raise Uninspected(f"{source} cannot be read: {error}") from error
    except (httpx.HTTPError, httpx.InvalidURL, OSError, UnicodeError) as error:
        raise Uninspected(f"{source} cannot be reached: {message_of(error)}") from error


def _hub_token(environment: Mapping[str, str]) -> str:
    """Find the token as huggingface_hub does, which takes 1 s to import."""
    home = environment.get("HF_HOME") or f"{environment.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    token = environment.get("HF_TOKEN") or environment.get("HUGGING_FACE_HUB_TOKEN", "")
    with suppress(OSError, ValueError, RuntimeError):
        token = token or Path(environment.get("HF_TOKEN_PATH") or f"{home}/token").expanduser().read_text()
    return "".join(token.split())
