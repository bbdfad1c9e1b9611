"""Download a model's weights into the Hugging Face cache before starting a server that would otherwise download them itself.

The download then takes no GPU, evicts no model and is not limited by --load-timeout. Outside the models folder, Roost never trims it.
"""

import json
import os
import select
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import COMMAND, ModelSpec
from roost.cluster.models.sources import hub_file, is_hub_repository
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.command.command_line import revision_of, server_kind, template_of
from roost.worker.model_files.download.hub_revisions import CachedRevision, record_path, write_record
from roost.worker.model_files.download.hub_weights import has_all_shards, weight_files
from roost.worker.model_files.fetch_job import FetchAborted, FetchJob, download_environment

POLL_S: Final = 0.1
_VOLUME: Final = Path("/var/lib/roost/models")
_CHILD: Final = "roost.worker.model_files.download.hub_cache_child"
# With any of these, the server takes other files or takes them from elsewhere.
_OWN_FLAGS: Final = frozenset({"--config", "--load-format", "--ignore-patterns", "--hf-token"})
_OWN_SWITCHES: Final = ("VLLM_USE_MODELSCOPE", "SGLANG_USE_MODELSCOPE")
_OFFLINE_SWITCHES: Final = ("HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE")

log = get_logger()


@dataclass(frozen=True, slots=True)
class _Download:
    """What a server would download, and to where."""

    repository: str
    revision: str
    cache: Path
    prefers_mistral: bool
    environment: Mapping[str, str]

    @property
    def cached(self) -> CachedRevision:
        return CachedRevision(Path(os.path.realpath(self.cache / f"models--{self.repository.replace('/', '--')}")), self.revision)


class HubCache:
    """Fetches the weights of the vLLM, SGLang and transformers models whose `source` is a hub repository."""

    def __init__(self, environment: Mapping[str, str], models_dir: Path | None = None) -> None:
        self.make_space: Callable[[int], bool] = lambda _: False  # on the disk of `models_dir`; returns whether it has deleted anything
        self._environment = environment
        self._models_dir = models_dir
        self._left_to_server: set[tuple[str, str]] = set()  # by name and source

    def fetches(self, spec: ModelSpec) -> bool:
        """Return whether the model's weights are fetched into its server's cache."""
        return _download_of(spec, self._environment) is not None

    def revision_of(self, spec: ModelSpec) -> CachedRevision | None:
        """Return where a model's server takes its weights from, if that is a known place in a cache."""
        download = _download_of(spec, self._environment, only_prefetched=False)
        return None if download is None else download.cached

    def records_of(self, spec: ModelSpec) -> list[Path]:
        """Return the record to lease while a model is in use, if its cache is in the models folder."""
        if self._models_dir is None or (cached := self.revision_of(spec)) is None:
            return []
        return list(filter(None, [record_path(cached, self._models_dir)]))

    def adopt(self, spec: ModelSpec) -> None:
        """In a container's models volume, count a model's cached weights as Roost's. Release 0.5.0 kept no record of them."""
        is_dedicated = self._models_dir == _VOLUME == Path(self._environment.get("HOME", ""))
        if is_dedicated and (download := _download_of(spec, self._environment)) is not None and download.cached.snapshot.exists():
            write_record(download.cached, _VOLUME)

    def forget_failures(self) -> None:
        """Try again to fetch the weights that were left to their servers."""
        self._left_to_server = set()

    def size_on_disk(self, spec: ModelSpec) -> int | None:
        """Return the bytes of the model's cached weights, or None if they must be fetched first. Blocks."""
        if (download := _download_of(spec, self._environment)) is None:
            return None
        with suppress(OSError):
            if files := _cached_files(download):
                return sum(file.stat().st_size for file in files)
        return 0 if (spec.name, spec.source) in self._left_to_server else None

    def files_on_disk(self, spec: ModelSpec) -> list[Path]:
        """Return the model's cached weight files, also if its server has downloaded them. Blocks."""
        download = _download_of(spec, self._environment, only_prefetched=False)
        return [] if download is None else _cached_files(download)

    def fetch(self, spec: ModelSpec, job: FetchJob) -> None:
        """Download the model's weights, resuming an earlier attempt. Blocks. Raises ModelLoadFailed, Cancelled.

        If the transfer cannot even begin, as without access to the hub, leave it to the server, which may have means of its own.
        """
        if (download := _download_of(spec, self._environment)) is None:
            return
        if self._models_dir is not None and not download.cached.snapshot.exists():
            write_record(download.cached, self._models_dir)
        why, first_bytes, needed_bytes = "", None, 0
        try:
            for line in _run_child(download, job):
                why, needed_bytes = line.get("error", why), line.get("needs", needed_bytes)
                if "done" in line:
                    first_bytes = line["done"] if first_bytes is None else first_bytes
                    job.set_bytes(download.repository, line["done"], line["total"])
                    job.hub_bytes = max(0, line["done"] - first_bytes)
                else:
                    job.step()
        except (FetchAborted, OSError) as error:
            why = why or str(error)
        if needed_bytes and self._is_on_models_disk(download.cache) and self.make_space(needed_bytes):
            self.fetch(spec, job)
            return
        if why and first_bytes is not None:
            raise ModelLoadFailed(spec.name, f"downloading {download.repository} failed: {why}")
        if self.size_on_disk(spec) is None:
            log.warning("model_fetch_left_to_server", model=spec.name, why=why or "the format of its weights is unknown")
            self._left_to_server.add((spec.name, spec.source))

    def _is_on_models_disk(self, cache: Path) -> bool:
        with suppress(OSError):
            return self._models_dir is not None and cache.stat().st_dev == self._models_dir.stat().st_dev
        return False


