"""Read a GGUF model's headers from its source, so that it can be sized before its download."""

import asyncio
import os
import tempfile
from collections.abc import Callable, Hashable
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cluster.errors import message_of
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.sources import file_name, projector_sources
from roost.infra.gguf.header import MAGIC, BadGguf, read_header, shards_of
from roost.worker.engines.command.families.hub_model import HubModel
from roost.worker.engines.gguf.companions import projector_of
from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.download.hub_models import read_remote
from roost.worker.model_files.download.inspection import ReadStart
from roost.worker.recipes.facts import GgufFile
from roost.worker.recipes.file_facts import has_unknown_template, read_gguf

HEADER_BYTES: Final = (2**18, 2**24, 2**26)  # tried in turn: a header without a vocabulary, a usual one, and the limit
MAX_REMEMBERED: Final = 256
HUB_TIMEOUT_S: Final = 5.0
TIMEOUT_S: Final = 60.0  # for all files of a model


class SourceHeaders:
    """Reads and remembers the facts of files that are not on disk. `reader_of` returns what may read an entry's source."""

    def __init__(self, reader_of: Callable[[ModelSpec], ReadStart]) -> None:
        self._reader_of = reader_of
        self._known: dict[Hashable, GgufFile | BadGguf] = {}
        self._reading = asyncio.Lock()  # bounds the memory, and lets a second query use the first one's result

    def known(self, entry: ModelSpec) -> GgufFile | BadGguf | None:
        """Return what the last read of the entry's source has found, if anything."""
        return self._known.get(_key_of(entry))

    async def hub_model(self, entry: ModelSpec) -> HubModel | None:
        """Describe a vLLM or SGLang model that is on the hub. Return None if that cannot be read soon."""
        with suppress(Uninspected, TimeoutError):
            async with asyncio.timeout(HUB_TIMEOUT_S):
                return await read_remote(entry.preset, entry.source, self._reader_of(entry))
        return None

    async def read(self, entry: ModelSpec) -> None:
        """Read the entry's source, unless it is known to be valid. Raises Uninspected."""
        key = _key_of(entry)
        try:
            async with asyncio.timeout(TIMEOUT_S), self._reading:
                if not isinstance(self._known.get(key), GgufFile):
                    self._known[key] = await _read_model(entry, self._reader_of(entry))
        except BadGguf as error:
            self._known[key] = BadGguf(str(error))  # without the traceback, whose frames hold the bytes
        except (OSError, ValueError, OverflowError) as error:
            raise Uninspected(f"its header cannot be read: {message_of(error)}") from error
        if len(self._known) > MAX_REMEMBERED:
            del self._known[next(iter(self._known))]


def _key_of(entry: ModelSpec) -> Hashable:
    """Return the settings on which the facts of an entry's source depend."""
    draft, template = (str(entry.options.get(name, "")) for name in ("draft", "chat_template"))
    return entry.source, entry.mmproj, draft, template, has_unknown_template(entry)


async def _read_model(entry: ModelSpec, read: ReadStart) -> GgufFile:
    with tempfile.TemporaryDirectory() as folder:
        first = Path(folder, file_name(entry.source))
        for part in shards_of(first):
            await _copy_header(entry.source.replace(first.name, part.name), part, read)
        if (projector := projector_of(entry, first)) is not None and projector.parent == first.parent:
            for source in projector_sources(entry.source, entry.mmproj):
                with suppress(Uninspected):
                    await _copy_header(source, projector, read)
                    break
        return await asyncio.to_thread(_facts_of, first, entry)


def _facts_of(path: Path, entry: ModelSpec) -> GgufFile:
    file = read_gguf(path, entry)
    file.layers()  # it keeps the result, and the path will be gone
    return file


async def _copy_header(source: str, path: Path, read: ReadStart) -> None:
    """Make `path` a sparse file with the source's header and size. Raises Uninspected, BadGguf, OSError."""
    for count in HEADER_BYTES:
        if await asyncio.to_thread(_write_sparse, path, *await read(source, count), count):
            return
    raise Uninspected(f"{path.name} has no complete header in its first {HEADER_BYTES[-1]} bytes")


def _write_sparse(path: Path, start: bytes, size_bytes: int, count: int) -> bool:
    """Return False if the header may go on after `start`, for which `count` bytes were requested."""
    path.write_bytes(start)
    try:
        needed_bytes = read_header(path).needed_bytes  # before the file grows, since zeros would parse too
    except BadGguf:
        if len(start) < count or not start.startswith(MAGIC):
            raise
        return False
    if 0 < size_bytes < needed_bytes:
        raise BadGguf(f"the file is truncated: it has {size_bytes} of {needed_bytes} bytes")
    os.truncate(path, size_bytes or needed_bytes)
    return True
