"""Turn the arguments of `roost serve`, or else the folders of other programs on this machine, into one catalogue file."""

import os
import tomllib
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import tomlkit

from roost.cli.runner import print_stderr
from roost.cli.storage.fetch_progress import download_bar
from roost.cluster.catalogue import Catalogue
from roost.cluster.errors import RoostError
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.toml_entries import read_model
from roost.cluster.plurals import count_text
from roost.infra.files import replace_file
from roost.infra.model_folder import find_models
from roost.infra.model_stores.places import usual_stores
from roost.infra.process.startup import CannotStart
from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.download.hub_names import HubNames
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.settings import WorkerSettings

POLL_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class ServedModels:
    """Folders or GGUF files, and "hf:" sources, which are added to the database as `roost pull` adds them."""

    paths: Sequence[Path] = ()
    sources: Sequence[str] = ()

    def write(self, path: Path, unkept: Sequence[str] = ()) -> None:
        """Write the paths as a catalogue, with the sources that could not be added to the database. Raises CannotStart."""
        entries = {names_of(source)[0]: {"source": source, "aliases": list(names_of(source)[1:])} for source in unkept}
        document = {"folders": list(map(str, self.paths)), **({"models": entries} if entries else {})}
        try:
            replace_file(path, f"# `roost serve` writes this file at each start.\n{tomlkit.dumps(document)}".encode())
        except (OSError, UnicodeError) as error:
            raise CannotStart(f"{path} cannot be written: {error}") from error

    def listed_in(self, path: Path) -> list[str]:
        """Return the sources that the last start has served from the catalogue, as 0.3.0 did. See `moved_to_database`."""
        with suppress(OSError, ValueError):
            entries = tomllib.loads(path.read_text("utf-8")).get("models", {})
            return [source for source in self.sources if names_of(source)[0] in entries]
        return []

    def download(self, settings: WorkerSettings) -> None:
        """Fetch the hub's models that are not on disk yet, with a progress bar. Raises CannotStart."""
        folder = settings.models_dir.expanduser()
        for source in self.sources:
            try:
                spec = HubNames(folder, os.environ).resolve(read_model(names_of(source)[0], {"source": source}))
                store = ModelStore(Catalogue([spec]), folder, budget_bytes=settings.disk_budget, stall_s=settings.fetch_stall_s)
                if all(path.exists() for path in store.files_of(spec)):
                    continue
                job = store.new_job(spec, lambda _: None)
                with download_bar(spec.name, spec.source) as show, ThreadPoolExecutor(1) as thread:
                    fetching = thread.submit(store.fetch, spec, job)
                    try:
                        while wait([fetching], POLL_S).not_done:
                            show(*job.progress)
                    finally:
                        job.cancelled.set()  # after Ctrl-C; the next start continues the download
                    fetching.result()
                    show(*job.progress)
            except (Uninspected, RoostError) as error:
                raise CannotStart(str(error)) from error


def discover(environment: Mapping[str, str]) -> list[Path]:
    """Return the folders in which other programs keep GGUF models, and say what is in them. Missing ones are watched too."""
    owners = {store.folder: store.owner for store in usual_stores(environment)}
    for folder, owner in owners.items():
        with suppress(OSError):  # the worker reports it
            found = find_models(folder)
            if found.specs or found.skipped:
                count = sum(1 + len(spec.variants) for spec in found.specs)
                print_stderr(f"Found {count_text(count, 'model')} of {owner} in {folder}")
    return list(owners)
