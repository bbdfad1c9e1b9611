"""Know the RAM of the servers that are not part of Roost: their engines' estimates, and the measured peaks (see `MemoryPeaks`).

Measurements are saved in the models folder, and are valid until the model's configuration changes.
"""

import json
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.model_spec import COMMAND, LLAMACPP
from roost.cluster.models.sources import former_source
from roost.infra.files import make_folder
from roost.infra.telemetry.logs import get_logger
from roost.worker.checksums import short_digest
from roost.worker.core.cache.peaks import HEADROOM, MemoryPeaks
from roost.worker.engines.command.presets import BATCHING_PARALLEL
from roost.worker.engines.context import RUN_ENDED, MemoryUse
from roost.worker.recipes.facts import Machine, ServerRam
from roost.worker.recipes.gpu_placement import uses_gpu

FOLDER: Final = "measured"
FORMER_PARALLEL: Final = 16  # earlier releases saved measurements under this default of `limits.parallel`
MAX_CONFIGURATIONS: Final = 16  # that are remembered for one model; the others are read from their files again
_UNMEASURED: Final = MemoryUse(0)

log = get_logger()


@dataclass(slots=True)
class _Server:
    """The estimated and measured memory use of one model's server with one configuration."""

    configured: ModelSpec
    estimate: int  # bytes; 0 if unknown
    file: Path
    measured: MemoryUse
    peaks: MemoryPeaks


