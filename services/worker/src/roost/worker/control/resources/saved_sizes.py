"""Keep what a worker has learned about the sizes of its vLLM and SGLang servers across its restarts, in `measured/sizes/`.

Each model configuration has one file for each kind of GPU. An unusable file counts as missing.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from roost.cluster.replica import Replica
from roost.cluster.sizes import MAX_SIZE_BYTES
from roost.worker.checksums import short_digest
from roost.worker.control.model_sizes import FOLDER, identity_of
from roost.worker.control.resources.measured_files import read_measured, save_measured
from roost.worker.core.memory.sizer import ModelSizer
from roost.worker.recipes.model_recipes import ModelRecipes

VERSION: Final = 2
SAVE_S: Final = 2.0


class _Learned(NamedTuple):
    extra_bytes: int = 0
    cache_tokens: int = 0
    token_bytes: int = 0  # since version 2
    least_extra_bytes: int = 0


class SavedSizes:
    """Saves and restores each server's correction, and the KV cache that it has grown to. `gpus` are the names of the worker's GPUs."""

    def __init__(self, recipes: ModelRecipes, sizer: ModelSizer, models_dir: Path, gpus: Iterable[str]) -> None:
        self._recipes = recipes
        self._sizer = sizer
        self._folder = models_dir / FOLDER / "sizes"
        self._gpus = sorted(set(gpus))
        self._saved: dict[str, tuple[Path, _Learned]] = {}
        recipes.watch_entries(self._restore)

    def _restore(self, name: str) -> None:
        recipe = self._recipes[name] if name in self._recipes else None
        if recipe is None or recipe.facts.model is None:
            self._saved.pop(name, None)
            return
        identity = f"{identity_of(recipe.entry)} {recipe.entry.has_adapters} {recipe.facts.model.weights_bytes} {self._gpus}"
        file = self._folder / f"{short_digest(identity.encode())}.json"
        if name in self._saved and self._saved[name][0] == file:
            return
        learned = _read(file)
        self._saved[name] = file, learned
        self._sizer.demand[Replica(name)].sized_tokens = learned.cache_tokens
        findings = replace(
            recipe.facts.findings,
            extra_bytes=learned.extra_bytes,
            token_bytes=learned.token_bytes,
            least_extra_bytes=learned.least_extra_bytes,
        )
        if learned != _Learned():
            self._recipes.set_findings(name, findings)

    async def run(self) -> None:
        """Keep writing what has changed, in a thread."""
        while True:
            await asyncio.sleep(SAVE_S)
            changed = []
            for name, (file, before) in list(self._saved.items()):
                findings, cache_tokens = self._recipes[name].facts.findings, self._sizer.demand[Replica(name)].sized_tokens
                learned = _Learned(findings.extra_bytes, cache_tokens, findings.token_bytes, findings.least_extra_bytes)
                if learned != before:
                    self._saved[name] = file, learned
                    changed.append((file, learned))
            for file, learned in changed:
                await asyncio.to_thread(save_measured, file, VERSION, learned._asdict())


def _read(file: Path) -> _Learned:
    saved = read_measured(file)
    keys = _Learned._fields[:2] if saved.get("version") == 1 else _Learned._fields
    numbers = [saved.get(key) for key in keys]
    valid = [each for each in numbers if type(each) is int and 0 <= each <= MAX_SIZE_BYTES]
    return _Learned(*valid) if saved.get("version") in (1, VERSION) and valid == numbers else _Learned()
