"""Errors that arise in the client. A server's rejections are raised as `roost.cluster.errors`."""

from collections.abc import Sequence

from roost.cluster.errors import RoostError
from roost.flow.errors import CallTimedOut, ClusterUnreachable, Failure, GenerationInterrupted, NoWorkerTookIt

__all__ = ["CallTimedOut", "ClusterUnreachable", "Failure", "GenerationInterrupted", "NoWorkerTookIt", "NotRecorded"]


class NotRecorded(RoostError):
    """The scheduler's decision log has no entry for this request id. `decisions` is the number of decisions that it does contain."""

    reason = "UNKNOWN_REQUEST"

    def __init__(self, request_id: str, files: Sequence[str], decisions: int) -> None:
        super().__init__(
            f"no decision on request {request_id!r} among the {decisions} recorded in {' and '.join(files)}; older ones have expired"
        )
        self.request_id = request_id
        self.decisions = decisions
