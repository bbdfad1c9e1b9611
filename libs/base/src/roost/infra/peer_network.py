"""Choose between the two addresses of a worker or sidecar: the one for clients, and the one inside its private network."""

import os
from typing import Final, Protocol

from roost.infra.environment import strip_quotes

VARIABLE: Final = "ROOST_PEER_NETWORK"
_TRUE: Final = frozenset({"1", "on", "true", "yes"})


class Addressed(Protocol):
    """A worker's report or state."""

    @property
    def address(self) -> str: ...

    @property
    def peer_address(self) -> str: ...


def is_on_peer_network(*, is_worker: bool = False) -> bool:
    """Return whether this process reaches peer addresses. Workers do and clients do not, unless VARIABLE says otherwise."""
    written = strip_quotes(os.environ.get(VARIABLE, ""))
    return written.lower() in _TRUE if written else is_worker


def address_to_dial(address: str, peer_address: str, *, is_worker: bool = False) -> str:
    """Return the HOST:PORT at which this process reaches a server. `peer_address` is empty if the server has only one."""
    return peer_address if peer_address and is_on_peer_network(is_worker=is_worker) else address


def address_for_client(worker: Addressed) -> str:
    """Return where this gateway, command or other client reaches a worker."""
    return address_to_dial(worker.address, worker.peer_address)


def address_for_worker(other: Addressed) -> str:
    """Return where this worker reaches another."""
    return address_to_dial(other.address, other.peer_address, is_worker=True)
