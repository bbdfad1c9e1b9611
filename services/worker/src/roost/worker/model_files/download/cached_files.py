"""Find a repository's GGUF files in the user's Hugging Face cache, for a start without the hub."""

from collections.abc import Mapping
from pathlib import Path

from roost.cluster.models.hub_choice import Quantization
from roost.cluster.models.sources import HubFile
from roost.infra.model_folder import list_files, read_kinds
from roost.infra.model_stores.names import HUB_REPOSITORY, cached_repositories
from roost.infra.model_stores.places import hub_cache


def cached_files(file: HubFile, environment: Mapping[str, str]) -> tuple[list[Quantization], dict[str, Path]]:
    """Return the cached models of a file's repository, and where each of its files is. Blocks. Raises OSError, ValueError.

    For `main`, each file counts in its newest version, since each download keeps the commit of its day.
    """
    root = hub_cache(environment) / f"{HUB_REPOSITORY}{file.repository.replace('/', '--')}"
    folder, reference = root / "snapshots", root / "refs" / file.revision
    if file.revision != "main":
        folder /= reference.read_text().strip() if reference.is_file() else file.revision
    sizes = list_files(folder).sizes
    for _, offered, places in cached_repositories(folder, sizes, read_kinds(folder, sizes)):
        return offered, places
    return [], {}
