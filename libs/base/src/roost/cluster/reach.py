"""How a cluster's gateways reach a worker: the values of `WorkerState.reach`, and their descriptions."""

from typing import Final

from roost.cluster.errors import InvalidField

DIRECT: Final = ""  # or not known
PROBING: Final = "probing"
DIAL_OUT: Final = "dial_out"  # over a connection that the worker has opened
RELAY: Final = "relay"  # likewise, through the coordinator
UNREACHABLE: Final = "unreachable"
NO_INBOUND: Final = frozenset({DIAL_OUT, RELAY, UNREACHABLE})  # other workers probably cannot call it either
NO_ADDRESS: Final = "dial-out.roost.internal"  # the host of every worker that has no address of its own; it is never dialled

MAX_PROBLEM: Final = 400
REMEDY: Final = (
    "open the worker's port to the gateway, or correct its --advertise; "
    "with mutual TLS, as under `roost join`, it dials out and needs neither"
)


def check_reach(reach: str, problem: str) -> None:
    """Raise InvalidField if one of a report's texts is too long."""
    if len(reach) > MAX_PROBLEM or len(problem) > MAX_PROBLEM:
        raise InvalidField("reach", f"and reach_problem must have at most {MAX_PROBLEM} characters")


def has_no_address(address: str) -> bool:
    """Return whether a worker's HOST or HOST:PORT is only a placeholder."""
    return address.partition(":")[0] == NO_ADDRESS


def is_called_directly(address: str, reach: str) -> bool:
    """Return whether a worker has an address that works, as far as is known."""
    return bool(address) and reach not in NO_INBOUND and not has_no_address(address)


def describe_address(address: str, reach: str) -> str:
    """Say where a worker is called."""
    way = {DIAL_OUT: "dials out", RELAY: "dials out, via the coordinator"}.get(reach, "")
    if has_no_address(address):
        return way or "none"
    return f"{address} ({way})" if way else address


def status_of(liveness: str, reach: str) -> str:
    """Return a worker's liveness for display. One that is suspect only because it cannot be called is "unreachable"."""
    return UNREACHABLE if reach == UNREACHABLE and liveness == "suspect" else liveness
