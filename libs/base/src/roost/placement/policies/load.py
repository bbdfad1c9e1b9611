"""The load measure shared by the least-loaded and power-of-two policies."""

from __future__ import annotations

from roost.placement.state.candidate import Candidate

# Less than 1 request on the largest possible worker (10,000 slots), so that GPU utilization only breaks ties.
_UTILIZATION_WEIGHT = 1e-5


def load(candidate: Candidate) -> float:
    """Return queued, running and reserved requests per slot, with GPU utilization as a tie-breaker."""
    return candidate.outstanding / candidate.state.slots + _UTILIZATION_WEIGHT * candidate.state.gpu_utilization
