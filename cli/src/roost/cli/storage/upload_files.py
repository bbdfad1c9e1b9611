"""Choose and check the files of an upload, by the rules for a folder of models."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from roost.cli.runner import print_stderr
from roost.client.admin import uploaded_name
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import LLAMA_SERVER
from roost.cluster.models.file_roles import FileRole
from roost.cluster.models.gguf_names import DOWNLOAD_SUFFIXES
from roost.cluster.names import printable
from roost.infra.gguf.header import BadGguf, first_shard_of, read_header, shards_of
from roost.infra.gguf.kinds import kind_of
from roost.infra.model_folder import paired_projector


def files_to_upload(source: str, settings: dict[str, Any], previous: Mapping[str, Any]) -> list[Path]:
    """Return a model's shards and projector, and point `options.mmproj` at the projector's uploaded name. Raises InvalidField.

    `previous` has the entry's settings before this change.
    """
    first = first_shard_of(Path(os.path.expanduser(source.removeprefix("file://"))))  # noqa: PTH111  # Path's raises for an unknown user
    paths = list(shards_of(first))
    for path in paths:
        _check(path)
    if (kind := kind_of(first)) is not None and kind.role is FileRole.PROJECTOR:
        raise InvalidField("source", f"{first} is a projector; upload its model, which takes the projector along")
    options = settings.get("options", {})
    if not isinstance(options, dict):  # the coordinator says what is wrong
        return paths
    if options.get("mmproj") == "":  # as for a model from a folder, this declines the projector
        del options["mmproj"]
    elif (projector := _projector_for(first, settings, previous)) is not None:
        _check(projector)
        paths.append(projector)
        settings["options"] = {**options, "mmproj": uploaded_name(projector)}
    return paths


def _projector_for(model: Path, settings: Mapping[str, Any], previous: Mapping[str, Any]) -> Path | None:
    """Return the projector that the user has just named, or else the one that a folder would pair with the model, or else the former."""
    name = settings.get("options", {}).get("mmproj")
    stated = None
    if isinstance(name, str):
        stated = Path(name) if Path(name).is_file() else model.parent / name
        if stated.is_file() or name != previous.get("options", {}).get("mmproj"):
            return stated
    takes_projector = settings.get("engine", LLAMA_SERVER) == LLAMA_SERVER and not settings.keys() & {"base", "preset", "command"}
    if takes_projector and (paired := paired_projector(model)) is not None:
        print_stderr(printable(f"roost: {paired.name} is its projector; to leave that out, set 'options.mmproj=\"\"'"))
        return paired
    return stated


def _check(path: Path) -> None:
    if not path.is_file():
        why = "is a folder, and only files are uploaded" if path.is_dir() else "is not a file on this machine"
        raise InvalidField("source", f"{path} {why}; write hf:ORG/REPO:QUANT for the hub, or path:PATH for one that the workers have")
    if any(path.with_suffix(suffix).exists() for suffix in DOWNLOAD_SUFFIXES):
        raise InvalidField("source", f"{path} is still being downloaded")
    try:
        if uploaded_name(path).endswith(".gguf") and path.stat().st_size < read_header(path).needed_bytes:
            raise BadGguf("it is truncated")  # noqa: TRY301
    except (BadGguf, OSError) as error:
        raise InvalidField("source", f"{path}: {error}") from error
