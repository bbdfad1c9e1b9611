"""GGUF files by where they come from: this machine, the Hugging Face hub or the web. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from roost.cluster.errors import InvalidField

_HUB: Final = re.compile(r"hf:(?P<repository>[\w.-]+/[\w.-]+)(?:@(?P<revision>[\w.-]+))?(?:/(?P<path>[^@?#\\]+\.gguf))?")
_PLAIN: Final = re.compile(r"(?:file://(?:localhost)?(?=/))?(?P<path>(?:[A-Za-z]:)?[^:]+\.gguf)", re.IGNORECASE)
_WAY: Final = re.compile(r"/+(?:(?:chat/)?completions/*)?(?=#|$)")
_PAGE: Final = re.compile(r"(?<=^https://huggingface\.co/)([^/]+/[^/]+)/blob/")
_REPOSITORY_PAGE: Final = re.compile(r"https://huggingface\.co/([\w.-]+/[\w.-]+)/?")
_HERE: Final = ("path", "package", "quantize")


def entry_meant(model: str, entry: Mapping[str, object]) -> Mapping[str, object]:
    """The catalogue entry with its source in full, and its checksum as digits alone, in small letters; what is no text stays as it is."""
    source, digits = entry.get("source"), entry.get("sha256")
    changed = {"source": _source_meant(source, model)} if isinstance(source, str) else {}
    if isinstance(digits, str):
        changed["sha256"] = digits.lower().removeprefix("sha256:")
    return {**entry, **changed}


def _source_meant(written: str, model: str) -> str:
    """The source in full for what people write: a file's path alone, the page of a model or a file on the hub, a server's address
    without the name that it has for the model, which then is `model`, or with the way that clients ask.
    """
    if found := _PLAIN.fullmatch(written):
        return f"path:{found['path']}"
    if found := _REPOSITORY_PAGE.fullmatch(written):
        return f"hf:{found[1]}"
    if written.partition("://")[0] not in ("http", "https"):
        return written
    if written.partition("?")[0].endswith(".gguf"):
        return _PAGE.sub(r"\1/resolve/", written)
    address, _, served = _WAY.sub("", written, count=1).partition("#")
    return f"{address}#{served or model}"


def is_server(source: str) -> bool:
    """Whether it is a server elsewhere and its name for a model."""
    return source.partition(":")[0] in ("http", "https") and "#" in source


def is_gguf(source: str) -> bool:
    """Whether it means a file that is run here. What has a "#" is a server and its name for a model."""
    return source.partition(":")[0] in _HERE or is_fetched(source)


def is_fetched(source: str) -> bool:
    """Whether the file is somewhere else."""
    kind = source.partition(":")[0]
    return kind == "hf" or (kind in ("http", "https") and "#" not in source)


def is_published(source: str) -> bool:
    """Whether it means a model as its authors publish it, of which a GGUF file is made here."""
    return source.startswith("hf:") and not hub_file(source).path


@dataclass(frozen=True, slots=True)
class HubFile:
    """A file of a repository on the Hugging Face hub. `revision` is a branch, a tag or a commit. `path` empty: the model that is the
    repository's own, as its authors publish it, of which a GGUF file is made.
    """

    repository: str
    revision: str
    path: str


def hub_file(source: str) -> HubFile:
    """Raises InvalidField."""
    found = _HUB.fullmatch(source)
    path = (found and found["path"]) or ""
    if found is None or ".." in path.split("/") or "//" in source or found["repository"].endswith(".gguf"):
        raise InvalidField("source", f'{source[:120]!r} is nothing on the hub: write "hf:ORG/REPO/FILE.gguf" or "hf:ORG/REPO"')
    return HubFile(found["repository"], found["revision"] or "main", path)


def file_name(source: str) -> str:
    """The name that the fetched file has at its source, or by the repository that it is made of. Raises InvalidField."""
    if source.startswith("hf:"):
        file = hub_file(source)
        return (file.path or f"{file.repository}.gguf").rpartition("/")[2]
    address = urlsplit(source)
    name = address.path.rpartition("/")[2]
    if address.scheme not in ("http", "https") or not address.hostname or not re.fullmatch(r"[\w%.+-]+\.gguf", name):
        raise InvalidField("source", f'{source[:120]!r} is no GGUF file: write "https://HOST/FILE.gguf"')
    return name
