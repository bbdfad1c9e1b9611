"""Read a model's size, context length and architecture from its source, without downloading its weights."""

import asyncio
import json
import os
import re
import ssl
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

import aiohttp

from roost.cluster.errors import message_of
from roost.cluster.models.hub_choice import source_of
from roost.cluster.models.sources import file_name, hub_file, is_hub_repository, needs_file_choice
from roost.cluster.names import printable
from roost.cluster.values import table
from roost.infra.gguf.header import MAGIC, later_shard_number, read_shape, shards_of
from roost.infra.http.client import check_status, trusted_certificates
from roost.worker.checksums import short_digest
from roost.worker.engines.command.families.shape import context_of
from roost.worker.model_files.convert.llama_shape import llama_shape
from roost.worker.model_files.convert.model_config import UnsupportedModel
from roost.worker.model_files.convert.pre_tokenizer import pre_tokenizer
from roost.worker.model_files.download.hub_access import TIMEOUT_S, Uninspected, file_url, hub_headers
from roost.worker.model_files.download.hub_names import choose_on_hub
from roost.worker.redirects import RedirectRefused, source_client

HEAD_BYTES: Final = 2 * 1024 * 1024  # has a GGUF file's dimensions, which come before its vocabulary
MAX_NAME: Final = 64  # characters of an architecture or a data type
_VOCABULARY: Final = re.compile(rb',\s*"vocab"\s*:')

Details = dict[str, int | str]
ReadStart = Callable[[str, int], Awaitable[tuple[bytes, int]]]
"""Given a file's source and a number of bytes, returns at least that much of its start, and its size (0: unknown). Raises Uninspected."""


async def inspect_source(source: str, read: ReadStart) -> Details:
    """Return a model's details, without those that are unknown. Raises Uninspected.

    - `size_bytes`, `context_tokens`: the size of its weights, and the context that it was trained for.
    - `architecture`: of a GGUF file.
    - `file_id`: the same for all hub names of one file.
    - `dtype`: of a repository's weights.
    - `converted_bytes` or `unconvertible`: a repository's size as a GGUF file, or why it cannot become one, as a verb phrase.
    """
    if needs_file_choice(source) and (chosen := await asyncio.to_thread(choose_on_hub, source, os.environ)) is not None:
        file = source_of(hub_file(source), chosen)
        return await inspect_source(file, read) | {"size_bytes": chosen.size_bytes, "file_id": short_digest(file.lower().encode())}
    found = await (_inspect_repository if is_hub_repository(source) else _inspect_file)(source, read)
    return {key: value for key, value in found.items() if value}


async def _inspect_file(source: str, read: ReadStart) -> Details:
    name = file_name(source)
    if shard := later_shard_number(Path(name)):
        raise Uninspected(f"{name} is part {shard} of a model; name its first part", is_invalid=True)
    start, size_bytes = await read(source, HEAD_BYTES)
    for part in shards_of(Path(name))[1:]:
        if size_bytes:  # otherwise the total is unknown
            size_bytes += (await read(source.replace(name, part.name), 1))[1]
    if name.endswith(".gguf") and not start.startswith(MAGIC):
        raise Uninspected(f"{name} is not a GGUF file", is_invalid=True)
    return {"size_bytes": size_bytes, **await asyncio.to_thread(_header_details, start)}


def _header_details(start: bytes) -> Details:
    with tempfile.NamedTemporaryFile() as file, suppress(ValueError, OverflowError, OSError):  # a length may be NaN or infinite
        file.write(start)
        file.flush()
        header = read_shape(Path(file.name))
        architecture = str(header.metadata.get("general.architecture", ""))[:MAX_NAME]
        return {"context_tokens": header.get_int("context_length"), "architecture": architecture}
    return {}


