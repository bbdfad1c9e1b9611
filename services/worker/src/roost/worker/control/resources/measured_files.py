"""Read and write the small, versioned JSON files in which workers keep measurements. Several may share them, and the last write wins."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from roost.infra.files import SHARED, make_folder, replace_file
from roost.infra.telemetry.logs import get_logger


def read_measured(file: Path) -> dict[str, Any]:
    """Return a file's fields, or none if it is missing or unusable. Blocks."""
    with suppress(OSError, ValueError, RecursionError):
        if isinstance(saved := json.loads(file.read_bytes()), dict):
            return saved
    return {}


def save_measured(file: Path, version: int, fields: Mapping[str, object]) -> None:
    """Replace a file, unless a newer worker has written it. A failure is only logged. Blocks."""
    if isinstance(found := read_measured(file).get("version"), int) and found > version:
        return
    try:
        make_folder(file.parent)
        replace_file(file, json.dumps({"version": version, **fields}), SHARED)
    except OSError as error:
        get_logger().info("measurement_not_saved", why=str(error))
