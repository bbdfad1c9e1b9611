"""Find out which weights a model has on this worker, and how other workers can download the same. All methods block."""

import platform
import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import RoostError
from roost.cluster.models.hub_pin import COMMIT, HubPin, at_commit, is_commit
from roost.cluster.models.sources import hub_file, is_fetched, is_hub_repository
from roost.cluster.models.weights import WeightsId
from roost.infra.gguf.header import shards_of
from roost.worker.checksums import noted_sha256, short_digest
from roost.worker.engines.command.command_line import revision_of, takes_revision, template_of
from roost.worker.model_files.download.hub_access import is_offline
from roost.worker.model_files.download.hub_cache import HubCache, as_model
from roost.worker.model_files.download.hub_pins import read_pin
from roost.worker.model_files.download.hub_weights import weight_files
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.model_files.store.paths import converted_commit, has_files
from roost.worker.model_files.tensor_digest import tensor_digest

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_MODEL_FLAGS: Final = ("-m", "--model", "--model-path", "serve")
_OTHER_FORMATS: Final = re.compile(r"(?!training_args\.).*\.(bin|gguf|joblib|onnx|pt|pth)")


class WeightsReader:
    """Reads the files in the `store`, in a server's `hub_cache`, and at the path that a command names."""

    def __init__(
        self, catalogue: Catalogue, store: ModelStore, hub_cache: HubCache, models_dir: Path, environment: Mapping[str, str]
    ) -> None:
        self._catalogue = catalogue
        self._store = store
        self._hub_cache = hub_cache
        self._models_dir = models_dir
        self._environment = environment

    def weights_of(self, entry: ModelSpec) -> WeightsId | None:
        """Return the weights that the worker would give a model's server, or None if it does not have them."""
        with suppress(OSError, ValueError, RoostError):  # a load reports what is wrong with a file
            path = next(iter(self._store.files_of(entry)), None) or named_path(entry)
            if path is None or not (files := _weight_files(path)):
                return None
            origin = self._origin_of(entry, path)
            if entry.quantized_from and not origin:  # its bytes alone may differ between machines
                return None
            return WeightsId(tensor_digest(files), origin)
        return None

    def _origin_of(self, entry: ModelSpec, path: Path) -> str:
        if entry.quantized_from:
            base_name, quantization = entry.quantized_from
            base = self.weights_of(self._catalogue.get(base_name))
            if base is None or self._store.size_on_disk(entry) is None:
                return ""
            return " ".join(f"{quantization}:{word}" for word in " ".join(base).split())
        commit = converted_commit(path) if is_hub_repository(entry.source) else ""
        return _origin(entry, commit)

    def downloaded_weights(self, entry: ModelSpec) -> WeightsId | None:
        """Return the weights that a running server has taken from the hub itself, or None if they cannot be told. May ask the hub."""
        commit = revision_of(entry) if takes_revision(entry) and not entry.base else ""
        with suppress(OSError, RoostError):
            if files := self._hub_cache.files_on_disk(self._as_model(entry)):
                return WeightsId(tensor_digest(files), _origin(entry, files[0].parent.name))
        if commit and not is_commit(commit):  # its cache is out of sight, but it has just asked the hub too
            commit = read_pin(entry.source, self._server_environment(entry)).get(COMMIT, "")
        return WeightsId(origin=_origin(entry, commit)) if is_commit(commit) else None

    def pin_of(self, entry: ModelSpec, weights: WeightsId) -> HubPin:
        """Return what another worker needs to download these weights. It is empty if the entry says all of that. May ask the hub."""
        is_on_hub = entry.source.startswith("hf:")
        if not is_fetched(entry.source) or entry.sha256 or (is_on_hub and is_commit(hub_file(entry.source).revision)):
            return HubPin("")
        if is_hub_repository(entry.source):
            commit = weights.origin.partition("@")[2]
            return HubPin(commit if commit and self._hub_serves(entry, commit) else "")
        if entry.hub_pin is not None and not entry.hub_pin.is_from_record:
            return entry.hub_pin
        # The hub may have moved on since the download. The checksum then sends other workers to this one's copy.
        sha256 = noted_sha256(self._store.files_of(entry)[0], self._models_dir)
        return HubPin(read_pin(entry.source, self._environment).get(COMMIT, ""), sha256)

    def _hub_serves(self, entry: ModelSpec, commit: str) -> bool:
        """Return whether the hub serves a repository by its commit. Some mirrors name commits, but serve only branches."""
        if not downloads_itself(entry):  # the conversion has asked already
            return True
        environment, config = self._server_environment(self._as_model(entry)), "adapter_config.json" if entry.base else "config.json"
        return bool(read_pin(at_commit(entry.source, commit), environment, config))

    def place_of(self, entry: ModelSpec) -> str:
        """Return what identifies the folder of a user's own file on this machine, also from within containers, or "" for a download."""
        path = next(iter(self._store.files_of(entry)), None) or named_path(entry)
        if path is None or is_fetched(entry.source):
            return ""
        with suppress(OSError):
            folder = path.parent.stat()
            machine = _BOOT_ID.read_text() if _BOOT_ID.exists() else platform.node()
            return short_digest(ascii((machine, str(path.parent), folder.st_dev, folder.st_ino)).encode())
        return ""

    def can_download(self, entry: ModelSpec) -> bool:
        """Return whether a model could get another commit than the one on this machine."""
        if not downloads_itself(entry):
            return not is_offline(self._environment)
        model = self._as_model(entry)
        return self._hub_cache.fetches(model) if entry.base else not is_offline(self._server_environment(model))

    def _as_model(self, entry: ModelSpec) -> ModelSpec:
        return as_model(entry, self._catalogue.get(entry.base)) if entry.base else entry

    def _server_environment(self, entry: ModelSpec) -> Mapping[str, str]:
        own = {name: value for name, value in template_of(entry).env.items() if "{" not in value}
        return {**self._environment, **own}


def downloads_itself(entry: ModelSpec) -> bool:
    """Return whether a model's server gets the name of a hub repository instead of files."""
    return bool(entry.preset or entry.command) and is_hub_repository(entry.source) and not has_files(entry)


def named_path(entry: ModelSpec) -> Path | None:
    """Return the weights that a command without a source names on this machine."""
    if entry.source or entry.stop_command:
        return None
    words = [part for word in (*entry.command, *entry.args) for part in word.split("=", 1)]
    return next((Path(value) for flag, value in pairwise(words) if flag in _MODEL_FLAGS and value.startswith("/")), None)


def _weight_files(path: Path) -> list[Path]:
    if not path.is_dir():
        return list(shards_of(path))
    names = sorted(each.name for each in path.iterdir() if each.is_file())
    chosen = weight_files(names, lambda name: (path / name).read_bytes(), prefers_mistral=False)
    chosen = chosen or [name for name in names if name.endswith(".safetensors") or _OTHER_FORMATS.fullmatch(name)]
    return [path / name for name in chosen]


def _origin(entry: ModelSpec, commit: str) -> str:
    return f"{hub_file(entry.source).repository.lower()}@{commit}" if is_commit(commit) else ""