def as_model(adapter: ModelSpec, base: ModelSpec) -> ModelSpec:
    """Return an entry whose weights are a hub adapter's, so that they are fetched as its base model's would be."""
    options = {**base.options, "prefetch": False} if base.command else base.options  # its server may not see this machine's files
    return replace(base, name=adapter.name, source=adapter.source, hub_pin=adapter.hub_pin, sha256="", command=(), args=(), options=options)


def _cached_files(download: _Download) -> list[Path]:
    with suppress(OSError, ValueError):
        snapshot = download.cached.snapshot
        names = [file.name for file in snapshot.iterdir()]
        files = weight_files(names, lambda name: (snapshot / name).read_bytes(), prefers_mistral=download.prefers_mistral)
        if has_all_shards(files):
            return [snapshot / name for name in files]
    return []


def _download_of(spec: ModelSpec, inherited: Mapping[str, str], *, only_prefetched: bool = True) -> _Download | None:
    if spec.engine != COMMAND or spec.base or not is_hub_repository(spec.source) or not (kind := server_kind(spec)):
        return None
    line, source = template_of(spec), hub_file(spec.source)
    words = [part for word in line.command for part in (word.split("=", 1) if word.startswith("--") else (word,))]
    flags = {flag.replace("_", "-"): value for flag, value in pairwise(words)}
    own = {name: value for name, value in line.env.items() if not name.startswith(("PYTHON", "LD_"))}  # those are for another Python
    environment = {name: value for name, value in inherited.items() if not name.startswith("ROOST_")} | own
    switches = {name for name in (*_OFFLINE_SWITCHES, *_OWN_SWITCHES) if environment.get(name, "").lower() in ("1", "true", "yes", "on")}
    if spec.stop_command or _OWN_FLAGS & flags.keys() or switches.intersection(_OWN_SWITCHES):
        return None
    if only_prefetched and (switches or not spec.options.get("prefetch", True)):
        return None
    caches = environment.get("XDG_CACHE_HOME") or f"{environment.get('HOME', '~')}/.cache"
    home = environment.get("HF_HOME") or f"{caches}/huggingface"
    cache = flags.get("--download-dir") or environment.get("HF_HUB_CACHE") or environment.get("HUGGINGFACE_HUB_CACHE") or f"{home}/hub"
    revision = flags.get("--revision", "{revision}").replace("{revision}", revision_of(spec))
    if "{" in cache:  # a placeholder, which has no value yet
        return None
    return _Download(
        source.repository, revision, Path(os.path.expandvars(cache)).expanduser(), kind == "vllm", download_environment(spec, environment)
    )


def _run_child(download: _Download, job: FetchJob) -> Iterator[dict[str, Any]]:
    """Run the download process and yield its messages. Raises Cancelled, FetchAborted, OSError."""
    arguments = (download.repository, download.revision, str(download.cache), "mistral" if download.prefers_mistral else "hf")
    command, null, rest = [sys.executable, "-P", "-m", _CHILD, *arguments], subprocess.DEVNULL, b""
    with subprocess.Popen(command, stdin=null, stdout=subprocess.PIPE, stderr=null, env=download.environment, bufsize=0) as child:
        assert child.stdout is not None  # noqa: S101
        try:
            while True:
                job.check()
                if select.select([child.stdout], [], [], POLL_S)[0]:
                    if not (data := child.stdout.read(65536)):
                        break
                    *lines, rest = (rest + data).split(b"\n")
                    yield from (json.loads(line) for line in lines if line.startswith(b"{"))
            if code := child.wait():
                raise FetchAborted(f"the download process exited with code {code}")
        finally:
            child.kill()
