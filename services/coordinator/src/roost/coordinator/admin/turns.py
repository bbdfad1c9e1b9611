"""Decide which worker may restart a changed model next. No IO, and no state but what the workers report."""

from collections.abc import Collection, Sequence

from roost.cluster.config_entries import WAITING, ModelChange


def next_turn(changes: Sequence[ModelChange], granted: Collection[str], outdated: Collection[str]) -> str | None:
    """Return the worker that may begin, given one model's changes and the workers that have a turn but have not said so yet.

    Replicas change one at a time, and none begins after a failure, so a bad entry restarts at most one. The files of the `outdated`
    workers have yet to get the undo or correction of such an entry.
    """
    if any(each.stage != WAITING or each.worker in granted for each in changes):
        return None
    return min((each.worker for each in changes if each.worker not in outdated), default=None)
