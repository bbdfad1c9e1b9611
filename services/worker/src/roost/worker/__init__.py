"""The worker loads models and runs requests on them. `WorkerNode` embeds a worker in any Python program."""

# Importing one module of the worker must not import gRPC and every engine.
lazy from roost.worker.node import Action, NodeCannotStart, ScheduleResult, WorkerNode

__all__ = ["Action", "NodeCannotStart", "ScheduleResult", "WorkerNode"]
