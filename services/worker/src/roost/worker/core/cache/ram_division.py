"""Divide one machine's RAM among the workers that share it. No IO.

Each worker publishes its `RamClaims`. Every worker runs `divide` on the same claims, so they agree without further messages:

1. The loads that wait, at most one for each worker, line up by priority and age.
2. They take the free RAM in that order.
3. For the first that lacks RAM, models give way, whichever worker has them. The loads behind it evict nothing, and take
   only the RAM that it will not need.
4. Without such a load, models give way only if they have outgrown the RAM.

Times are monotonic seconds, which are the same for all processes and containers of a machine.
"""

import enum
from collections.abc import Sequence
from typing import Final, NamedTuple

from roost.cluster.memory.pools import FreeMemory, Holding
from roost.cluster.names import BACKGROUND
from roost.cluster.replica import ModelOrReplica
from roost.cluster.sizes import MAX_SIZE_BYTES

SILENT_AFTER_S: Final = 15.0  # workers publish at least every few seconds; one that is frozen for this long is no longer waited for


class Use(enum.IntEnum):
    """What a model that holds RAM is doing. Models give way in this order. The values are stored in the ledger."""

    CLOSING = 0
    IDLE = 1  # or it has only background work
    DRAINING = 2
    BUSY = 3
    LOADING = 4  # or it has an overdue request
    FIXED = 5  # it never gives way


class HeldModel(NamedTuple):
    """A model's part of the RAM.

    - `priority`: of its running and recent requests.
    - `is_kept`: it has a minimum replica count, or agents are expected back.
    - `is_protected`: background work may not evict it.
    """

    name: ModelOrReplica  # its `Replica.key`
    size_bytes: int
    use: Use
    idle_since: float = 0.0
    priority: int = 0
    is_kept: bool = False
    is_protected: bool = False


class WaitingLoad(NamedTuple):
    """A worker's next load. `place` is its place in the line: when it began to wait, less the head start of its priority.

    `in_place_of` names the worker's own models that go first: those that a scheduler has chosen, or that its other limits force out.
    """

    name: ModelOrReplica  # its `Replica.key`
    size_bytes: int
    place: float
    priority: int = 0
    in_place_of: Sequence[ModelOrReplica] = ()


class RamClaims(NamedTuple):
    """What one worker holds and waits for, as of `published_at`. `number` is its place in the ledger, and breaks ties."""

    number: int
    worker: str
    published_at: float
    models: tuple[HeldModel, ...] = ()
    load: WaitingLoad | None = None

    @property
    def held_bytes(self) -> int:
        return sum(each.size_bytes for each in self.models)


class RamShare(NamedTuple):
    """How much RAM one worker's models may hold together.

    - `now_bytes`: beside what the other workers hold, and what the loads ahead of its own need.
    - `soon_bytes`: once the other workers' models have given way to its load.
    - `background_bytes`: beside their models that background work may not evict.
    - `most_bytes`: beside their models that never give way.
    - `may_evict`: its load has the turn to evict models.
    - `giving_way`: its models that must go, for the load `for_load` of another worker if there is one.
    - `displaced`: the other workers' models that give way to its own load.
    """

    now_bytes: int
    soon_bytes: int
    background_bytes: int
    most_bytes: int
    may_evict: bool = True
    giving_way: frozenset[ModelOrReplica] = frozenset()
    for_load: WaitingLoad | None = None
    displaced: tuple[ModelOrReplica, ...] = ()

    def less(self, size_bytes: int) -> RamShare:
        """Return the share that is left beside `size_bytes` of something else."""
        return self._replace(
            now_bytes=self.now_bytes - size_bytes,
            soon_bytes=self.soon_bytes - size_bytes,
            background_bytes=self.background_bytes - size_bytes,
            most_bytes=self.most_bytes - size_bytes,
        )


NOT_SHARED: Final = RamShare(MAX_SIZE_BYTES, MAX_SIZE_BYTES, MAX_SIZE_BYTES, MAX_SIZE_BYTES)


class _Victim(NamedTuple):
    owner: RamClaims
    model: HeldModel


