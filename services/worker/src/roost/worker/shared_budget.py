"""Read the memory setting `shared[:SIZE][@FOLDER]`, with which the workers of one machine share a budget of RAM."""

import re
from pathlib import Path
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.sizes import missing_unit, parse_size
from roost.infra.process.memory_limit import (
    SHARED_MEMORY,
    machine_memory_bytes,
    physical_memory_bytes,
    shared_memory_bytes,
    usable_of_limit,
)

_WRITTEN: Final = re.compile(rf"{SHARED_MEMORY}(?:\s*:(?P<size>[^@]+))?(?:@(?P<folder>.+))?", re.IGNORECASE)


class SharedBudget(NamedTuple):
    """The bytes that the workers share, the most of them that this one may hold, and their ledger's folder (None: the default)."""

    total_bytes: int
    own_bytes: int
    folder: Path | None


def parse_shared_budget(written: object, field: str) -> SharedBudget | None:
    """Return the shared budget that a setting names, or None for any other value. Raises InvalidField."""
    if not isinstance(written, str) or not written.strip().lower().startswith("shar"):  # also "share:8GB", to name the right form
        return None
    found = _WRITTEN.fullmatch(written.strip())
    if found is None:
        raise InvalidField(field, f'{written[:80]!r} is not a shared budget; write "{SHARED_MEMORY}" or "{SHARED_MEMORY}:12GB"')
    if problem := missing_unit(found["size"] or ""):
        raise InvalidField(field, problem)
    total_bytes = (found["size"] and parse_size(found["size"], field)) or shared_memory_bytes()
    own_bytes = total_bytes
    if (limit_bytes := machine_memory_bytes()) < physical_memory_bytes():
        own_bytes = min(own_bytes, usable_of_limit(limit_bytes))
    return SharedBudget(total_bytes, own_bytes, Path(found["folder"]) if found["folder"] else None)
