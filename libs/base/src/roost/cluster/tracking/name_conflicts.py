"""Workers that go by a name which another living one has. Pure."""

from __future__ import annotations

from typing import Final

from roost.cluster.worker_state import WorkerState

LASTS_S: Final = 10.0  # after its last attempt: it tries again every two seconds
CERTAIN_S: Final = 1.0  # of attempts: the last words of a life that is over may come late, but not for so long


class NameConflicts:
    """State: by name the address of the worker that is refused, and when it was first and last. None is older than LASTS_S at the next."""

    def __init__(self) -> None:
        self._refused: dict[str, tuple[str, float, float]] = {}

    def refused(self, state: WorkerState, now: float) -> None:
        """A worker reports under a name that one has which started later."""
        self._refused = {name: each for name, each in self._refused.items() if now - each[2] < LASTS_S}
        _, since, _ = self._refused.get(state.node_id, ("", now, now))
        self._refused[state.node_id] = state.address, since, now

    def address_of(self, node_id: str, now: float) -> str:
        """Where the other worker of that name is; empty where there is none."""
        address, since, last = self._refused.get(node_id, ("", now, now))
        return address if last - since >= CERTAIN_S and now - last < LASTS_S else ""

    def __repr__(self) -> str:
        return f"<Namesakes {', '.join(self._refused) or 'none'}>"
