"""Give a new vLLM or SGLang entry its model's reasoning parser. A worker never adds one, since that would change `content`."""

import asyncio
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from roost.cli.extras import missing_extra
from roost.cluster.errors import RoostError
from roost.cluster.model_spec import COMMAND, ModelSpec
from roost.cluster.models.sources import is_hub_repository
from roost.worker.engines.command.families.hub_model import HubModel
from roost.worker.engines.command.families.parsers import reasoning_args
from roost.worker.engines.server_flags import PRESETS_WITH_FAMILIES
lazy from roost.worker.model_files.download.hub_access import Uninspected  # these need the worker's extra
lazy from roost.worker.model_files.download.hub_models import read_local, read_remote
lazy from roost.worker.model_files.download.inspection import read_from_web

TIMEOUT_S: Final = 10.0


async def add_reasoning_parser(entry: dict[str, object], *, is_for_cluster: bool = True) -> str:
    """Extend the entry's `args` if its model reasons. Return what to tell the user once the entry is saved, or ""."""
    preset, source, args = entry.get("preset"), entry.get("source"), entry.get("args", [])
    is_plain = isinstance(source, str) and isinstance(args, list) and "command" not in entry and "base" not in entry
    if preset not in PRESETS_WITH_FAMILIES or not is_plain or not isinstance(args, list):
        return ""
    model = None if missing_extra("roost.worker") else await _read(str(preset), str(source))
    if model is None and not is_for_cluster and _names_no_folder(str(source)):
        return ""  # that gets a warning of its own
    folder = str(source).removeprefix("path:")
    if model is None and not is_for_cluster and folder != source and not os.path.isdir(os.path.expanduser(folder)):  # noqa: PTH111, PTH112, ASYNC240
        return f"warning: {folder} is not a folder here, so a worker will look for it in its models folder"
    if model is None:
        return "Its config.json cannot be read from here. Once it has run, `roost doctor` says whether it needs a reasoning parser."
    added = reasoning_args(model.parsers, list(map(str, args)))
    if not added:
        return ""
    entry["args"] = [*args, *added]
    return f"Its args have `{' '.join(added)}`, so that its reasoning stays out of `content`."


def _names_no_folder(source: str) -> bool:
    return source.startswith("path:/") and not os.path.isdir(source.removeprefix("path:"))  # noqa: PTH112  # never raises


async def _read(preset: str, source: str) -> HubModel | None:
    with suppress(RoostError, Uninspected, TimeoutError):  # saving the entry reports a bad source
        spec = ModelSpec("model", COMMAND, source, preset=preset)
        folder = Path(os.path.expanduser(source.removeprefix("path:")))  # noqa: PTH111, ASYNC240  # Path's raises for an unknown user
        model = read_local(spec, folder if source.startswith("path:") else None)
        if model is not None or not is_hub_repository(source) or os.environ.get("HF_HUB_OFFLINE", "0") != "0":
            return model
        async with asyncio.timeout(TIMEOUT_S):
            return await read_remote(preset, source, partial(read_from_web, os.environ))
    return None