class ModelSizes:
    """Supplies the recipes with `ServerRam`. `estimate_bytes` returns None for a model without such a server."""

    def __init__(self, models_dir: Path, machine: Machine, estimate_bytes: Callable[[ModelSpec], int | None]) -> None:
        self._folder = models_dir / FOLDER
        self._gpus = machine.gpus
        self._host_bytes = machine.host_bytes
        self._estimate_bytes = estimate_bytes
        self._servers: dict[str, dict[str, _Server]] = {}  # by name and identity

    def ram_of(self, spec: ModelSpec) -> ServerRam | None:
        """Return what is known of a server with these settings. The first call blocks."""
        server = self._find(spec)
        if server is None or (server.configured.size_bytes, server.configured.has_adapters) != (spec.size_bytes, spec.has_adapters):
            if (estimate := self._estimate_bytes(spec)) is None:
                return None
            known = self._servers.setdefault(spec.name, {})
            server = known[identity_of(spec)] = self._new_server(spec, estimate)
            if len(known) > MAX_CONFIGURATIONS:
                del known[next(iter(known))]
        return ServerRam(server.estimate, server.measured)

    def forget(self, name: str) -> None:
        """Drop what was estimated for a model. Its saved measurements stay."""
        self._servers.pop(name, None)

    def too_large(self) -> list[str]:
        """Return the models that were measured above the budget."""
        return [
            name for name, known in self._servers.items() if any(each.measured.size_bytes > self._host_bytes for each in known.values())
        ]

    def _find(self, spec: ModelSpec) -> _Server | None:
        return self._servers[spec.name].get(identity_of(spec)) if spec.name in self._servers else None

    def _new_server(self, spec: ModelSpec, estimate: int) -> _Server:
        file, *former = self._files_of(spec, estimate)
        saved = next((use for use in map(_read, (file, *former)) if use.size_bytes), _UNMEASURED)
        peaks = MemoryPeaks(self._host_bytes, saved.size_bytes, saved.is_complete)
        if saved.size_bytes > peaks.size_bytes and spec.engine == COMMAND:  # a peak that was measured under a larger budget
            saved = replace(saved, size_bytes=peaks.size_bytes)
        return _Server(spec, estimate, file, saved, peaks)

    def _files_of(self, spec: ModelSpec, estimate: int) -> list[Path]:
        """Return the file for a model's measurements, followed by those in which earlier releases may have left them."""
        identities = [identity_of(spec) + " adapters", identity_of(spec)] if spec.has_adapters else [identity_of(spec)]
        if not spec.preset and spec.max_parallel == BATCHING_PARALLEL:
            identities.append(identity_of(replace(spec, max_parallel=FORMER_PARALLEL)))
        is_on_gpu = self._gpus is not None and uses_gpu(spec, self._gpus)
        return [self._folder / f"{short_digest(f'{each} {spec.size_bytes} {estimate} {is_on_gpu}'.encode())}.json" for each in identities]

    def record(self, spec: ModelSpec, use: MemoryUse) -> bool:
        """Record a measurement of a model server's host RAM. Return whether the server is so far above the budget that it must restart."""
        if (server := self._find(spec)) is None:
            return False
        if use.is_sample:
            return self._record_sample(server, spec, use)
        self._record_size(server, use)
        return False

    def _record_sample(self, server: _Server, spec: ModelSpec, use: MemoryUse) -> bool:
        peaks, host_bytes, is_overrun = server.peaks, self._host_bytes, False
        before = peaks.remembered_bytes, peaks.is_complete
        if use == RUN_ENDED:
            peaks.run_ended()
        else:
            is_typical = spec.has_adapters == server.configured.has_adapters
            is_overrun = peaks.sample(use.size_bytes, has_served=use.is_complete, is_typical=is_typical)
        if is_overrun and (server.measured.size_bytes < host_bytes or before[0] != peaks.remembered_bytes):
            log.warning("model_over_budget", model=spec.name, used_bytes=use.size_bytes, budget_bytes=host_bytes)
        if before != (peaks.remembered_bytes, peaks.is_complete):
            self._write(server.file, MemoryUse(min(peaks.remembered_bytes, host_bytes), peaks.is_complete))
        server.measured = MemoryUse(peaks.size_bytes, peaks.is_complete)
        return is_overrun

    def _record_size(self, server: _Server, use: MemoryUse) -> None:
        """Keep the largest size that a server has stated for its model."""
        measured, host_bytes = server.measured, self._host_bytes
        peak = round(use.size_bytes * HEADROOM) if use.size_bytes > measured.size_bytes else measured.size_bytes
        peak = min(peak, max(use.size_bytes, measured.size_bytes, host_bytes))  # headroom alone must not make a model too large
        server.measured = MemoryUse(peak, measured.is_complete or use.is_complete)
        if not (peak or server.estimate or server.configured.size_bytes):
            log.warning(
                "model_size_unknown", model=server.configured.name, why="it counts as the whole budget; set its size in models.toml"
            )
        if server.measured != measured and peak <= host_bytes:  # the server's settings may change, so a restart tries again
            self._write(server.file, server.measured)

    def _write(self, file: Path, use: MemoryUse) -> None:
        with suppress(OSError):  # with a read-only folder, each run measures again
            make_folder(self._folder)
            temporary = file.with_suffix(f".{os.getpid()}")
            temporary.write_text(json.dumps({"size_bytes": use.size_bytes, "is_complete": use.is_complete}))
            temporary.replace(file)


def identity_of(spec: ModelSpec) -> str:
    """Return the settings that a model's saved measurements depend on. Saved files are named after this text, so it must not change."""
    return repr(
        (
            LLAMACPP if spec.is_exact else spec.engine,
            former_source(spec.source),
            spec.preset,
            spec.command,
            spec.args,
            sorted(spec.options.items()),
            spec.context_tokens,
            spec.max_parallel,
            None if spec.is_exact else spec.gpus,
            *([spec.cache_tokens] if spec.cache_tokens else []),
        )
    )


def _read(file: Path) -> MemoryUse:
    with suppress(OSError, ValueError, LookupError, TypeError):
        saved = json.loads(file.read_bytes())
        if type(saved["size_bytes"]) is int and saved["size_bytes"] > 0:
            return MemoryUse(saved["size_bytes"], saved["is_complete"] is True)
    return _UNMEASURED
