"""Name the replicas of one model on one worker.

The first has the model's own name, so a worker with one replica of each model looks as it does to an older scheduler. The second is
"NAME#2 ". No model's name ends in a space, so the two kinds cannot collide. Tables of one worker are keyed by replica name, and tables
of the whole cluster by model name.
"""

from typing import Final

from roost.cluster.memory.pools import MAX_GPUS
from roost.cluster.names import MAX_MODEL_NAME

MAX_REPLICAS_PER_WORKER: Final = MAX_GPUS
MAX_REPLICATED_NAME: Final = MAX_MODEL_NAME - len(f"#{MAX_REPLICAS_PER_WORKER} ")  # characters; a model with a longer name stays single


def numbered(model: str, number: int) -> str:
    """Return the name by which a command addresses one replica. Without a number, it addresses all of the model's."""
    return f"{model}#{number} "


def replica_name(model: str, number: int) -> str:
    """Return the key of a replica in its worker's tables."""
    return model if number <= 1 else f"{model}#{number} "


def split_replica(name: str) -> tuple[str, int]:
    """Return the model and the number in a name. The number is 0 if it has none."""
    if not name.endswith(" "):
        return name, 0
    model, _, digits = name[:-1].rpartition("#")
    if model and len(digits) <= 2 and digits.isascii() and digits.isdigit() and int(digits) <= MAX_REPLICAS_PER_WORKER:
        return model, int(digits)
    return name, 0


def model_of(name: str) -> str:
    """Return the model of a replica. A model's name is returned unchanged."""
    return split_replica(name)[0] if name.endswith(" ") else name


def number_of(name: str) -> int:
    """Return a replica's number, from 1."""
    return split_replica(name)[1] or 1


def further_replicas(model: str) -> str:
    """Return the key under which a worker reports the failed starts of a model that still has a working replica there."""
    return numbered(model, 0)


def place_of(node_id: str, number: int) -> str:
    """Return what tells a replica from its model's others in the whole cluster. No worker's name has a "#"."""
    return node_id if number <= 1 else f"{node_id}#{number}"


def worker_of(place: str) -> str:
    """Return the worker in the result of `place_of`."""
    return place.partition("#")[0]


def label_of(name: str) -> str:
    """Return a name in a worker's tables as people should read it."""
    model, number = split_replica(name)
    if model == name:
        return name
    return f"{model} #{number}" if number else f"a further replica of {model}"
