"""The revision that a source had when its model was added to a cluster, or first loaded. Every worker gets that one."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from roost.cluster.models.sources import hub_file

COMMIT: Final = "commit"
FILE_SHA256: Final = "file_sha256"
HUB_NAME: Final = "hub_name"  # the source with its file, in lower case
PIN_DETAILS: Final = (COMMIT, FILE_SHA256, HUB_NAME)  # among an entry's details
_COMMIT: Final = re.compile(r"[0-9a-f]{40}")
_SHA256: Final = re.compile(r"[0-9a-f]{64}")


class HubPin(NamedTuple):
    """`sha256` is that of the model's first file, or "" for a repository of original weights.

    `is_from_record`: it is of the name's first load, and not part of its entry. Its `commit` may then be "", as for a plain URL.
    """

    commit: str
    sha256: str = ""
    is_from_record: bool = False


def is_commit(revision: str) -> bool:
    """Return whether a revision is a commit, as opposed to a branch or a tag."""
    return _COMMIT.fullmatch(revision) is not None


def pin_in(details: Mapping[str, object]) -> HubPin | None:
    """Return the pin in an entry's details, if they have one."""
    commit, sha256 = str(details.get(COMMIT)), str(details.get(FILE_SHA256))
    return HubPin(commit, sha256 if _SHA256.fullmatch(sha256) else "") if _COMMIT.fullmatch(commit) else None


def at_commit(source: str, commit: str) -> str:
    """Return an "hf:" source with `commit` as its revision. Without a commit, return any source as it is."""
    if not commit:
        return source
    file = hub_file(source)
    return f"hf:{file.repository}@{commit}{file.path and '/'}{file.path}{file.tag and ':'}{file.tag}"


def has_changed(before: Mapping[str, object], now: Mapping[str, object]) -> bool:
    """Return whether two readings of a source's details show different weights. Those of earlier releases have only a size."""
    key = next((each for each in (FILE_SHA256, COMMIT, "size_bytes") if before.get(each) and now.get(each)), "")
    return before.get(key) != now.get(key)
