"""`Replica`: one of a model's servers on a worker. A worker with several GPUs can run several, which it numbers from 1.

Messages and files have only a text field for a replica, in which the second is "NAME#2 ". No model's name ends in a space, so the two
cannot collide. `to_wire_name` and `from_wire_name` convert, and nothing else knows that form.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import MAX_GPUS
from roost.cluster.names import MAX_MODEL_NAME, MAX_NAMED_VICTIMS, check_model_name

MAX_REPLICAS_PER_WORKER: Final = MAX_GPUS
MAX_REPLICATED_NAME: Final = MAX_MODEL_NAME - len(f"#{MAX_REPLICAS_PER_WORKER} ")  # characters; a model with a longer name stays single


class Replica(NamedTuple):
    """A model's replica on one worker. `str` gives its name for people."""

    model: str
    number: int = 1

    @property
    def key(self) -> ModelOrReplica:
        """Its key in a report's tables, where a model's entry also stands for the first replica."""
        return self.model if self.number == 1 else self

    def __str__(self) -> str:
        if self.number == 1:
            return self.model
        return f"{self.model} #{self.number}" if self.number else f"a further replica of {self.model}"


ModelOrReplica = str | Replica
"""What a command or an entry of a report is about. A command that names a model applies to all of its replicas."""


def model_of(subject: ModelOrReplica) -> str:
    """Return the model that a command or an entry of a report is about."""
    return subject if isinstance(subject, str) else subject.model


def as_replica(subject: ModelOrReplica) -> Replica:
    """Return the replica itself, or a model's first."""
    return Replica(subject) if isinstance(subject, str) else subject


def further_replicas(model: str) -> Replica:
    """Return the key under which a worker reports the failed starts of a model that still has a working replica there."""
    return Replica(model, 0)


def log_fields(replica: Replica) -> dict[str, object]:
    """Return the log field `model`, and `replica` for any but the first."""
    return {"model": replica.model, "replica": replica.number} if replica.number > 1 else {"model": replica.model}


def place_of(node_id: str, number: int) -> str:
    """Return what tells a replica from its model's others in the whole cluster. No worker's name has a "#"."""
    return node_id if number <= 1 else f"{node_id}#{number}"


def worker_of(place: str) -> str:
    """Return the worker in the result of `place_of`."""
    return place.partition("#")[0]


# --- messages and files ---


def to_wire_name(subject: ModelOrReplica) -> str:
    """Return the text for a model or a replica."""
    return subject if isinstance(subject, str) else f"{subject.model}#{subject.number} "


def from_wire_name(name: str) -> ModelOrReplica:
    """Reverse `to_wire_name`. Any text that is not a replica's is taken for a model's name."""
    if not name.endswith(" "):
        return name
    model, _, digits = name[:-1].rpartition("#")
    is_number = len(digits) <= 2 and digits.isascii() and digits.isdigit()
    if model and is_number and int(digits) <= MAX_REPLICAS_PER_WORKER:
        return Replica(model, int(digits))
    return name


def replicas_to_wire(replicas: Iterable[Replica]) -> list[str]:
    """Return the texts for a list of replicas, in which a first replica has its model's name."""
    return [to_wire_name(each.key) for each in replicas]


def replicas_from_wire(names: Iterable[str]) -> tuple[Replica, ...]:
    """Reverse `replicas_to_wire`."""
    return tuple([as_replica(from_wire_name(name)) for name in names])


def victims_from_wire(names: Sequence[str], field: str) -> tuple[Replica, ...]:
    """Validate and decode a list of replicas to evict first. Raises InvalidField."""
    if len(names) > MAX_NAMED_VICTIMS:
        raise InvalidField(field, f"names {len(names)} models; at most {MAX_NAMED_VICTIMS} are allowed")
    return replicas_from_wire([check_model_name(name, field) for name in names])
