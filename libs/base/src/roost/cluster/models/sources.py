"""Parse model sources: local GGUF files, the Hugging Face hub, URLs and remote servers."""

import hashlib
import posixpath
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from roost.cluster.errors import InvalidField
from roost.cluster.redaction import without_secrets

_REPOSITORY: Final = r"(?P<repository>[\w.-]+/[\w.-]+)(?:@(?P<revision>[\w.-]+))?"
_HUB: Final = re.compile(rf"hf:{_REPOSITORY}(?:/(?P<path>[^@?#\\]+\.\w+)|:(?P<tag>\w[\w.-]*))?")
_BARE: Final = re.compile(rf"(?=\w){_REPOSITORY}(?::(?P<tag>\w[\w.-]*))?")
_HUB_HOST: Final = re.compile(
    r"(?:https://)?(?:hf|huggingface)\.co/(?=[\w.-]+/[\w.@-]+(?:/?|:[\w.-]+)$)|(?:hf|huggingface)\.co/", re.IGNORECASE
)
_TREE_PAGE: Final = re.compile(r"(?:https://)?(?:hf|huggingface)\.co/([\w.-]+/[\w.-]+)/tree/([\w.-]+)/?")
_PLAIN: Final = re.compile(r"(?:file://(?:localhost)?(?=/))?(?P<path>(?:[A-Za-z]:)?[^:]+\.gguf)", re.IGNORECASE)
_API_PATH: Final = re.compile(r"/+(?:(?:chat/)?completions/*)?(?=#|$)")
_PAGE: Final = re.compile(r"(?<=^https://huggingface\.co/)([^/]+/[^/]+)/blob/")
_REMOTE_FILE: Final = re.compile(
    r"(?P<root>(?P<repository>hf:[^/]+/[^/]+|upload:[^/]+|https?://[^?]+?/resolve/[^/?]+)|https?://[^/?]+)/(?P<path>[^?]+)(?P<query>\?.*)?"
)
UPLOAD: Final = re.compile(r"upload:(?P<id>[0-9a-f]{32})/(?P<name>\w[\w.+-]{0,200}\.\w{1,16})", re.ASCII)  # a file on the coordinator
_PACKAGE: Final = re.compile(r"[a-z0-9]+(?:[._-][a-z0-9]+)*")
QUANTIZATIONS: Final = ("Q2_K", "Q4_0", "Q4_K_M", "Q5_K_M", "Q6_K", "Q8_0")
_FILE_SOURCES: Final = (
    '"hf:ORG/REPO:QUANT", "hf:ORG/REPO", "hf:ORG/REPO/FILE.gguf", "https://HOST/FILE.gguf", "path:FILE.gguf", "package:NAME" or '
    '"quantize:MODEL:TYPE"'
)
_LOCAL_KINDS: Final = ("path", "package", "quantize")
# Releases up to 0.4.0 pinned the built-in model to a commit that the public hub may lack. Both commits have the same weights.
_FORMER_PIN: Final = "hf:HuggingFaceTB/SmolLM2-135M-Instruct@77663ec67627ba28c6aff765817cb5530629a65d"
_PIN: Final = "hf:HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac"


def normalize_entry(model: str, entry: Mapping[str, object], *, may_be_server: bool = True) -> Mapping[str, object]:
    """Return a models.toml entry with a shorthand `source` written in full, and `sha256` as plain lower-case hex."""
    source, digits = entry.get("source"), entry.get("sha256")
    changed = {"source": _expand_source(source, model if may_be_server else "")} if isinstance(source, str) else {}
    if isinstance(digits, str):
        changed["sha256"] = digits.lower().removeprefix("sha256:")
    return {**entry, **changed}


def _expand_source(written: str, model: str) -> str:
    """Convert a model's `source` setting to its full form, if it is a bare file path, a Hugging Face page URL or a server URL.

    An inference server's URL becomes "BASE_URL#MODEL", without any "/completions" path. MODEL defaults to the `model` argument. If that
    argument is empty, every URL is treated as a download.
    """
    if source := hub_source(written):
        return source
    if found := _PLAIN.fullmatch(written):
        return f"path:{found['path']}"
    if written.partition("://")[0] not in ("http", "https"):
        return written
    if not model or written.partition("?")[0].endswith(".gguf"):
        return _PAGE.sub(r"\1/resolve/", written)
    address, _, served = _API_PATH.sub("", written, count=1).partition("#")
    return f"{address}#{served or model}"


def hub_source(written: str) -> str:
    """Return the "hf:" source for a hub name as people write it, or "" for any other text.

    The prefix may be "hf:" or "hf.co/". It is optional for ORG/REPO:QUANT, and for a repository with GGUF in its name.
    """
    if written.startswith("hf:"):
        return written
    if page := _TREE_PAGE.fullmatch(written):
        return f"hf:{page[1]}{'' if page[2] == 'main' else f'@{page[2]}'}"
    if host := _HUB_HOST.match(written):
        return "hf:" + re.sub(r"/(?:blob|resolve)/([\w.-]+)/", r"@\1/", written[host.end() :].rstrip("/"), count=1)
    found = _BARE.fullmatch(written)
    is_hub = found and not found["repository"].lower().endswith(".gguf") and (found["tag"] or "gguf" in written.partition("/")[2].lower())
    return f"hf:{written}" if is_hub else ""


def needs_file_choice(source: str) -> bool:
    """Return whether a source names a GGUF repository or a quantization, so that the hub's file list decides which file it is."""
    found = _HUB.fullmatch(source)
    return bool(found and not found["path"] and (found["tag"] or "gguf" in found["repository"].partition("/")[2].lower()))


