"""Read a GGUF file's header without loading the model: dimensions, vocabulary and expected file size.

Supports little-endian files of versions 2 and 3. Format: github.com/ggml-org/ggml/blob/master/docs/gguf.md.
"""

import math
import mmap
import re
import struct
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

MAGIC: Final = b"GGUF"
VERSIONS: Final = (2, 3)
MAX_ENTRIES: Final = 1_000_000  # metadata entries or tensors; the largest models have a few thousand
MAX_KEY_BYTES: Final = 65_535  # the format's own limit
MAX_DIMENSIONS: Final = 8
CACHED_HEADERS: Final = 128
SETTLED_S: Final = 2.0  # file timestamps are coarse, so a file changed more recently could change again unnoticed
TOKENS: Final = "tokenizer.ggml.tokens"
CHAT_TEMPLATE: Final = "tokenizer.chat_template"
MAX_TEMPLATE_OFFSET: Final = 24 * 2**20  # the largest vocabularies with their merges take 16 MB
TOOL_USE_TEMPLATE: Final = f"{CHAT_TEMPLATE}.tool_use"  # llama.cpp takes it for a chat with tools
TOOLS: Final = re.compile(rb"\btools\b|tool_call")
THINKING: Final = re.compile(rb"<think>|enable_thinking|reasoning_effort|\[THINK\]|<\|START_THINKING\|>|<seed:think>")

_STRING, _ARRAY = 8, 9
_SCALARS: Final = {0: "<B", 1: "<b", 2: "<H", 3: "<h", 4: "<I", 5: "<i", 6: "<f", 7: "<?", 10: "<Q", 11: "<q", 12: "<d"}
# ggml type id -> (weights per block, bytes per block), from ggml.h and ggml-common.h. They give the exact end of a file's last tensor.
_BLOCKS: Final = {
    0: (1, 4), 1: (1, 2), 2: (32, 18), 3: (32, 20), 6: (32, 22), 7: (32, 24), 8: (32, 34), 9: (32, 36), 10: (256, 84), 11: (256, 110),
    12: (256, 144), 13: (256, 176), 14: (256, 210), 15: (256, 292), 16: (256, 66), 17: (256, 74), 18: (256, 98), 19: (256, 50),
    20: (32, 18), 21: (256, 110), 22: (256, 82), 23: (256, 136), 24: (1, 1), 25: (1, 2), 26: (1, 4), 27: (1, 8), 28: (1, 8),
    29: (256, 56), 30: (1, 2), 34: (256, 54), 35: (256, 66), 39: (32, 17),
}  # fmt: skip
_SHARD: Final = re.compile(r"^(.*)-(\d{5})-of-(\d{5})\.gguf$")

Scalar = str | int | float | bool


class BadGguf(ValueError):
    """The file is not GGUF, or is corrupt or truncated."""


@dataclass(frozen=True, slots=True)
class Array:
    """A GGUF metadata array: its length, and its values if it is a short numeric array."""

    length: int
    numbers: tuple[int | float, ...] = ()
    has_strings: bool = False


@dataclass(frozen=True, slots=True)
class Header:
    """A parsed GGUF header. `needed_bytes` is the minimum file size, or 0 if only the metadata was read.

    Only `read_header` fills in each tensor's size, dimensions and position in the file, by name.
    """

    metadata: Mapping[str, Scalar | Array]
    needed_bytes: int = 0
    tensor_bytes: Mapping[str, int] = field(default_factory=dict)
    tensor_shapes: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    tensor_offsets: Mapping[str, int] = field(default_factory=dict)

    @property
    def architecture(self) -> str:
        return str(self.metadata.get("general.architecture", ""))

    @property
    def has_classifier(self) -> bool:
        """Whether the file has a classification head, which a reranker needs."""
        return any(name.startswith("cls.") for name in self.tensor_bytes)

    def get_int(self, key: str, default: int = 0) -> int:
        """Return an integer architecture parameter, such as "block_count". For a per-layer array, return the maximum."""
        value = self.metadata.get(f"{self.metadata.get('general.architecture', '')}.{key}", default)
        if isinstance(value, Array):
            value = max(value.numbers, default=default)
        return int(value) if isinstance(value, int | float) else default

    def get_ints(self, key: str) -> tuple[int, ...]:
        """Return a per-layer architecture parameter, or () if it is not an array."""
        value = self.metadata.get(f"{self.metadata.get('general.architecture', '')}.{key}")
        return tuple(map(int, value.numbers)) if isinstance(value, Array) else ()

    @property
    def vocabulary(self) -> int:
        """The vocabulary size, or 0 if the file does not specify it."""
        tokens = self.metadata.get(TOKENS)
        return tokens.length if isinstance(tokens, Array) else self.get_int("vocab_size")


