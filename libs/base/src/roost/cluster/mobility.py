"""The one rule for whether a response that has begun may leave its worker. Workers migrate by it, and clients fail over by it."""

import enum


class Mobility(enum.Enum):
    """What another worker could do with a response. Mirrors Mobility in worker.proto."""

    CONTINUE = 0
    RERUN = 1  # from the start; that should give the same output, but may not
    NONE = 2

    def allows_move(self, *, is_worker_going: bool) -> bool:
        """Return whether to move the response. A rerun is a risk, so it is only for a worker that is stopping or dead."""
        return self is Mobility.CONTINUE or (self is Mobility.RERUN and is_worker_going)


def mobility_of(*, can_continue: bool, is_repeatable: bool) -> Mobility:
    if can_continue:
        return Mobility.CONTINUE
    return Mobility.RERUN if is_repeatable else Mobility.NONE
