"""Find the files that a GGUF model loads beside its own: its projector and its draft model."""

import os
from pathlib import Path

from roost.cluster.catalogue import ModelSpec
from roost.cluster.models.sources import projector_file_name, projector_sources


def downloads_projector(spec: ModelSpec, model_path: Path) -> bool:
    """Return whether the projector comes from the model's repository. A file that the user has put at its path takes precedence."""
    is_local = "/" in spec.mmproj and os.path.isfile(os.path.normpath(model_path.parent / spec.mmproj))  # noqa: PTH113  # never raises
    return not is_local and bool(projector_sources(spec.source, spec.mmproj))


def projector_of(spec: ModelSpec, model_path: Path) -> Path | None:
    """Return the path of the model's multimodal projector, or None if it has none. A relative path starts at the model's folder."""
    if downloads_projector(spec, model_path):
        return model_path.with_name(projector_file_name(spec.mmproj))
    return model_path.parent / os.path.expanduser(spec.mmproj) if spec.mmproj else None  # noqa: PTH111  # Path's raises for an unknown user


def draft_of(spec: ModelSpec, model_path: Path) -> Path | None:
    """Return the path of the model's draft model, or None if it has none. A relative path starts at the model's folder."""
    draft = str(spec.options.get("draft", ""))
    return model_path.parent / os.path.expanduser(draft) if draft else None  # noqa: PTH111  # Path's raises for an unknown user
