"""What two nodes owe each other of the cold states that they hold, by datagram or by stream."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping

from roost.gossip.protocol.messages import ColdDelta, Frame
from roost.gossip.protocol.state.cold_state import ColdState

States = Mapping[int, ColdState]
"""By owner."""


def versions_of(states: States) -> tuple[tuple[int, int], ...]:
    """Owner and version of those in which anything is written."""
    return tuple((owner, state.version) for owner, state in states.items() if state.version)


def lacking(states: States, theirs: Mapping[int, int], known: Container[int]) -> tuple[tuple[int, int], ...]:
    """The `known` owners of whom `theirs` is ahead of us, with the versions we hold."""
    held = {owner: states[owner].version if owner in states else 0 for owner in theirs if owner in known}
    return tuple((owner, version) for owner, version in held.items() if theirs[owner] > version)


def deltas_after(
    states: States, held: Iterable[tuple[int, int]], room: int, frame_size: Callable[[Frame], int]
) -> tuple[tuple[ColdDelta, ...], bool]:
    """Deltas for one who holds those versions, in `room` bytes; and whether a complete state did not fit even all of them."""
    deltas: list[ColdDelta] = []
    is_stream_needed = False
    left = room
    for owner, version in held:
        state = states.get(owner)
        delta = None if state is None else state.delta_after(version, left, frame_size)
        if delta is not None:
            deltas.append(delta)
            left -= frame_size(delta)
        elif state is not None and left == room and version < state.version:
            is_stream_needed = True
    return tuple(deltas), is_stream_needed
