"""Warn of the lines in `.env` that have no effect: `python -m ... CLONE NOTES` prints the warnings, and writes them to the file NOTES.

Compose passes on only the variables that its files name, so no service sees the others. Values may be secret, so only sizes are printed.
"""

import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from typing import Final

from roost.cli.compose.fixed_settings import FIXED_SETTINGS
from roost.cluster.sizes import missing_unit
from roost.infra.process.compose_environment import catalogue_path
from roost.infra.process.gpu_variables import GPU_PREFIXES

WORKERS_FILE: Final = ".env.workers"
_COMPOSE_FILES: Final = ("*.yml", "*.yaml", "examples/*.yml", "deploy/docker/*.yml", "deploy/docker/settings/*.env")
# The workers' `environment` names these, and so hides any env_file's value.
_ONLY_FROM_ENV: Final = (
    *("HF_ENDPOINT", "HF_TOKEN", "ROOST_WORKER_KEEP_CONVERSATIONS"),
    *("ROOST_WORKER_MEMORY", "ROOST_WORKER_MODELS", "ROOST_WORKER_MODEL_FOLDERS"),
)
_LIBRARY_PREFIXES: Final = ("HF_", "LLAMA_", "OTEL_", "VLLM_", *GPU_PREFIXES)
_ASSIGNMENT: Final = re.compile(r"^[ \t]*(?:export[ \t]+)?([\w.-]+)[ \t]*[=:]", re.MULTILINE)
_KEY_VARIABLE: Final = re.compile(r"""^[^#\n]*\bapi_key_env\s*=\s*["'](\w+)""", re.MULTILINE)
_PLAIN_SIZE: Final = re.compile(
    r"""^[ \t]*(?:export[ \t]+)?(ROOST_\w+_(?:BUDGET|MEMORY))[ \t]*[=:][ \t"']*([\w.]+)[ \t"'\r]*(?:#.*)?$""", re.MULTILINE
)
_BARE_CR: Final = re.compile(r"\r(?!\n)")


def warnings_for(clone: Path, catalogue: str) -> Iterator[str]:
    """Yield a warning for each setting in the clone's `.env` that does not apply. `catalogue` is the text of the models.toml in use."""
    text = _read(clone / ".env")
    if _BARE_CR.search(text):
        yield ".env ends its lines with CR alone, which Compose misreads. Save it with LF or CRLF."
    names = dict.fromkeys(_ASSIGNMENT.findall(text))
    known = _variables_in(path for pattern in _COMPOSE_FILES for path in clone.glob(pattern))
    for name in names:
        if why := _why_ignored(name, known):
            yield f"{name} in .env has no effect: {why}."
    for name, size in dict(_PLAIN_SIZE.findall(text)).items():
        if problem := missing_unit(size):
            yield f"{name} in .env: {problem}."
    if {"ROOST_REQUIRE_KEYS", "ROOST_GATEWAY_REQUIRE_KEYS"} <= names.keys():
        yield "ROOST_REQUIRE_KEYS in .env overrides ROOST_GATEWAY_REQUIRE_KEYS. Keep only one."
    in_workers_file = set(_ASSIGNMENT.findall(_read(clone / WORKERS_FILE)))
    for name in sorted(in_workers_file.intersection(_ONLY_FROM_ENV)):
        yield f"{name} in {WORKERS_FILE} has no effect: move it to .env."
    for_workers = known | in_workers_file
    for name in sorted(set(_KEY_VARIABLE.findall(catalogue)) - for_workers):
        yield f"your catalogue names {name}, which the workers do not get. Set it in the file {WORKERS_FILE}, beside .env."


def _why_ignored(name: str, known: Collection[str]) -> str:
    if name in FIXED_SETTINGS:
        return FIXED_SETTINGS[name]
    if name in known:
        return ""
    if name == "OLLAMA_MODELS":
        return "containers see only the folder that ROOST_MODELS_FOLDER names"
    if name.startswith(_LIBRARY_PREFIXES):
        return f"to give it to the workers, move it to the file {WORKERS_FILE}"
    if not name.upper().startswith("ROOST"):
        return ""
    nearest = get_close_matches(name.upper(), sorted({*known, *FIXED_SETTINGS}), n=1, cutoff=0.8)
    return f"no setting has this name; the nearest is {nearest[0]}" if nearest else "no setting has this name"


def _variables_in(paths: Iterable[Path]) -> set[str]:
    """Return the names in these files, outside comments, that could be variables. They include those of the user's overrides."""
    text = "\n".join(map(_read, paths))
    return set(re.findall(r"\b[A-Z][A-Z0-9_]+\b", re.sub(r"(?m)(^|\s)#.*", "", text)))


def _read(path: Path) -> str:
    try:
        return path.read_bytes().decode("utf-8-sig", "replace")
    except OSError:
        return ""


def main(clone: Path, notes: Path) -> None:
    catalogue = _read(Path(catalogue_path(os.environ.get("CATALOGUE", ""))))
    report = "".join(f"Warning: {warning}\n" for warning in warnings_for(clone, catalogue))
    sys.stdout.write(report)
    with suppress(OSError):  # a full disk must not stop the start
        notes.write_text(report, encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
