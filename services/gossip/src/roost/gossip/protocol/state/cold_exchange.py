"""Work out which cold state two nodes need from each other, for both datagrams and push/pulls."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping

from roost.gossip.protocol.messages import ColdDelta, Frame
from roost.gossip.protocol.state.cold_state import ColdState

ColdStates = Mapping[int, ColdState]
"""Cold states by owner ID."""


def versions_of(states: ColdStates) -> tuple[tuple[int, int], ...]:
    """Return (owner, version) for each non-empty state."""
    return tuple((owner, state.version) for owner, state in states.items() if state.version)


def lacking(states: ColdStates, theirs: Mapping[int, int], known: Container[int]) -> tuple[tuple[int, int], ...]:
    """Return (owner, local version) for each `known` owner whose version in `theirs` is newer."""
    held = {owner: states[owner].version if owner in states else 0 for owner in theirs if owner in known}
    return tuple((owner, version) for owner, version in held.items() if theirs[owner] > version)


def deltas_after(
    states: ColdStates, held: Iterable[tuple[int, int]], max_bytes: int, frame_size: Callable[[Frame], int]
) -> tuple[tuple[ColdDelta, ...], bool]:
    """Return the deltas for a peer that holds the `held` versions, within `max_bytes`, and whether one state alone exceeds that size."""
    deltas: list[ColdDelta] = []
    is_stream_needed = False
    left = max_bytes
    for owner, version in held:
        state = states.get(owner)
        delta = None if state is None else state.delta_after(version, left, frame_size)
        if delta is not None:
            deltas.append(delta)
            left -= frame_size(delta)
        elif state is not None and left == max_bytes and version < state.version:
            is_stream_needed = True
    return tuple(deltas), is_stream_needed
