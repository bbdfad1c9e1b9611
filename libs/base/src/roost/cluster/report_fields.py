"""The table of `WorkerState`'s scalar fields, which drives protobuf reports, deltas, gossip and recordings.

To add a scalar field, append it to `WorkerState`, add a row here, and add it to `WorkerLoadReport` in the proto. A gossiped field also goes
into the proto's `WorkerRecord`.
"""

from collections.abc import Callable, Mapping
from dataclasses import fields
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

from roost.cluster.worker_state import WorkerState


class ScalarField(NamedTuple):
    """A field that is copied as it is. `name` is also its key in recordings, so it must not change."""

    name: str
    wire_name: str = ""  # in the proto, if it differs
    is_gossiped: bool = False  # changes rarely, and is sent in the gossip `WorkerRecord`
    is_visible: bool = True  # a change is sent to watchers of the cluster's state


SCALAR_FIELDS: Final = (
    ScalarField("queue_depth"),
    ScalarField("gpu_utilization"),
    ScalarField("timestamp", is_visible=False),
    ScalarField("epoch", is_gossiped=True),
    ScalarField("sequence", is_visible=False),
    ScalarField("address", is_gossiped=True),
    ScalarField("http_address", is_gossiped=True),
    ScalarField("peer_address", is_gossiped=True),
    ScalarField("memory_capacity_bytes", is_gossiped=True),
    ScalarField("memory_used_bytes"),
    ScalarField("slots", is_gossiped=True),
    ScalarField("busy_slots"),
    ScalarField("queue_by_priority"),  # a tuple of fixed length, which decoders convert
    ScalarField("is_draining", wire_name="draining"),
    ScalarField("preempts_background", is_gossiped=True),
    ScalarField("reports_conversations", is_gossiped=True),
    ScalarField("copy_bytes_per_s", is_gossiped=True),
    ScalarField("gpu_state", is_gossiped=True),
    ScalarField("gpu_names", is_gossiped=True),
    ScalarField("gpu_problem", is_gossiped=True),
    ScalarField("shared_ram_id", is_gossiped=True),
    ScalarField("shared_ram_bytes", is_gossiped=True),
    ScalarField("reach"),
    ScalarField("reach_problem"),
    ScalarField("readiness", is_gossiped=True),
    ScalarField("readiness_problem"),
    ScalarField("owed_models"),
)
WIRE_NAMES: Final = {each.name: each.wire_name or each.name for each in SCALAR_FIELDS}
GOSSIPED: Final = tuple(each.name for each in SCALAR_FIELDS if each.is_gossiped)
scalar_values: Final = attrgetter(*WIRE_NAMES)
gossiped_values: Final = attrgetter(*GOSSIPED)
visible_values: Final = attrgetter(*(each.name for each in SCALAR_FIELDS if each.is_visible))


def state_copier(*given: str, renamed: Mapping[str, str] | None = None) -> Callable[..., WorkerState]:
    """Return a function `(source, *values)` that builds a WorkerState, faster than keyword arguments or `dataclasses.replace` do.

    `values` are the fields named in `given`. Every other field is read from the attribute of `source` with its name, or its `renamed` name.
    """
    names = [each.name for each in fields(WorkerState)]
    copied = [name for name in names if name not in given]
    read = attrgetter(*[(renamed or {}).get(name, name) for name in copied])
    in_order = itemgetter(*map([*copied, *given].index, names))
    return lambda source, *values: WorkerState(*in_order(read(source) + values))
