"""Check which llama.cpp Python packages are installed, and choose an available engine for the built-in models.

Error messages never suggest a `pip install` of Roost's own packages, because a third party could own those names on PyPI.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import Catalogue
from roost.cluster.model_spec import LLAMA_SERVER, LLAMACPP
from roost.cluster.models.builtin_models import MARKER, builtin_catalogue
from roost.service.telemetry.logs import get_logger

PACKAGES: Final[Mapping[str, str]] = {LLAMACPP: "cyllama", LLAMA_SERVER: "xllamacpp"}  # each bundles its own llama.cpp

MISSING: Final = (
    "the package cyllama is not installed here (it comes with the extra `llamacpp` of Roost, except on Linux arm64); "
    'to run the model on llama-server instead, remove `exact = true` or `engine = "llamacpp"` from its entry'
)
SERVER_MISSING: Final = "the package xllamacpp is not installed here (it comes with the extra `llamacpp` of Roost)"
CONVERTING_MISSING: Final = "the package gguf is not installed here (it comes with the extra `llamacpp` of Roost)"
ADOPT_ADVICE: Final = "if another program such as Ollama can run this file, serve it through that with --adopt URL"

log = get_logger()


def is_installed(engine: str) -> bool:
    """Return whether the package of a llama.cpp engine, LLAMACPP or LLAMA_SERVER, is installed. Imports nothing."""
    return importlib.util.find_spec(PACKAGES[engine]) is not None


def runnable_builtin_catalogue() -> Catalogue:
    """Return Roost's built-in models, switched to the `llama-server` engine if their default engine, `llamacpp`, is not installed.

    Switched models keep their limits and still run on the CPU. The switch logs a warning, because only `llamacpp` gives reproducible
    output. For the same reason, user-configured models are never switched.
    """
    builtin = Catalogue([*builtin_catalogue(), MARKER])  # an older scheduler does not recognize this release's list by its names
    if is_installed(LLAMACPP) or not is_installed(LLAMA_SERVER):
        return builtin
    log.warning(
        "exact_engine_missing",
        why="cyllama is not installed, so the built-in models run on llama-server; a stream's text may differ after failover",
    )
    return Catalogue(replace(spec, engine=LLAMA_SERVER, gpus=0) if spec.engine == LLAMACPP else spec for spec in builtin)
