"""Tell a model from the other GGUF files that are published beside it: projectors, draft heads, importance matrices and adapters."""

import enum
import re
from collections.abc import Mapping
from pathlib import PurePath
from typing import Final, NamedTuple

SMALL_SHARE: Final = 1 / 3  # of a model's parameters; its companions have less
USUAL_BITS: Final = 5.0  # per weight, if a name gives no quantization

_QUANTIZATION: Final = re.compile(
    r"(?<![a-z0-9])(?:ud-)?(?:[it]?q\d(?:_[a-z0-9]{1,3})*|(?:b?f|fp)(?:16|32)|(?:mx|nv)fp\d+(?:_moe)?)(?![a-z0-9])", re.IGNORECASE
)
_NEVER_A_MODEL: Final = re.compile(r"ggml-vocab-|(?:mtp|eagle3|dflash|dspark)-")  # at the start of a name
# Whole models have these words in their names too, so the size decides.
_COMPANION: Final = re.compile(
    r"(?<![a-z])(?:imatrix|mtp|nextn|eagle3?|dflash|dspark|draft(?:er)?|assistant|lora|adapter|vision|encoder|projector|vocoder)(?![a-z])",
    re.IGNORECASE,
)


class FileRole(enum.Enum):
    """What a GGUF file is for."""

    MODEL = "model"
    PROJECTOR = "projector"
    COMPANION = "companion"  # it cannot run alone, and is left out in silence
    UNUSABLE = "unusable"


class FileKind(NamedTuple):
    """What a file's header says. `why` is the reason for UNUSABLE.

    - `width`: the size of a model's embeddings, or of those that a projector makes; 0 if unknown.
    - `shape`: equal for all quantizations of one model.
    - `title`: its `general.name`.
    """

    role: FileRole
    why: str = ""
    width: int = 0
    shape: tuple[object, ...] = ()
    title: str = ""


def quantization_of(stem: str) -> str:
    """Return the quantization in a file's name, such as "Q4_K_M" or "UD-IQ2_XXS", or ""."""
    found = _QUANTIZATION.findall(stem)
    return found[-1].upper() if found else ""


def may_be_companion(path: str) -> bool:
    """Return whether a file's path in its repository has a word that marks companions."""
    return _COMPANION.search(path) is not None


def role_by_name(name: str) -> FileRole:
    """Return the role that a file's name alone gives away, much as llama.cpp reads it."""
    if "mmproj" in name.lower():
        return FileRole.PROJECTOR
    is_matrix = "imatrix" in name.lower() and not quantization_of(name)
    return FileRole.COMPANION if is_matrix or _NEVER_A_MODEL.match(name) else FileRole.MODEL


def companions_by_size(sizes: Mapping[PurePath, int]) -> set[PurePath]:
    """Return those of a repository's possible models that are marked as companions, and are far smaller than another."""
    parameters = {path: size_bytes / _bits_of(path.name) for path, size_bytes in sizes.items()}
    most_parameters, most_bytes = max(parameters.values(), default=0), max(sizes.values(), default=0)
    # Both must hold, since a model whose experts are published quantized has much the same size under every name.
    small = [path for path in sizes if parameters[path] < SMALL_SHARE * most_parameters and sizes[path] < most_bytes / 2]
    common = _marks_of(max(sizes, key=sizes.__getitem__, default=PurePath()))  # these are part of the model's own name
    return {path for path in small if _marks_of(path) - common}


def _marks_of(path: PurePath) -> set[str]:
    return set(_COMPANION.findall(path.as_posix().lower()))


def _bits_of(name: str) -> float:
    digits = re.search(r"\d+", quantization_of(name))
    return int(digits[0]) + 1 if digits else USUAL_BITS  # a quantization has scales, and keeps some tensors larger