async def _inspect_repository(source: str, read: ReadStart) -> Details:
    try:
        config = _json((await read(f"{source}/config.json", HEAD_BYTES))[0])
    except Uninspected as error:
        with suppress(Uninspected):  # Mistral's own format
            config = _json((await read(f"{source}/params.json", HEAD_BYTES))[0])
            size_bytes = await stored_weights_bytes(source, "consolidated.safetensors", read) or 0
            return {"size_bytes": size_bytes, "context_tokens": context_of(config), "unconvertible": "has no config.json"}
        raise Uninspected(
            f"{error}. For a GGUF repository, write {source}:QUANT or {source}:latest", is_invalid=error.is_invalid
        ) from error
    safetensors_bytes = await stored_weights_bytes(source, "model.safetensors", read)
    dtype = config.get("dtype") or config.get("torch_dtype")
    found: Details = {
        "size_bytes": safetensors_bytes or await stored_weights_bytes(source, "pytorch_model.bin", read) or 0,
        "context_tokens": context_of(table(config.get("text_config"))) or context_of(config),
        "dtype": dtype if isinstance(dtype, str) and dtype.isidentifier() and len(dtype) <= MAX_NAME else "",
    }
    try:
        shape = llama_shape(config)
        await _check_tokenizer(source, read)
    except UnsupportedModel as error:
        return found | {"unconvertible": printable(str(error))}
    return found | (
        {"unconvertible": "has no safetensors weights"} if safetensors_bytes is None else {"converted_bytes": shape.converted_bytes}
    )


async def stored_weights_bytes(source: str, name: str, read: ReadStart) -> int | None:
    """Return the size of a weights file or of its shards: 0 if that is unknown, and None if the repository has neither."""
    try:
        return (await read(f"{source}/{name}", 1))[1]
    except Uninspected as error:
        is_missing = error.is_invalid
    try:
        found = re.search(rb'"total_size":\s*(\d{1,18})', (await read(f"{source}/{name}.index.json", 1000))[0])
    except Uninspected as error:
        return None if is_missing and error.is_invalid else 0
    return int(found[1]) if found else 0


async def _check_tokenizer(source: str, read: ReadStart) -> None:
    """Raise UnsupportedModel if the start of the tokenizer, which has everything but its vocabulary, rules out a conversion."""
    try:
        start = (await read(f"{source}/tokenizer.json", HEAD_BYTES))[0]
    except Uninspected as error:
        if error.is_invalid:
            raise UnsupportedModel("has no tokenizer.json") from error
        return
    tokenizer = _json(start) or _json(_VOCABULARY.split(start, maxsplit=1)[0] + b"}}")
    if {"model", "pre_tokenizer"} <= tokenizer.keys():  # otherwise its keys are in an unusual order
        pre_tokenizer(tokenizer)


def _json(content: bytes) -> Mapping[str, object]:
    try:
        return table(json.loads(content))
    except ValueError, RecursionError:
        return {}


async def read_from_web(environment: Mapping[str, str], source: str, count: int, *, is_confined: bool = False) -> tuple[bytes, int]:
    """Read the start of a hub file or a URL. See `ReadStart`."""
    url, headers = source, {"Range": f"bytes=0-{count - 1}"}
    if source.startswith("hf:"):
        url = file_url(environment, hub_file(source))
        headers |= hub_headers(environment)
    client = source_client(url, TIMEOUT_S, headers, is_confined=is_confined)
    client.tls = lambda: _tls_context(os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR"))
    try:
        async with client, await client.send("GET", url) as response:
            if (status := response.status) in (401, 403, 404):
                why = "does not exist" if status == 404 else "does not exist, or needs a token (HF_TOKEN, where Roost runs)"
                raise Uninspected(f"{source} {why}", is_invalid=True)
            check_status(response)
            start = bytearray()
            async for block in response.content.iter_any():
                start += block
                if len(start) >= count:
                    break
            size = response.headers.get("content-range", "").rpartition("/")[2] or response.headers.get("content-length", "")
            return bytes(start), int(size) if size.isdecimal() else 0
    except RedirectRefused as error:
        raise Uninspected(f"{source} cannot be read: {error}") from error
    except (aiohttp.ClientError, OSError, UnicodeError) as error:
        raise Uninspected(f"{source} cannot be reached: {message_of(error)}") from error


@lru_cache(maxsize=1)
def _tls_context(*_variables: str | None) -> ssl.SSLContext:
    """Load the trusted certificates once for all of a model's files, since that takes tens of milliseconds."""
    return trusted_certificates()
