"""What a scan of the model folders has left out: for the log, and for a request that names such a file."""

from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path, PurePath
from typing import Final, NamedTuple

from roost.cluster.models.gguf_names import FolderModels, split_stem

SKIPPED: Final = "model_file_skipped"
NAMES_SHOWN: Final = 3
_SETTINGS_IGNORED: Final = "model_settings_ignored"


class FolderWarning(NamedTuple):
    """A line for the log. With a `model`, `why` is a setting of that model in another program's store, which is not applied."""

    event: str
    file: Path
    why: str
    model: str = ""


def warnings_of(found: FolderModels, folder: Path) -> set[FolderWarning]:
    """Return the warnings of a folder's scan."""
    skipped = {FolderWarning(SKIPPED, folder / file, why) for file, why in found.skipped.items()}
    return skipped | {FolderWarning(_SETTINGS_IGNORED, folder / store, setting, model) for store, setting, model in found.unapplied}


def lines_of(warnings: Iterable[FolderWarning]) -> list[FolderWarning]:
    """Sort warnings for the log, with one line for all of a store's settings that are not applied."""
    lines = []
    stores: defaultdict[Path, defaultdict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for each in sorted(warnings):
        if each.model:
            stores[each.file][each.why].append(each.model)
        else:
            lines.append(each)
    for store, models_by_setting in stores.items():
        settings = "; ".join(f"{setting} of {_some_of(models)}" for setting, models in models_by_setting.items())
        why = f"Roost uses each file's own chat template and plans each load itself, so it does not apply {settings}"
        lines.append(FolderWarning(_SETTINGS_IGNORED, store, why))
    return lines


def reasons_by_name(warnings: Iterable[FolderWarning]) -> dict[str, str]:
    """Return why each file was skipped, by the names that it would have had, without case."""
    return {name.casefold(): each.why for each in sorted(warnings) if each.event == SKIPPED for name in _names_of(each.file)}


def _names_of(file: PurePath) -> list[str]:
    if file.suffix.lower() == ".gguf":
        return [split_stem(file)]
    if not any(part.startswith("manifests") for part in file.parts):
        return []
    namespace = file.parent.parent.name
    model = file.parent.name if namespace == "library" else f"{namespace}/{file.parent.name}"
    return [f"{model}:latest", model] if file.name == "latest" else [f"{model}:{file.name}"]


def _some_of(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return f"{', '.join(names[:NAMES_SHOWN])}{more}"
