"""A worker's part in a rollout: the values of `WorkerState.readiness`, and the pools that workers' names show."""

from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.names import MAX_MODEL_NAME

READY_SERVICE: Final = "roost.Ready"  # the name in the gRPC health check by which a rollout goes on

READY: Final = ""
RESTORING: Final = "restoring"  # it is loading the replicas that its stop took away
BLOCKED: Final = "blocked"  # one of them has failed
LEAVING: Final = "leaving"  # it still serves, but stops once its replicas have replacements

MAX_PROBLEM: Final = 400
MAX_OWED_MODELS: Final = 1000


def blocked_remedy(worker: str) -> str:
    return f"correct or undo the change; to go on without that replica, run `roost unload MODEL --worker {worker}`"


def check_readiness(readiness: str, problem: str, owed_models: str) -> None:
    """Raise InvalidField if one of a report's texts is too long."""
    if len(readiness) > MAX_PROBLEM or len(problem) > MAX_PROBLEM:
        raise InvalidField("readiness", f"and readiness_problem must have at most {MAX_PROBLEM} characters")
    if len(owed_models) > MAX_OWED_MODELS * (MAX_MODEL_NAME + 1):
        raise InvalidField("owed_models", f"may list at most {MAX_OWED_MODELS} models")


def pool_of(worker: str) -> str:
    """Return POOL for a worker named POOL-NUMBER, as the pods of a StatefulSet are, and otherwise ""."""
    pool, _, number = worker.rpartition("-")
    return pool if number.isdecimal() else ""