def divide(total_bytes: int, own: RamClaims, siblings: Sequence[RamClaims]) -> RamShare:
    """Return the share of the worker whose claims are `own`, at the time of those claims."""
    others = [_frozen(each) if is_silent(each, own.published_at) else each for each in siblings]
    workers = [own, *others]
    line = sorted([each for each in workers if each.load is not None], key=_place_of)
    ahead = line[: line.index(own)] if own in line else line
    lacking, missing_bytes = _first_lacking(total_bytes, workers, line)
    load = None if lacking is None else lacking.load
    victims = _victims(workers, missing_bytes, lacking)

    beside_others_bytes = total_bytes - sum(each.held_bytes for each in others)
    beside_line_bytes = beside_others_bytes - sum(_wanted_bytes(each) for each in ahead)
    freed_bytes = _bytes_in(workers, Use.CLOSING) + sum(each.model.size_bytes for each in victims if lacking in ahead)
    now_bytes = min(beside_others_bytes, beside_line_bytes + freed_bytes)
    most_bytes = total_bytes - _bytes_in(others, Use.FIXED)
    background_bytes = total_bytes - sum(model.size_bytes for each in others for model in each.models if not _is_spare(model))
    soon_bytes = most_bytes if own.load is None else beside_line_bytes + _bytes_in(others, Use.CLOSING)
    if lacking is own:
        displaced = [each.model for each in victims if each.owner is not own]
        soon_bytes += sum(each.size_bytes for each in displaced)
        names = tuple(each.name for each in displaced)
        return RamShare(now_bytes, soon_bytes, background_bytes, most_bytes, may_evict=bool(victims), displaced=names)
    giving_way = frozenset(each.model.name for each in victims if each.owner is own)
    return RamShare(now_bytes, soon_bytes, background_bytes, most_bytes, lacking not in ahead, giving_way, load)


def _first_lacking(total_bytes: int, workers: Sequence[RamClaims], line: Sequence[RamClaims]) -> tuple[RamClaims | None, int]:
    """Return the first worker in the line whose load lacks RAM, or None, and how many bytes are missing."""
    missing_bytes = sum(each.held_bytes for each in workers) - _bytes_in(workers, Use.CLOSING) - total_bytes
    for each in line:
        missing_bytes += _wanted_bytes(each)
        if missing_bytes > 0 and _wanted_bytes(each):
            return each, missing_bytes
    return None, missing_bytes


def is_silent(claims: RamClaims, now: float) -> bool:
    """Return whether a worker has stopped publishing, although it or one of its model processes is still alive."""
    return now - claims.published_at > SILENT_AFTER_S


def _victims(workers: Sequence[RamClaims], missing_bytes: int, lacking: RamClaims | None) -> list[_Victim]:
    """Return the models that give way to free `missing_bytes`, or none if all of them would not be enough."""
    if missing_bytes <= 0:
        return []
    load = None if lacking is None else lacking.load
    candidates = [_Victim(owner, model) for owner in workers for model in owner.models if _may_give_way(model, load)]
    candidates.sort(key=lambda each: _rank(each, load, is_own=each.owner is lacking))
    holdings = [Holding(each.model.size_bytes) for each in candidates]
    eviction = FreeMemory(0, 0, []).eviction_for(Holding(missing_bytes), holdings)
    return [] if eviction is None else [candidates[at] for at in eviction.victims]


def _may_give_way(model: HeldModel, load: WaitingLoad | None) -> bool:
    if model.use in (Use.CLOSING, Use.FIXED):
        return False
    return load is None or load.priority != BACKGROUND or _is_spare(model)


def _is_spare(model: HeldModel) -> bool:
    return model.use is Use.CLOSING or (model.use is Use.IDLE and not model.is_protected)


def _rank(victim: _Victim, load: WaitingLoad | None, *, is_own: bool) -> tuple[bool, bool, Use, bool, float, int, str]:
    model = victim.model
    is_chosen = load is not None and is_own and model.name in load.in_place_of
    is_more_urgent = load is not None and model.priority > load.priority
    return not is_chosen, is_more_urgent, model.use, model.is_kept, model.idle_since, victim.owner.number, str(model.name)


def _frozen(claims: RamClaims) -> RamClaims:
    return claims._replace(models=tuple(each._replace(use=Use.FIXED) for each in claims.models), load=None)


def _place_of(claims: RamClaims) -> tuple[bool, float, int]:
    assert claims.load is not None  # noqa: S101 - only such workers are in the line
    return claims.load.priority == BACKGROUND, claims.load.place, claims.number


def _wanted_bytes(claims: RamClaims) -> int:
    return 0 if claims.load is None else claims.load.size_bytes


def _bytes_in(workers: Sequence[RamClaims], use: Use) -> int:
    return sum(model.size_bytes for each in workers for model in each.models if model.use is use)