def read_shape(path: Path) -> Header:
    """Read the metadata up to the vocabulary, which covers the model's dimensions. Takes about 1 ms. Raises BadGguf, OSError."""
    with _mapped(path) as reader:
        return Header(dict(reader.metadata(up_to=TOKENS)))


def read_header(path: Path) -> Header:
    """Read the whole header, or return the cached one if the file is unchanged. Raises BadGguf, OSError.

    A first read takes tens of milliseconds with a large vocabulary.
    """
    stat = path.stat()
    if time.time() - stat.st_ctime < SETTLED_S:
        return _parse_header(path)
    return _cached_header(path, (stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns))


@lru_cache(maxsize=CACHED_HEADERS)
def _cached_header(path: Path, _identity: tuple[int, ...]) -> Header:
    return _parse_header(path)


def _parse_header(path: Path) -> Header:
    with _mapped(path) as reader:
        metadata = dict(reader.metadata())
        alignment = metadata.get("general.alignment", 32)
        if not isinstance(alignment, int) or alignment <= 0:
            raise BadGguf(f"invalid alignment {alignment!r}")
        tensors = [reader.tensor() for _ in range(reader.tensors)]
        data_at = -(-reader.at // alignment) * alignment
        sizes = _tensor_sizes(tensors, reader.size_bytes - data_at)
        offsets = {tensor.name: data_at + tensor.offset for tensor in tensors}
        needed_bytes = max((offsets[name] + size for name, size in sizes.items()), default=reader.at)
        return Header(metadata, needed_bytes, sizes, {tensor.name: tensor.shape for tensor in tensors}, offsets)


def _tensor_sizes(tensors: Sequence[_Tensor], data_bytes: int) -> dict[str, int]:
    """Return each tensor's bytes. One of a type that is new reaches to the next tensor, or to the end of the file."""
    offsets = sorted({tensor.offset for tensor in tensors})
    ends = dict(pairwise([*offsets, data_bytes]))
    return {tensor.name: tensor.size_bytes or max(0, ends[tensor.offset] - tensor.offset) for tensor in tensors}


def chat_template_of(path: Path) -> str:
    """Return the model's chat template, or "" if it has none. Raises BadGguf, OSError."""
    found = read_header(path).metadata.get(CHAT_TEMPLATE)
    return found if isinstance(found, str) else ""


def find_template(path: Path, key: str = CHAT_TEMPLATE) -> bytes:
    """Return a chat template, or b"" if the file has none. A search for it is much faster than parsing the vocabulary."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        stored_key = len(key).to_bytes(8, "little") + key.encode()
        if (at := content.find(stored_key, 0, MAX_TEMPLATE_OFFSET)) < 0:
            return b""
        start = at + len(stored_key) + 12  # after the type and the length
        return content[start : start + min(int.from_bytes(content[start - 8 : start], "little"), 2**20)]


def shards_of(path: Path) -> tuple[Path, ...]:
    """Return all shards of a split model, given the first. For any other file, return just `path`."""
    found = _SHARD.match(path.name)
    if found is None or int(found[2]) != 1:
        return (path,)
    return tuple(path.with_name(f"{found[1]}-{part:05d}-of-{found[3]}.gguf") for part in range(1, int(found[3]) + 1))


def first_shard_of(path: Path) -> Path:
    """Return the first shard of a split model, given any shard. For any other file, return `path`."""
    found = _SHARD.match(path.name)
    return path if found is None else path.with_name(f"{found[1]}-00001-of-{found[3]}.gguf")


def later_shard_number(path: Path) -> int:
    """Return the shard number from the file name, or 0 for a first shard or an unsplit model."""
    found = _SHARD.match(path.name)
    return 0 if found is None or int(found[2]) == 1 else int(found[2])


class _Tensor(NamedTuple):
    """A tensor as the header lists it. `offset` counts from the start of the data, and `size_bytes` is 0 if its type is unknown."""

    name: str
    offset: int
    size_bytes: int
    shape: tuple[int, ...]


class _Reader:
    """A cursor over a memory-mapped GGUF file."""

    def __init__(self, content: mmap.mmap) -> None:
        self._content = content
        self.at = 0
        self.size_bytes = len(content)
        if self._take(4) != MAGIC:
            raise BadGguf(f"it is not a GGUF file: it begins with {bytes(content[:4])!r}, not {MAGIC!r}")
        version = self._number("<I")
        if version not in VERSIONS:
            raise BadGguf(f"GGUF version {version} is not supported; use {' or '.join(map(str, VERSIONS))}")
        self.tensors = self._count()
        self._entries = self._count()

    def metadata(self, up_to: str = "") -> Iterator[tuple[str, Scalar | Array]]:
        """Yield the GGUF metadata as (key, value) pairs.

        If `up_to` is the key of an array, yield only that array's length and stop there.
        """
        for _ in range(self._entries):
            key = self._string(MAX_KEY_BYTES)
            if not key:
                raise BadGguf("a header entry has no name")
            kind = int(self._number("<I"))
            if key == up_to and kind == _ARRAY:
                self._number("<I")
                yield key, Array(int(self._number("<Q")))
                return
            yield key, self._value(kind)

    def tensor(self) -> _Tensor:
        name = self._string(MAX_KEY_BYTES)
        dimensions = int(self._number("<I"))
        if dimensions > MAX_DIMENSIONS:
            raise BadGguf(f"a tensor has {dimensions} dimensions")
        shape = struct.unpack(f"<{dimensions}Q", self._take(8 * dimensions))
        block = _BLOCKS.get(int(self._number("<I")))
        begins_at = int(self._number("<Q"))
        return _Tensor(name, begins_at, 0 if block is None else math.prod(shape) // block[0] * block[1], shape)

    def _value(self, kind: int) -> Scalar | Array:
        if kind == _STRING:
            return self._string(len(self._content))
        if kind == _ARRAY:
            return self._array()
        if kind not in _SCALARS:
            raise BadGguf(f"a value has the unknown type {kind}")
        return self._number(_SCALARS[kind])

    def _array(self) -> Array:
        kind, length = int(self._number("<I")), int(self._number("<Q"))
        if kind == _STRING:
            self._skip_strings(length)
            return Array(length, has_strings=True)
        if kind not in _SCALARS:
            raise BadGguf(f"an array holds the unknown type {kind}")
        form = _SCALARS[kind]
        size = struct.calcsize(form) * length
        if length > MAX_DIMENSIONS * 1024:  # a per-token array, not a per-layer one
            self._skip(size)
            return Array(length)
        return Array(length, struct.unpack(f"<{length}{form[1]}", self._take(size)))

    def _skip_strings(self, count: int) -> None:
        """Skip `count` length-prefixed strings. The loop is kept minimal because a vocabulary can have 500,000 of them."""
        content, at, unpack = self._content, self.at, struct.Struct("<Q").unpack_from
        try:
            for _ in range(count):
                at += 8 + unpack(content, at)[0]
        except struct.error, OverflowError:
            at = len(content) + 1
        self._skip(at - self.at)

    def _count(self) -> int:
        count = int(self._number("<Q"))
        if count > MAX_ENTRIES:
            raise BadGguf(f"the header claims {count} entries")
        return count

    def _string(self, longest: int) -> str:
        length = int(self._number("<Q"))
        if length > longest:
            raise BadGguf(f"the header claims a string of {length} bytes")
        return self._take(length).decode("utf-8", "replace")

    def _number(self, form: str) -> int | float | bool:
        value: int | float | bool = struct.unpack(form, self._take(struct.calcsize(form)))[0]
        return value

    def _take(self, size: int) -> bytes:
        begins_at = self.at
        self._skip(size)
        return self._content[begins_at : self.at]

    def _skip(self, size: int) -> None:
        self.at += size
        if self.at > len(self._content):
            raise BadGguf(f"the file is truncated: it ends inside the header, after {len(self._content)} bytes")


@contextmanager
def _mapped(path: Path) -> Iterator[_Reader]:
    with path.open("rb") as file:
        try:
            content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except ValueError as error:  # an empty file cannot be mapped
            raise BadGguf("the file is empty") from error
    with content:
        yield _Reader(content)