def check_file_source(source: str, engine: str, *, needs_gguf: bool = True) -> None:
    """Raise InvalidField unless `source` names model files. With `needs_gguf`, a download must be a GGUF file or a hub repository."""
    kind, _, rest = source.partition(":")
    if is_fetched(source):
        is_known = file_name(source).endswith(".gguf") or not needs_gguf
    elif kind == "path":
        is_known = bool(rest)
    elif kind == "package":
        is_known = _PACKAGE.fullmatch(rest) is not None
    else:
        base, _, quantization = rest.rpartition(":")
        is_known = kind == "quantize" and bool(base) and quantization in QUANTIZATIONS
    if not is_known and re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", source) and not source.endswith(".gguf"):
        raise bad_source(source, engine, f'write "hf:{source[:120]}" for a repository on the hub, or "path:{source[:120]}" for a folder')
    if not is_known:
        kinds = f" with TYPE one of {', '.join(QUANTIZATIONS)}" if kind == "quantize" else ""
        raise bad_source(source, engine, f"{_FILE_SOURCES}{kinds}")


def bad_source(source: str, engine: str, expected: str) -> InvalidField:
    """Build the error for a `source` that `engine` cannot use. `expected` shows the forms that it accepts."""
    if not source:
        return InvalidField("source", f"is missing; write {expected}")
    return InvalidField("source", f"{without_secrets(source)[:120]!r} is not a source of the {engine} engine: {expected}")


def is_server(source: str) -> bool:
    """Return whether a model's `source` setting names an external inference server, in the form "URL#MODEL"."""
    return source.partition(":")[0] in ("http", "https") and "#" in source


def is_gguf(source: str) -> bool:
    """Return whether the source is a GGUF file that the worker runs locally."""
    return source.partition(":")[0] in _LOCAL_KINDS or is_fetched(source)


def is_fetched(source: str) -> bool:
    """Return whether a model's `source` setting names files that must be downloaded."""
    kind = source.partition(":")[0]
    return kind in ("hf", "upload") or (kind in ("http", "https") and "#" not in source)


def is_hub_repository(source: str) -> bool:
    """Return whether a model's `source` is a Hugging Face repository of original weights, which the worker converts to GGUF."""
    return source.startswith("hf:") and not ((file := hub_file(source)).path or file.tag)


@dataclass(frozen=True, slots=True)
class HubFile:
    """A file in a Hugging Face hub repository. `revision` is a branch, tag or commit.

    An empty `path` means the GGUF file of the quantization `tag` or, without one, the repository's original weights.
    """

    repository: str
    revision: str
    path: str
    tag: str = ""


def hub_file(source: str) -> HubFile:
    """Parse a model source that starts with "hf:" into its Hugging Face repository, revision and file. Raises InvalidField."""
    found = _HUB.fullmatch(_PIN if source == _FORMER_PIN else source)  # users' files have copies of the former pin
    path = (found and found["path"]) or ""
    if found is None or ".." in path.split("/") or "//" in source or found["repository"].endswith(".gguf"):
        forms = '"hf:ORG/REPO:QUANT", "hf:ORG/REPO/FILE.gguf" or "hf:ORG/REPO"'
        raise InvalidField("source", f"{source[:120]!r} is not a valid hub source: write {forms}")
    return HubFile(found["repository"], found["revision"] or "main", path, found["tag"] or "")


def former_source(source: str) -> str:
    """Return the source under which earlier releases stored the same weights, which is usually `source` itself."""
    return _FORMER_PIN if source == _PIN else source


def file_name(source: str) -> str:
    """Return the GGUF file name for a model source to download, derived from the repository name if needed. Raises InvalidField."""
    if source.startswith("hf:"):
        file = hub_file(source)
        return (file.path or f"{file.repository}.gguf").rpartition("/")[2]
    if source.startswith("upload:"):
        if (upload := UPLOAD.fullmatch(source)) is None:
            raise InvalidField("source", f"{source[:120]!r} is not an uploaded file; `roost models add --cluster` uploads one")
        return upload["name"]
    address = urlsplit(source)
    name = address.path.rpartition("/")[2]
    if address.scheme not in ("http", "https") or not address.hostname or not re.fullmatch(r"[\w%.+-]+\.\w+", name):
        raise InvalidField("source", f'{without_secrets(source)[:120]!r} is not the URL of a file: write "https://HOST/FILE.gguf"')
    return name


def projector_sources(source: str, mmproj: str) -> list[str]:
    """Return the sources to try, in order, for the projector `mmproj` of a downloaded model. Empty if it is a local file or unset.

    A relative path starts at the model's folder, or else at a folder above that in its repository. One that leaves the repository is local.
    """
    found = _REMOTE_FILE.fullmatch(source) if mmproj and not mmproj.startswith(("/", "~")) and is_fetched(source) else None
    if found is None:
        return []
    folders = found["path"].split("/")[:-1]
    depths = range(len(folders), -1, -1) if found["repository"] and not mmproj.startswith(".") else (len(folders),)
    paths = [posixpath.normpath("/".join([*folders[:depth], mmproj])) for depth in depths]
    return [f"{found['root']}/{path}{found['query'] or ''}" for path in paths if not path.startswith("../")]


def projector_file_name(mmproj: str) -> str:
    """Return the name under which a downloaded projector is stored beside its model. Projectors of different folders get different ones."""
    folder, _, name = mmproj.rpartition("/")
    return f"{hashlib.sha256(folder.encode()).hexdigest()[:12]}-{name}" if folder else name
