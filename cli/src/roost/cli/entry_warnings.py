"""Compare an entry of a catalogue file with what is on this machine: its program and its weights."""

import os
import shutil
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Final

from roost.cli.extras import missing_extra
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, ModelSpec
from roost.cluster.size_text import format_size
from roost.infra.gguf.header import BadGguf, read_shape
from roost.worker.engines.server_flags import has_flag
lazy from roost.worker.model_files.download.hub_models import has_family, read_local  # needs the worker's extra
lazy from roost.worker.model_files.store.validation import why_file_unsupported

# With these, the weights may take less memory than their files.
_SHRINKING_FLAGS: Final = ("--quantization", "-q", "--load-format", "--torchao-config", "--cpu-offload-gb", "--dtype", "--config")


def server_warnings(spec: ModelSpec) -> Iterator[str]:
    """Yield why an entry's server would not start here. Blocks."""
    if spec.base:
        return
    program = str(spec.options.get("program", ""))
    search_path = os.pathsep.join([str(spec.options.get("env.PATH", os.environ.get("PATH", ""))), sysconfig.get_path("scripts")])
    if program and "{" not in program and shutil.which(program, path=search_path) is None:
        yield f"options.program of {spec.name}: {program} is not a program on this machine"
    for flag, value in pairwise(spec.args):
        if flag == "--chat-template" and value.startswith("/") and "{" not in value and not os.path.exists(value):  # noqa: PTH110
            yield f"args of {spec.name}: {value} does not exist on this machine"
    path = _local_path(spec)
    if path is not None and path.suffix == ".safetensors" and not spec.has_file:
        yield f"source of {spec.name}: the server needs the whole folder; write path:{path.parent}"
    if path is None or not spec.size_bytes or has_flag(spec.args, *_SHRINKING_FLAGS):
        return
    model = read_local(spec, path) if has_family(spec) else None
    if model is not None and not model.is_float32 and spec.size_bytes < model.weights_bytes:
        sizes = f"{format_size(spec.size_bytes)} is less than its weights, {format_size(model.weights_bytes)}"
        yield f"size of {spec.name}: {sizes}; leave it out, and Roost sizes the server"


def path_warnings(spec: ModelSpec) -> Iterator[str]:
    """Yield that an entry's weights are not where it says. Blocks."""
    path = _local_path(spec)
    if path is not None and not os.path.exists(path):  # noqa: PTH110  # never raises
        yield f"source of {spec.name}: {path} does not exist on this machine"


def gguf_warnings(spec: ModelSpec) -> Iterator[str]:
    """Yield why an entry could not load its GGUF file. Blocks."""
    path = _local_path(spec)
    if path is None or not spec.has_file or spec.base:
        return
    with suppress(BadGguf, OSError):
        header = read_shape(path)
        if spec.context_tokens == DEFAULT_CONTEXT_TOKENS:  # a worker caps the default
            spec = replace(spec, context_tokens=min(spec.context_tokens, header.get_int("context_length") or spec.context_tokens))
        if why := why_file_unsupported(spec, header):
            yield f"{spec.name} cannot load: {path} {why}"


def _local_path(spec: ModelSpec) -> Path | None:
    """Return the absolute path of an entry's source, if it has one and a worker's code is there to read it."""
    if not spec.source.startswith("path:") or missing_extra("roost.worker"):
        return None
    path = Path(os.path.expanduser(spec.source.removeprefix("path:")))  # noqa: PTH111  # Path's raises for an unknown user
    return path if path.is_absolute() else None
