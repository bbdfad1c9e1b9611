"""Find the file that a hub name such as hf:ORG/REPO:Q4_K_M stands for.

The choice is kept in the models folder, so a model stays the same file, and needs no network after its first use. Without the hub, the
choice is made among the files on this machine. Such a choice is provisional, as are those of version 1, whose rules were faulty: the hub
is asked again once in each run.
"""

import json
import math
import posixpath
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, ModelSpec
from roost.cluster.models.hub_choice import Quantization, choose, is_companion_of, quantizations, source_of
from roost.cluster.models.hub_pin import at_commit
from roost.cluster.models.sources import hub_file, needs_file_choice
from roost.infra.files import SHARED, make_folder, write_file
from roost.worker.checksums import short_digest
from roost.worker.engines.command.command_line import preset_of
from roost.worker.model_files.download.cached_files import cached_files
from roost.worker.model_files.download.hub_access import (
    TIMEOUT_S,
    Uninspected,
    list_repository,
)

VERSION: Final = 2  # of a saved choice
FOLDER: Final = "hub-names"
RETRY_S: Final = 15.0
RENEW_TIMEOUT_S: Final = 3.0  # a start without a network waits this long


def choose_on_hub(source: str, environment: Mapping[str, str], earlier: Quantization | None = None) -> Quantization | None:
    """Return the file for a hub name, or None if it means original weights. Blocks. Raises Uninspected.

    A name keeps the file of an `earlier` choice, if that is a model.
    """
    file = hub_file(source)
    sizes = list_repository(file, environment, TIMEOUT_S if earlier is None else RENEW_TIMEOUT_S)
    if not file.tag and "config.json" in sizes and any(path.endswith(".safetensors") for path in sizes):
        return None
    offered = quantizations(sizes)
    kept = next((each for each in offered if earlier is not None and each.path == earlier.path), None)
    try:
        chosen = choose(file, offered)
    except InvalidField as error:
        if kept is None:
            raise Uninspected(error.problem, is_invalid=True) from error
        return kept
    return chosen if kept is None or is_companion_of(kept, chosen) else kept


def choose_in_cache(source: str, environment: Mapping[str, str]) -> Quantization | None:
    """Return the file for a hub name among those in the user's Hugging Face cache, or None. Blocks."""
    file = hub_file(source)
    with suppress(OSError, ValueError, InvalidField):
        return choose(file, cached_files(file, environment)[0])
    return None


def has_hub_name(spec: ModelSpec) -> bool:
    """Return whether a model needs a GGUF file that its source does not name yet."""
    if not needs_file_choice(spec.source):
        return False
    return (
        spec.has_file
        or spec.is_gguf_adapter
        or (spec.engine == COMMAND and (preset_of(spec).needs_gguf or bool(hub_file(spec.source).tag)))
    )


