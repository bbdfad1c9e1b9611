"""The worker loads models and runs requests on them. `WorkerNode` embeds a worker in any Python program."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from roost.worker.node import Action, NodeCannotStart, ScheduleResult, WorkerNode

__all__ = ["Action", "NodeCannotStart", "ScheduleResult", "WorkerNode"]


def __getattr__(name: str) -> object:
    """Import public names lazily, so that importing one worker module does not import gRPC and every engine."""
    if name in __all__:
        from roost.worker import node  # noqa: PLC0415 - the point of this function

        return getattr(node, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
