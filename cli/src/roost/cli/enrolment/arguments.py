"""Read the arguments that the commands for several machines share."""

import os
from pathlib import Path
from typing import Annotated, Final

import typer

from roost.cluster.errors import InvalidField
from roost.cluster.quantities import parse_duration
lazy from roost.cli.enrolment.state import StateFolder

CLUSTER_DIR: Final = Path("~/.local/state/roost/cluster")
MAX_DURATION_S: Final = 825 * 86400  # the longest certificate lifetime that common TLS libraries accept
ClusterDir = Annotated[
    Path, typer.Option("--dir", metavar="DIR", envvar="ROOST_CLUSTER_DIR", help="The first machine's state folder, which holds the CA.")
]


def absolute_folder(folder: Path) -> Path:
    return Path(os.path.expanduser(folder)).absolute()  # noqa: PTH111 - Path.expanduser raises for a user without a home


def state_folder(folder: Path) -> StateFolder:
    return StateFolder(absolute_folder(folder))


def duration_s(text: str, field: str, min_s: int) -> int:
    """Parse a duration such as 30m into seconds. Raises InvalidField."""
    if not min_s <= (seconds := parse_duration(text, field)) <= MAX_DURATION_S:
        raise InvalidField(field, f"must be from {min_s}s to 825d (got {text[:40]!r})")
    return round(seconds)
