"""Pick the upstream servers for an external proxy: the `http_address` of the workers that the scheduler chooses."""

import asyncio
import random
from collections.abc import Callable, Collection, Mapping
from typing import Final

from roost.client import ClusterUnreachable, RoostClient
from roost.cluster.decision import MAX_EXCLUDED
from roost.cluster.errors import InvalidField, NoWorkers, RoostError
from roost.cluster.worker_state import Liveness

ADDRESS_TTL_S: Final = 1.0  # address cache lifetime, and so the longest delay before a new worker gets requests
_NO_ADDRESS: Final = "no eligible worker advertises an HTTP address: start workers with --http-address"


class UpstreamPicker:
    """Maps scheduling decisions to workers' HTTP addresses, which it caches for ADDRESS_TTL_S."""

    def __init__(self, client: RoostClient, *, clock: Callable[[], float]) -> None:
        self._client = client
        self._clock = clock
        self._reading = asyncio.Lock()
        self._read_at = -ADDRESS_TTL_S
        self._by_worker: Mapping[str, str] = {}
        self._serving: Collection[str] = ()  # addresses of the workers that are live and not draining

    async def pick(self, model: str, *, request_id: str, priority: int = 0, allowed: Collection[str] | None = None) -> tuple[str, ...]:
        """Return the HTTP address of the worker that the scheduler chooses for `model`, followed by a fallback address if there is one.

        Only addresses in `allowed` are returned, if it is given. If no scheduler is reachable, the result is a random choice among the
        addresses last seen, and may be empty. Raises the errors of `RoostClient.schedule`.
        """
        try:
            known = await self._addresses()
            excluded = [name for name, address in known.items() if not address or (allowed is not None and address not in allowed)]
            if len(excluded) == len(known):
                raise NoWorkers(_NO_ADDRESS)
            excluded = excluded[: MAX_EXCLUDED - 1]
            first = await self._client.schedule(model, request_id=request_id, priority=priority, excluded=excluded)
            if first.model:
                raise InvalidField("model", f"{model} is a group, which the endpoint picker cannot resolve; send it to the gateway's API")
            try:
                others = [first.worker_id, *excluded]
                second = await self._client.schedule(model, request_id=request_id, priority=priority, excluded=others, dry_run=True)
            except RoostError:  # no fallback is available
                second = first
        except ClusterUnreachable:
            return self._random_addresses(allowed)
        return tuple(dict.fromkeys(known[one.worker_id] for one in (first, second) if known.get(one.worker_id)))

    async def pick_any(self, *, allowed: Collection[str] | None = None) -> tuple[str, ...]:
        """Return up to two random serving workers' HTTP addresses, for a request that names no model. Raises NoWorkers if there is none."""
        try:
            await self._addresses()
        except ClusterUnreachable:
            return self._random_addresses(allowed)
        if not (addresses := self._random_addresses(allowed)):
            raise NoWorkers(_NO_ADDRESS)
        return addresses

    def _random_addresses(self, allowed: Collection[str] | None) -> tuple[str, ...]:
        addresses = [address for address in self._serving if allowed is None or address in allowed]
        return tuple(random.sample(addresses, min(2, len(addresses))))

    async def _addresses(self) -> Mapping[str, str]:
        async with self._reading:
            if self._clock() - self._read_at >= ADDRESS_TTL_S:
                state = await self._client.state()
                self._by_worker = {worker.state.node_id: worker.state.http_address for worker in state.workers}
                live = (worker.state for worker in state.workers if worker.liveness is Liveness.LIVE)
                self._serving = {worker.http_address for worker in live if worker.http_address and not worker.is_draining}
                self._read_at = self._clock()
        return self._by_worker
