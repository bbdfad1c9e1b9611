"""Find out what the sizes of vLLM and SGLang servers depend on elsewhere: whether GPUs are short, and what other workers hold."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from roost.cluster.catalogue import Catalogue
from roost.cluster.memory.pools import Holding
from roost.infra.telemetry.logs import get_logger
from roost.v1.messages_pb2 import WorkerLoadReport
from roost.v1.scheduler_pb2 import GetClusterStateRequest
from roost.worker.recipes.facts import Machine
from roost.worker.recipes.model_recipes import ModelRecipes

CHECK_S: Final = 1.0
MAX_ASK_S: Final = 60.0  # between two questions to the scheduler; the first ones come sooner, while other workers still start
ASK_TIMEOUT_S: Final = 1.0  # before a load or a growth
MAX_REPLICAS: Final = 8
MAX_PEERS: Final = 256
ALIKE_SHARE: Final = 0.9  # of this worker's GPU, which another worker's must have to count

ListPeers = Callable[[GetClusterStateRequest], Awaitable[Mapping[str, WorkerLoadReport]]]
"""Returns the reports of the other workers that a query asks for."""


class CardSupply:
    """Keeps `Machine.has_spare_cards` current. A worker without GPUs counts as one card, and its smaller GPUs count as none."""

    def __init__(self, recipes: ModelRecipes, list_peers: ListPeers) -> None:
        self._recipes = recipes
        self._list_peers = list_peers
        self._wanted: int | None = None  # None after a change of the catalogue
        self._peer_cards = 0
        recipes.watch_entries(self._entry_changed)

    def _entry_changed(self, _: str) -> None:
        self._wanted = None

    def update(self) -> int:
        """Apply what is known. Return how many cards this worker lacks by itself, or 0 if none of its servers could share."""
        machine = self._recipes.machine
        if self._wanted is None:
            is_sizable = any(self._recipes[name].facts.model is not None for name in self._recipes.catalogue.names)
            self._wanted = wanted_cards(self._recipes.catalogue, machine) if is_sizable else 0
        lacking = max(0, self._wanted - (1 if machine.gpus is None else len(machine.gpus.whole_gpus(1))))
        # Beside a server that shares, a whole GPU may not be free, and schedulers plan its further replicas with its size.
        has_spare_cards = lacking <= self._peer_cards and not self._is_sharing
        if self._wanted and has_spare_cards != machine.has_spare_cards:
            get_logger().info("server_sizing_changed", shares=not has_spare_cards, wanted_cards=self._wanted, peer_cards=self._peer_cards)
            self._recipes.set_machine(replace(machine, has_spare_cards=has_spare_cards))
        return lacking

    @property
    def _is_sharing(self) -> bool:
        return any(recipe.spec.auto_size is not None for recipe in self._recipes.running.values())

    async def confirm_shortage(self) -> None:
        """Count the other workers' cards now, if the next start would be the first that shares. Later ones follow it."""
        if (lacking := self.update()) and not self._is_sharing:
            with suppress(TimeoutError):
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    await self._count_peer_cards(lacking)

    async def _count_peer_cards(self, lacking: int) -> None:
        peers = await self._list_peers(GetClusterStateRequest(max_workers=min(MAX_PEERS, 2 * lacking + 1)))
        self._peer_cards = peer_cards(peers.values(), self._recipes.catalogue, self._recipes.machine)
        self.update()

    async def largest_cache(self, model: str) -> int:
        """Return the tokens of the largest KV cache that a model has on other workers, or 0."""
        return largest_cache(await self._ask(GetClusterStateRequest(model=model, max_workers=MAX_REPLICAS)), model)

    async def has_space(self, model: str, tokens: int, wanted: Holding) -> bool:
        """Return whether another worker has a cache of `tokens` for a model, or the free memory to start a server with `wanted`."""
        peers = [
            each for each in await self._ask(GetClusterStateRequest(max_workers=MAX_PEERS)) if _may_take(each, self._recipes.catalogue)
        ]
        return largest_cache(peers, model) >= tokens or any(has_free_cards(peer, wanted) for peer in peers)

    async def _ask(self, query: GetClusterStateRequest) -> list[WorkerLoadReport]:
        with suppress(TimeoutError):
            async with asyncio.timeout(ASK_TIMEOUT_S):
                return list((await self._list_peers(query)).values())
        return []

    async def run(self) -> None:
        """Keep doing so until cancelled."""
        ask_s, asks_at = CHECK_S, 0.0
        while True:
            await asyncio.sleep(CHECK_S)
            lacking = self.update()
            if not lacking:
                ask_s, asks_at = CHECK_S, 0.0
            elif time.monotonic() >= asks_at:
                await self._count_peer_cards(lacking)
                ask_s = min(MAX_ASK_S, 1.5 * ask_s)
                asks_at = time.monotonic() + ask_s


def largest_cache(peers: Iterable[WorkerLoadReport], model: str) -> int:
    """Return the tokens of a model's largest KV cache on these workers, or 0."""
    statuses = [each for peer in peers for each in peer.models if each.name == model]
    return max([each.work.cache_tokens for status in statuses for each in status.replicas or [status]], default=0)


def has_free_cards(peer: WorkerLoadReport, wanted: Holding) -> bool:
    """Return whether a worker's GPUs can take a server without an eviction."""
    footprint = wanted.footprint
    if footprint is None or not footprint.gpus:
        return False
    return sum([pool.capacity_bytes - pool.used_bytes >= footprint.gpu_bytes for pool in peer.pools[1:]]) >= footprint.gpus


def _may_take(peer: WorkerLoadReport, catalogue: Catalogue) -> bool:
    """Return whether a worker could take this worker's models. One that serves other models probably has another catalogue."""
    return not peer.draining and all(each.name in catalogue for each in peer.models)


def wanted_cards(catalogue: Catalogue, machine: Machine) -> int:
    """Count the cards that the user's models would take if none shared."""
    own = [spec for spec in catalogue if not (spec.base or spec.is_builtin or spec.is_simulated)]
    if machine.gpus is None:
        return sum([bool(spec.memory_bytes or spec.has_file) for spec in own])
    counts = [max(1, spec.footprint.gpus) for spec in own if spec.footprint is not None]
    on_cpu = [spec for spec in own if spec.footprint is None and spec.auto_size is not None]
    return sum([count for count in counts if count <= len(machine.gpus.capacities)]) + len(on_cpu)


def peer_cards(peers: Iterable[WorkerLoadReport], catalogue: Catalogue, machine: Machine) -> int:
    """Count the other workers' cards that could take this worker's models."""
    least_bytes = ALIKE_SHARE * (machine.host_bytes if machine.gpus is None else machine.gpus.capacities[0])
    count = 0
    for peer in peers:
        if peer.shared_ram_id or not _may_take(peer, catalogue):
            continue
        sizes = [pool.capacity_bytes for pool in peer.pools[1:]]
        if machine.gpus is None and not sizes:
            sizes = [peer.memory_capacity_bytes]
        count += sum([size >= least_bytes for size in sizes])
    return count
