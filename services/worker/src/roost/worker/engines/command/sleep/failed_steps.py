"""Remember which steps of a sleep have failed for a model, so that each failure costs one start.

A worker's file is `{"version": 1, "failed": {DIGEST: {STEP: WHY}}}`. The digest covers the model's settings, and the versions of its
server, of NVIDIA's driver and of Roost. A file of another version, or a damaged one, counts as empty.
"""

import enum
import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from roost.cluster.model_spec import ModelSpec
from roost.infra.files import make_folder, replace_file
from roost.infra.telemetry.logs import get_logger
from roost.infra.version import installed_version
from roost.worker.checksums import short_digest

VERSION: Final = 1
MAX_MODELS: Final = 1024
MAX_WHY_CHARACTERS: Final = 500
_DRIVER_VERSION: Final = Path("/proc/driver/nvidia/version")

log = get_logger()


class SwapStep(enum.StrEnum):
    """What a server may go through between a sleep and its wake."""

    RAM = "ram"  # the server's own sleep
    FILE = "file"
    PARK = "park"
    MOVE = "move"


class FailedSteps:
    """The record of one worker. Without a `file`, it lasts as long as the process."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._failed: dict[str, dict[str, str]] = {}
        self._driver = b""
        with suppress(OSError):
            self._driver = _DRIVER_VERSION.read_bytes()
        with suppress(OSError, ValueError, LookupError, TypeError):
            if file is not None and (stored := json.loads(file.read_bytes()))["version"] == VERSION:
                self._failed = {digest: dict(steps) for digest, steps in dict(stored["failed"]).items()}

    def of(self, spec: ModelSpec, server_version: str) -> ModelSteps:
        """Return the part of the record for a model on this version of its server."""
        settings = (spec.name, spec.source, spec.preset, spec.command, spec.args, sorted(spec.options.items()))
        versions = (server_version, self._driver, installed_version())
        return ModelSteps(self, spec.name, short_digest(ascii((settings, versions)).encode()))

    def why_failed(self, digest: str, step: SwapStep) -> str:
        return str(self._failed.get(digest, {}).get(step, ""))

    def add(self, digest: str, step: SwapStep, why: str) -> None:
        self._failed[digest] = {**self._failed.pop(digest, {}), step: why[:MAX_WHY_CHARACTERS]}
        if len(self._failed) > MAX_MODELS:
            del self._failed[next(iter(self._failed))]
        self._save()

    def clear(self) -> None:
        if self._failed:
            self._failed.clear()
            self._save()

    def _save(self) -> None:
        if self._file is None:
            return
        try:
            make_folder(self._file.parent)
            replace_file(self._file, json.dumps({"version": VERSION, "failed": self._failed}))
        except OSError as error:
            log.warning("sleep_failures_not_saved", file=str(self._file), why=str(error))


@dataclass(frozen=True, slots=True)
class ModelSteps:
    """The failed steps of one model, which its replicas share."""

    steps: FailedSteps
    model: str
    digest: str

    def why_failed(self, step: SwapStep) -> str:
        """Return why the model must not use a step, or ""."""
        return self.steps.why_failed(self.digest, step)

    def record(self, step: SwapStep, why: str) -> None:
        """Keep the model from using a step again."""
        self.steps.add(self.digest, step, why)
        until = "its settings or its server's version change, or models are reloaded"
        log.warning("sleep_step_disabled", model=self.model, step=step.value, why=why, until=until)