class HubNames:
    """Gives entries with a hub name their file and projector. Its methods block."""

    def __init__(self, models_dir: Path, environment: Mapping[str, str]) -> None:
        self._folder = models_dir.expanduser() / FOLDER
        self._environment = environment
        self._chosen: dict[str, Quantization | None] = {}
        self._provisional: set[str] = set()  # the sources that the hub is still to be asked about
        self._invalid: dict[str, tuple[float, Uninspected]] = {}
        self._outage = -math.inf, Uninspected("")  # one timeout then stands for all names
        self._retry_at = math.inf
        self._unknown: set[str] = set()
        self._commits: dict[str, str] = {}  # that the cluster has fixed, by source

    def resolve(self, spec: ModelSpec) -> ModelSpec:
        """Return the entry with its file as the source. Raises Uninspected."""
        if spec.hub_pin is not None:
            self._commits[spec.source] = spec.hub_pin.commit
        if not has_hub_name(spec) or (chosen := self._choice(spec.source)) is None:
            return spec
        options = spec.options
        if chosen.projector and spec.engine == LLAMA_SERVER and not (spec.mmproj or spec.base):
            options = {**options, "mmproj": posixpath.relpath(f"/{chosen.projector}", f"/{posixpath.dirname(chosen.path)}")}
        size_bytes = spec.size_bytes or (chosen.size_bytes if spec.has_file else 0)
        try:
            source = source_of(hub_file(spec.source), chosen)
            return replace(spec, source=source, hub_name=spec.source, options=options, size_bytes=size_bytes)
        except InvalidField as error:
            raise Uninspected(str(error), is_invalid=True) from error

    def __call__(self, spec: ModelSpec) -> ModelSpec:
        """Like `resolve`, but leave an entry as it is if that fails. Its load then gives the reason."""
        try:
            return self.resolve(spec)
        except Uninspected as error:
            if spec.source not in self._chosen and not self._path(spec.source).exists():
                self._unknown.add(spec.source)
            if not error.is_invalid:
                self._retry_at = min(self._retry_at, time.monotonic() + RETRY_S)
            return spec

    def is_due(self) -> bool:
        """Return True once, when it is time to ask an unreachable hub again, or when a load has found a name's file."""
        if time.monotonic() < self._retry_at and not any(self._path(source).exists() for source in tuple(self._unknown)):
            return False
        self._retry_at, self._unknown = math.inf, set()
        return True

    def saved(self, spec: ModelSpec) -> ModelSpec:
        """Like a call, but without the network."""
        if not (has_hub_name(spec) and self._load(spec.source)):
            return spec
        self._provisional.discard(spec.source)
        return self(spec)

    def _choice(self, source: str) -> Quantization | None:
        is_known = source in self._chosen or self._load(source)
        if is_known and source not in self._provisional:
            return self._chosen[source]
        self._provisional.discard(source)
        try:
            self._save(source, self._ask_hub(source), is_provisional=False)
        except Uninspected as error:
            if not is_known:
                on_disk = choose_in_cache(source, self._environment) or self._saved_for_another_name(source)
                if on_disk is None or error.is_invalid:
                    raise
                self._save(source, on_disk, is_provisional=True)
        return self._chosen[source]

    def _ask_hub(self, source: str) -> Quantization | None:
        for failed_at, failure in (self._outage, self._invalid.get(source, self._outage)):
            if time.monotonic() < failed_at + RETRY_S:
                raise Uninspected(str(failure), is_invalid=failure.is_invalid)
        try:
            pinned = at_commit(source, self._commits[source]) if source in self._commits else source
            return choose_on_hub(pinned, self._environment, self._chosen.get(source))
        except Uninspected as error:
            if error.is_invalid:
                self._invalid[source] = time.monotonic(), error
            else:
                self._outage = time.monotonic(), error
            raise

    def _saved_for_another_name(self, source: str) -> Quantization | None:
        """Choose among the files that other names of the same repository stand for."""
        file, offered = hub_file(source), []
        for path in sorted(self._folder.glob("*.json")):
            with suppress(OSError, ValueError, LookupError, TypeError, InvalidField):
                saved = json.loads(path.read_bytes())
                if replace(hub_file(saved["source"]), tag=file.tag) == file:
                    offered.append(Quantization(*saved["file"]))
        with suppress(InvalidField):
            return choose(file, offered)
        return None

    def _save(self, source: str, chosen: Quantization | None, *, is_provisional: bool) -> None:
        self._chosen[source] = chosen
        with suppress(OSError):  # with a read-only folder, the next start asks again
            make_folder(self._folder)
            saved = {"version": VERSION, "source": source, "file": chosen, "is_provisional": is_provisional}
            write_file(self._path(source), json.dumps(saved), SHARED)

    def _load(self, source: str) -> bool:
        with suppress(OSError, ValueError, LookupError, TypeError):
            saved = json.loads(self._path(source).read_bytes())
            if saved["version"] in (1, VERSION) and saved["source"] == source:
                self._chosen[source] = saved["file"] and Quantization(*saved["file"])
                if saved["file"] and saved.get("is_provisional", True):
                    self._provisional.add(source)
                return True
        return False

    def _path(self, source: str) -> Path:
        return self._folder / f"{short_digest(source.encode())}.json"
