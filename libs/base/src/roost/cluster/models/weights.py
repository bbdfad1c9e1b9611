"""Decide which weights a model's name stands for in a cluster. No IO.

The first load of a name makes a record, of which every process keeps a copy. Only the user moves a name to other weights: by editing its
entry, or by replacing the file on a worker that had the recorded weights. Any other worker whose weights differ is left out.
"""

import enum
import hashlib
import math
from typing import NamedTuple

from roost.cluster.model_spec import ModelSpec


class WeightsId(NamedTuple):
    """`digest` identifies the tensors, and `origin` what they were made from, in one or more words. Either may be "", for unknown."""

    digest: str = ""
    origin: str = ""

    def differ_from(self, other: WeightsId) -> bool:
        """Return whether the two are known to differ. A conversion may give other bytes elsewhere, and a commit may keep the bytes."""
        compared = [bool({*own.split()} & {*theirs.split()}) for own, theirs in zip(self, other, strict=True) if own and theirs]
        return bool(compared) and not any(compared)


class WeightsRecord(NamedTuple):
    """The fields are those of `WeightsRecord` in weights.proto."""

    model: str
    generation: int
    fixed_at: float
    worker: str
    entry: str
    digest: str = ""
    origin: str = ""
    source: str = ""
    commit: str = ""
    sha256: str = ""
    place: str = ""

    @property
    def weights(self) -> WeightsId:
        return WeightsId(self.digest, self.origin)

    def outranks(self, other: WeightsRecord | None) -> bool:
        """Return whether this record replaces another of its name. The order is total, so all copies come to agree."""
        return other is None or _rank(self) > _rank(other)


def _rank(record: WeightsRecord) -> tuple[int, float, WeightsRecord]:
    return record.generation, -(record.fixed_at or math.inf), record


class LocalWeights(NamedTuple):
    """What a worker has under a name: the `entry_digest`, and the weights once it has read them."""

    entry: str
    weights: WeightsId | None = None


class WeightsVerdict(enum.Enum):
    """What a worker does with its weights."""

    SERVE = enum.auto()
    RECORD = enum.auto()  # they become the name's weights
    LEAVE_OUT = enum.auto()


def entry_digest(entry: ModelSpec, base: str = "") -> str:
    """Return a digest of the settings with which the user has chosen a model's weights. `base` is that of the model it is made from."""
    source = "" if entry.is_found else entry.hub_name or entry.source  # workers find one name in different folders
    pin = entry.hub_pin if entry.hub_pin is not None and not entry.hub_pin.is_from_record else None
    return hashlib.sha256(ascii((source, entry.sha256, pin.commit if pin else "", base)).encode()).hexdigest()[:16]


def judge(record: WeightsRecord | None, now: LocalWeights, before: LocalWeights, *, is_clusters_entry: bool, place: str) -> WeightsVerdict:
    """Judge what a worker has `now`, given what it had `before`. `is_clusters_entry`: the coordinator has this entry at present.

    `place` identifies the folder of the worker's file, and is "" unless that is the user's own.
    """
    if record is None:
        return WeightsVerdict.RECORD
    is_edited = is_clusters_entry or now.entry != before.entry
    if is_edited and now.entry != record.entry:
        return WeightsVerdict.RECORD
    if now.weights is None or not now.weights.differ_from(record.weights):
        return WeightsVerdict.SERVE
    had_recorded = before.weights is not None and not before.weights.differ_from(record.weights)
    is_recorded_file = (now.entry, place) == (record.entry, record.place)
    return WeightsVerdict.RECORD if place and (had_recorded or is_recorded_file) else WeightsVerdict.LEAVE_OUT
