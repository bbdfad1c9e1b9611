"""Let one model at a time start or stop on each GPU. Between those, any number may sleep, wake or be parked at once.

vLLM and SGLang size their KV cache from how a GPU's free memory changes while they start, so another process's change misleads them.
An overdue or idle start goes on, but gives up its turn. It and the changes beside it are then marked, so that they teach no size.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager

from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, ModelSpec
from roost.worker.core.cache.residency import Residency
from roost.worker.core.time_estimates import TimeEstimates


class GpuTurns:
    """One first-come, first-served lock per GPU. `shares_ram`: the only GPU uses the host's memory, and has no pool."""

    def __init__(self, expected: TimeEstimates, clock: Callable[[], float], *, shares_ram: bool) -> None:
        self.shares_ram = shares_ram
        self._expected = expected
        self._clock = clock
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._changing: dict[Residency, frozenset[int]] = {}  # with their GPUs
        self._swaps: defaultdict[int, set[asyncio.Future[None]]] = defaultdict(set)  # by GPU: the ends of the running steps
        self._held: dict[Residency, ExitStack] = {}  # the locks of each of those

    @property
    def is_busy(self) -> bool:
        """Whether a model is starting, going to sleep, waking or stopping on any GPU."""
        return any(self._changing.values()) or any(self._swaps.values()) or any(lock.locked() for lock in self._locks.values())

    @asynccontextmanager
    async def take(self, residency: Residency, spec: ModelSpec, *, is_start: bool = False) -> AsyncIterator[None]:
        """Wait until no other model is changing the memory of this model's GPUs. The time of a load (`is_start`) begins then."""
        cards = residency.footprint.cards if residency.footprint else ()
        if self.shares_ram and spec.engine in (COMMAND, LLAMA_SERVER) and spec.gpus != 0:
            cards = (0,)
        overdue_s = self._expected.overdue_start_s(residency) if cards and is_start else None
        async with self._hold(residency, frozenset(cards), overdue_s):
            if cards and is_start:
                residency.load_started_at = self._clock()
            yield

    @asynccontextmanager
    async def share(self, residency: Residency) -> AsyncIterator[None]:
        """Wait until no model starts or stops on this model's GPUs, and keep that so during a sleep, a wake or a parking."""
        cards = sorted(residency.cards)
        ended = asyncio.get_running_loop().create_future()
        try:
            for card in cards:
                async with self._locks[card]:
                    self._swaps[card].add(ended)
            for other, others_cards in self._changing.items():
                if not others_cards.isdisjoint(cards):
                    other.has_shared_turn = True
            yield
        finally:
            ended.set_result(None)
            for card in cards:
                self._swaps[card].discard(ended)

    def give_up(self, residency: Residency) -> None:
        """Let other models change a model's GPUs, although its own change goes on."""
        if (locks := self._held.get(residency)) is not None:
            locks.close()

    @asynccontextmanager
    async def _hold(self, residency: Residency, own: frozenset[int], overdue_s: float | None) -> AsyncIterator[None]:
        """Wait for the GPUs with these indexes, and keep other models' changes off them during the block, or for `overdue_s` of it."""
        with ExitStack() as locks, ExitStack() as cleanup:
            for card in sorted(own):  # a fixed order rules out deadlock
                await self._locks[card].acquire()
                locks.callback(self._locks[card].release)
                if self._swaps[card]:
                    await asyncio.wait(set(self._swaps[card]))
            for other, others_cards in self._changing.items():
                if own & others_cards:
                    other.has_shared_turn = residency.has_shared_turn = True
            self._changing[residency] = own
            cleanup.callback(self._changing.pop, residency)
            self._held[residency] = locks
            cleanup.callback(self._held.pop, residency)
            if own and overdue_s is not None:
                cleanup.callback(asyncio.get_running_loop().call_later(overdue_s, locks.close).cancel)
            yield
