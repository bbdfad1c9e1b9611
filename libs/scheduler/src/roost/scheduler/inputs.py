"""The input events of the scheduler state machine. Pass each to `Decider.handle_event` once, in order."""

from typing import NamedTuple

from roost.cluster.values import value
from roost.cluster.worker_state import CatalogueModel, Liveness, WorkerState
from roost.scheduler.cost.demand import Rates


@value
class Reported:
    """Scheduler input: a worker reported its state, by streaming or unary RPC. `stream` identifies the gRPC stream, if any."""

    state: WorkerState
    is_streamed: bool
    stream: int = 0


@value
class Gossiped:
    """Scheduler input: gossip delivered another worker's state and whether that worker is up.

    `written_at` is when the worker published the state, on this scheduler's clock. Requests sent to the worker before the time
    `arrived_before` are already included in its request counts.
    """

    state: WorkerState
    liveness: Liveness
    written_at: float
    arrived_before: float


class StreamLost(NamedTuple):
    """Scheduler input: the gRPC stream on which a worker sends its state reports broke."""

    node_id: str
    epoch: int
    stream: int = 0


class StreamEnded(NamedTuple):
    """A worker closed its report stream. If it was draining, it has left the cluster; otherwise the stream counts as broken."""

    node_id: str
    epoch: int
    stream: int


class LivenessUpdate(NamedTuple):
    """A failure detector outside the scheduler, such as gossip's SWIM, marked a worker as live, suspect or dead."""

    node_id: str
    liveness: Liveness
    is_sidecar_lost: bool = False  # the verdict is about its sidecar, so the worker itself may be well


class Forgotten(NamedTuple):
    """The worker was removed from the cluster's membership."""

    node_id: str


class RemoteDemand(NamedTuple):
    """The scheduler that runs beside worker `node_id` shared its request rate for each model. These rates replace its earlier ones."""

    node_id: str
    rates: Rates


class TimePassed(NamedTuple):
    """A periodic clock tick, on which the scheduler expires old slot reservations and starts background model loads and migrations."""


class ReportTimeoutCheck(NamedTuple):
    """A clock tick on which the scheduler also times out silent workers: it marks them suspect, then dead, then removes them.

    `expected_interval_s` is the normal time between these ticks. If a tick is seconds late, the scheduler itself stalled, so the delay does
    not count as the workers' silence. None disables stall detection.
    """

    expected_interval_s: float | None = None


class CatalogueChanged(NamedTuple):
    """Scheduler input: the list of configured models (models.toml) was reloaded."""

    catalogue: tuple[CatalogueModel, ...]


class Stopping(NamedTuple):
    """Scheduler input: the server called `name` is shutting down, so requests must be rejected instead of queued."""

    name: str


SchedulerInput = (
    Reported
    | Gossiped
    | StreamLost
    | StreamEnded
    | LivenessUpdate
    | Forgotten
    | RemoteDemand
    | TimePassed
    | ReportTimeoutCheck
    | CatalogueChanged
    | Stopping
)
