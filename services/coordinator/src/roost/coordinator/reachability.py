"""Decide from the gateways' probes whether each connected worker can be called. No IO.

The coordinator does not probe by itself: it never calls a worker, so its own network says nothing about that of the callers. A worker is
unreachable only if every linked gateway has failed to connect.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from roost.cluster.reach import DIAL_OUT, DIRECT, MAX_PROBLEM, PROBING, RELAY, UNREACHABLE
from roost.v1.gateway_hub_pb2 import WorkerProbe

_BEST_FIRST = (DIRECT, DIAL_OUT, RELAY, PROBING, UNREACHABLE)


@dataclass(slots=True)
class TrackedWorker:
    """A worker's stream. `reach` and `problem` are the verdict, which its reports get."""

    worker_id: str
    wants_probe: bool
    addresses: tuple[str, str] = ("", "")
    reach: str = DIRECT
    problem: str = ""
    results: dict[str, tuple[str, str]] = field(default_factory=dict)  # by gateway: the reach and the problem


class Reachability:
    """The workers and the gateways that are connected to this coordinator."""

    def __init__(self) -> None:
        self._workers: dict[str, TrackedWorker] = {}
        self._gateways: dict[str, Callable[[WorkerProbe], None]] = {}
        self._doubted: set[str] = set()  # workers that some gateway has not reached

    def get(self, worker_id: str) -> TrackedWorker | None:
        return self._workers.get(worker_id)

    def foresee(self, worker: TrackedWorker) -> None:
        """Give a worker whose stream is not accepted yet the verdict that it will start with."""
        if worker.wants_probe and worker.addresses[0] and self._gateways:
            worker.reach = PROBING

    def add_worker(self, worker: TrackedWorker) -> None:
        """Track a worker's new stream in place of its last."""
        self._workers[worker.worker_id] = worker
        self._start_over(worker)

    def remove_worker(self, worker: TrackedWorker) -> None:
        if self._workers.get(worker.worker_id) is worker:
            del self._workers[worker.worker_id]
            self._doubted.discard(worker.worker_id)

    def set_addresses(self, worker: TrackedWorker, addresses: tuple[str, str]) -> None:
        """Record a worker's address and peer address. Without an address it is not probed."""
        worker.addresses = addresses
        if self._workers.get(worker.worker_id) is worker:
            self._start_over(worker)

    def add_gateway(self, name: str, send: Callable[[WorkerProbe], None]) -> None:
        """Have a gateway probe the workers."""
        self._gateways[name] = send
        for worker in self._workers.values():
            if worker.wants_probe or worker.results:
                self._ask(name, worker)
            self._decide(worker)

    def remove_gateway(self, name: str) -> None:
        self._gateways.pop(name, None)
        for worker in self._workers.values():
            worker.results.pop(name, None)
            self._decide(worker)

    def record(self, gateway: str, result: WorkerProbe) -> None:
        """Take a gateway's result. After a failure, the gateways that have not tried lately are asked too."""
        worker = self._workers.get(result.worker_id)
        if worker is None or not result.address or result.address not in worker.addresses or result.reach not in _BEST_FIRST:
            return
        was_known = worker.results.get(gateway, ("", ""))[0] == UNREACHABLE
        problem = "".join([each if each.isprintable() else "?" for each in result.problem[:MAX_PROBLEM]])
        worker.results[gateway] = result.reach, problem
        if result.reach == UNREACHABLE and not was_known:
            for other in self._gateways.keys() - {gateway}:
                self._ask(other, worker)
        self._decide(worker)

    def remind(self, gateway: str) -> None:
        """Ask a gateway again about the workers that it has not reached, so that it keeps probing."""
        for worker in [self._workers[each] for each in self._doubted]:
            if worker.results.get(gateway, ("", ""))[0] in (PROBING, UNREACHABLE):
                self._ask(gateway, worker)

    def _start_over(self, worker: TrackedWorker) -> None:
        worker.results.clear()
        for gateway in self._gateways if worker.wants_probe else ():
            self._ask(gateway, worker)
        self._decide(worker)

    def _ask(self, gateway: str, worker: TrackedWorker) -> None:
        send, (address, peer_address) = self._gateways[gateway], worker.addresses
        if address:
            worker.results.setdefault(gateway, (PROBING, ""))
            send(WorkerProbe(worker_id=worker.worker_id, address=address, peer_address=peer_address))

    def _decide(self, worker: TrackedWorker) -> None:
        results = list(worker.results.values())
        worker.reach, worker.problem = min(results, key=lambda each: _BEST_FIRST.index(each[0]), default=(DIRECT, ""))
        if any(reach in (PROBING, UNREACHABLE) for reach, _ in results):
            self._doubted.add(worker.worker_id)
        else:
            self._doubted.discard(worker.worker_id)
