"""Track the gossip sidecar beside each worker. Sidecars can also schedule requests, so clients use them as fallback schedulers."""

from collections.abc import Callable

from roost.cluster.limits import MAX_SIDECARS


class Sidecars:
    """The addresses of the workers' gossip sidecars, which clients use as schedulers while the coordinator is down.

    Only the MAX_SIDECARS most recently registered are kept. `version` counts the changes, starting at 0. `revoked_at` returns a number that
    changes whenever a worker's certificates are revoked; its sidecar is then forgotten.
    """

    def __init__(self, revoked_at: Callable[[str], int] = lambda _: 0) -> None:
        self._revoked_at = revoked_at
        self._addresses: dict[str, tuple[str, str, int]] = {}
        self.version = 0

    def register(self, worker_id: str, address: str, peer_address: str = "") -> None:
        """Record a worker's gossip sidecar. Clients dial `address`; this scheduler dials `peer_address`, or `address` if that is empty."""
        entry = address, peer_address or address, self._revoked_at(worker_id)
        if self._addresses.pop(worker_id, None) != entry:
            self.version += 1
        self._addresses[worker_id] = entry
        if len(self._addresses) > MAX_SIDECARS:
            del self._addresses[next(iter(self._addresses))]

    def addresses(self) -> tuple[str, ...]:
        """Return the gossip sidecars' addresses that clients can fail over to, ordered by worker id."""
        return tuple(self._addresses[name][0] for name in self._names())

    def peer_addresses(self) -> tuple[str, ...]:
        """Return the addresses of the gossip sidecars inside their private network, ordered by worker id."""
        return tuple(self._addresses[name][1] for name in self._names())

    def _names(self) -> list[str]:
        for name, (_, _, revoked_at) in list(self._addresses.items()):
            if revoked_at != self._revoked_at(name):
                del self._addresses[name]
                self.version += 1
        return sorted(self._addresses)
