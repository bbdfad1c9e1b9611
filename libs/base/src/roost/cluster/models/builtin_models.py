"""The default model catalogue, used without --models: real models, plus simulated ones that are hidden from model listings.

The simulated models remain available for existing clients. They are only a fallback: once a scheduler has seen a real model or alias
of the same name, it routes no request to the simulated one.
"""

from collections.abc import Collection
from dataclasses import replace
from functools import cache
from importlib.resources import files
from typing import Final

from roost.cluster.catalogue import Catalogue, default_catalogue_text, parse_catalogue
from roost.cluster.model_spec import SIMULATED, ModelSpec

# These are missing from the default lists in older recordings.
_ADDED_LATER: Final = frozenset({"smollm2-135m-instruct", "smollm2-135m-instruct-q4_k_m", "smollm2-135m-instruct-q4_0"})
# Marks a list as the default one, whatever a release or the distributed entries have added to it.
EXTENDED: Final = "roost-built-in"
MARKER: Final = ModelSpec(EXTENDED, SIMULATED, "published", 1, is_builtin=True)


@cache
def builtin_catalogue() -> Catalogue:
    """Return the catalogue of a process that was started without --models."""
    simulated = files("roost.cluster").joinpath("simulated.toml").read_text(encoding="utf-8")
    specs = [*parse_catalogue(default_catalogue_text(), "models.toml"), *parse_catalogue(simulated, "simulated.toml")]
    return Catalogue(replace(spec, is_builtin=True) for spec in specs)


def marked_builtin_catalogue() -> Catalogue:
    """Return the built-in catalogue as a worker reports it, with the marker by which schedulers recognize it."""
    return Catalogue([*builtin_catalogue(), MARKER])


@cache
def simulated_names() -> frozenset[str]:
    """Return the names of the built-in simulated models. They are those of real models, such as "mistral-7b"."""
    return frozenset(spec.name for spec in builtin_catalogue() if spec.is_simulated)


def unlisted_names(names: Collection[str]) -> frozenset[str]:
    """Return the simulated models to hide from model listings if `names` is or extends the default list, else an empty set.

    Recognizing the default list by its names avoids a flag in every message and file that carries a model list.
    """
    if EXTENDED in names:
        return simulated_names() | {EXTENDED}
    builtin = builtin_catalogue()
    if not len(builtin) - len(_ADDED_LATER) <= len(names) <= len(builtin) or set(names) | _ADDED_LATER != set(builtin.names):
        return frozenset()
    return simulated_names()
