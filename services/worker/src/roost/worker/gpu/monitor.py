"""Measure a worker's GPU memory: what each model uses, what other programs use, and how much is left for models.

The driver's per-process figures are used if available; in a container they are often missing or under the host's process ids.
Otherwise a model is charged the growth in GPU memory use during its load and first response, unless another model loaded or
unloaded meanwhile.

vLLM and SGLang take their activations only at the first long prompt. Such a server counts with its limit, whatever is measured below it.
Without per-process figures, what its GPU gains while it works is its own, up to that limit.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Final

import psutil

from roost.cluster.memory.pools import HOST, MemoryPool
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.interface import UnloadFailed
from roost.worker.gpu.devices import HEADROOM, GpuReader, GpuSample, GpuUnreadable

SAMPLE_S: Final = 1.0
STEP_SHARE: Final = 0.005  # of a GPU; smaller changes in other programs' use do not change its capacity
RELEASE_TIMEOUT_S: Final = 10.0  # drivers free an ended process's memory up to seconds later
RELEASE_POLL_S: Final = 0.05
SHRINK_TIMEOUT_S: Final = 2.0  # shorter, because a sleeping model may really keep more than expected
OVERRUN_SHARE: Final = 0.125  # of a GPU's margin, which covers each server that passes its limit by no more
RELEASED_SHARE: Final = 0.9  # of a model's memory must be back

log = get_logger()


@dataclass(eq=False, slots=True)
class ModelGpuUsage:
    """Tracks how much memory one model uses on each of its GPUs.

    `limit_bytes` is what a server may fill later on each GPU. If that is unknown, it is its first measurement plus `late_bytes`.
    """

    cards: tuple[int, ...]
    counted_bytes: tuple[int, ...]  # assumed on each of them until measured
    on_measured: Callable[[tuple[int, ...], bool], None]
    limit_bytes: dict[int, int] = field(default_factory=dict)
    late_bytes: int = 0
    idle_since: Callable[[], float | None] = lambda: None  # None while it has requests
    seen_idle_since: float | None = None  # the same before the last reading; while both agree, it has not grown
    awake: dict[int, int] | None = None  # while it sleeps: what was measured before
    frees_at_once: bool = False  # its last measured sleep had freed its memory by the time that the call returned
    guessed_on: set[int] = field(default_factory=set)  # the GPUs on which it is not yet measured since its sleep or wake
    pid: int = 0  # 0 if unknown
    has_served: Callable[[], bool] = lambda: False
    measured: dict[int, int] = field(default_factory=dict)
    changes: list[int] | None = None  # each GPU's expected count of load and unload events; while it matches, growth is this model's
    surplus_bytes: dict[int, int] = field(default_factory=dict)  # the monitor's, before its load
    other_bytes: dict[int, int] = field(default_factory=dict)  # what other programs used before its load
    peak_bytes: dict[int, int] = field(default_factory=dict)  # to reserve: with HEADROOM, or at least its limit
    is_listed: bool = False  # the latest reading named its processes
    start_samples: list[Sequence[GpuSample]] = field(default_factory=list)  # from before its load until it is first measured
    others_change_bytes: int | None = None  # the most that other processes changed on one GPU meanwhile; None if its own are not listed

    def bytes_on(self, gpu: int) -> int:
        return self.measured.get(gpu, self.counted_bytes[self.cards.index(gpu)] if gpu in self.cards else 0)

    def unfilled_on(self, gpu: int) -> int:
        """Return the part of its limit that it may have filled unseen."""
        if self.is_listed or self.awake is not None:
            return 0
        return max(0, self.limit_bytes.get(gpu, 0) - self.bytes_on(gpu))

    def move_to(self, gpu: int) -> None:
        """Follow a parked server from its only GPU to another."""
        [old] = self.cards
        self.cards = (gpu,)
        for by_gpu in (self.limit_bytes, self.measured, self.awake or {}, self.surplus_bytes, self.other_bytes, self.peak_bytes):
            if old in by_gpu:
                by_gpu[gpu] = by_gpu.pop(old)

    @property
    def may_have_grown(self) -> bool:
        return self.seen_idle_since is None or self.seen_idle_since != self.idle_since()


class GpuMonitor:
    """Periodically measures GPU memory, and passes the amounts available to models to its watchers.

    `share` is the fraction of each GPU's memory that the worker may use.
    """

    def __init__(self, reader: GpuReader, host_bytes: int, share: float) -> None:
        self.reader = reader
        self._watchers: list[Callable[[tuple[MemoryPool, ...]], None]] = []
        self.samples: Sequence[GpuSample] = [GpuSample(0)] * len(reader.cards)
        self._host_bytes = host_bytes
        self._share = share
        self._usages: list[ModelGpuUsage] = []
        self._other_bytes = [0] * len(reader.cards)
        self._surplus_bytes = [0] * len(reader.cards)  # used beyond what the models are counted for; negative if estimates are too high
        self._changing = [0] * len(reader.cards)  # loads and unloads in progress
        self._changes = [0] * len(reader.cards)  # loads and unloads ever begun or ended
        self._lost: frozenset[int] = frozenset()
        self.problem = ""  # why the last reading of a GPU has failed

    @property
    def pools(self) -> tuple[MemoryPool, ...]:
        """The memory capacity available to models in host RAM and on each GPU. `used_bytes` is left at 0."""
        capacities = self.capacities(range(len(self.reader.cards)))
        cards = zip(self.reader.cards, capacities, self._other_bytes, self.samples, strict=True)
        return (
            MemoryPool(HOST, self._host_bytes),
            *(
                MemoryPool(gpu.name, capacity, 0, gpu.total_bytes, other, seen.utilization, gpu.device)
                for gpu, capacity, other, seen in cards
            ),
        )

    @property
    def max_bytes(self) -> int:
        """The total bytes of host RAM and GPU memory that models could use if no other program used the GPUs."""
        return self._host_bytes + sum(gpu.capacity_bytes(0, self._share) for gpu in self.reader.cards)

    @property
    def utilization(self) -> float | None:
        """The mean utilisation (0.0-1.0) of the worker's GPUs, or None if the driver does not report it."""
        known = [seen.utilization for seen in self.samples if seen.utilization is not None]
        return sum(known) / len(known) if known else None

    def capacities(self, cards: Sequence[int]) -> list[int]:
        """Return the bytes available to models on each of the GPUs whose indexes are in `cards`. A lost GPU has none."""
        return [0 if gpu in self._lost else self.reader.cards[gpu].capacity_bytes(self._other_bytes[gpu], self._share) for gpu in cards]

    def set_lost(self, cards: frozenset[int]) -> None:
        """Set the indexes of the GPUs that new processes cannot open, and tell the watchers."""
        self._lost = cards
        self._notify()

    def free_bytes(self, cards: Sequence[int]) -> list[int]:
        """Return the free memory on each of the GPUs in `cards`, as last measured."""
        return [self.reader.cards[gpu].total_bytes - self.samples[gpu].used_bytes for gpu in cards]

    def expect_growth(self, usage: ModelGpuUsage) -> None:
        """Let no model be crowded out by what its GPUs hold now, if that may be the growth of `usage`, whose processes are not listed."""
        for each in () if usage.is_listed else self._usages:
            for gpu in each.other_bytes.keys() & usage.cards:
                each.other_bytes[gpu] = max(each.other_bytes[gpu], self._other_bytes[gpu])

    def is_crowded_out(self, usage: ModelGpuUsage) -> bool:
        """Return whether other programs have grown since a model's load, until they took most of the margin of one of its GPUs."""
        for gpu, free_bytes in zip(usage.cards, self.free_bytes(usage.cards), strict=True):
            half_margin = self.reader.cards[gpu].margin_bytes // 2
            if not self._changing[gpu] and free_bytes < half_margin <= self._other_bytes[gpu] - usage.other_bytes[gpu]:
                return True
        return False

    async def run(self) -> None:
        """Measure the GPUs periodically until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_S)
            await self.sample()

    async def sample(self) -> bool:
        """Measure the GPUs and update the memory available to models. If they cannot be read, keep the old values and return False."""
        changes = self._changes.copy()
        served = [usage for usage in self._usages if usage.has_served()]  # a later response is not in the reading
        idle_since = {usage: usage.idle_since() for usage in self._usages}
        try:
            samples = await self.reader.read()
        except GpuUnreadable as error:
            self._set_problem(str(error))
            self.samples = [replace(seen, utilization=None) for seen in self.samples]
            self._notify()
            return False
        roots = [usage.pid for usage in self._usages if usage.pid] if any(seen.by_pid for seen in samples) else []
        families = await asyncio.to_thread(_families, roots) if roots else {}
        self._set_problem(next((seen.problem for seen in samples if seen.problem), ""))
        self.samples = [replace(old, utilization=None) if new.problem else new for old, new in zip(self.samples, samples, strict=True)]
        steady = {gpu for gpu, count in enumerate(changes) if count == self._changes[gpu] and not self._changing[gpu]}
        steady -= {gpu for gpu, seen in enumerate(samples) if seen.problem}
        for usage in self._usages:
            self._measure(usage, families.get(usage.pid, ()), steady, has_served=usage in served)
        for gpu in steady:
            surplus_bytes = samples[gpu].used_bytes - sum(usage.bytes_on(gpu) for usage in self._usages)
            if any(usage.unfilled_on(gpu) and usage.may_have_grown for usage in self._usages):
                surplus_bytes -= _fill_limits(self._usages, gpu, surplus_bytes - self._surplus_bytes[gpu])
            surplus_bytes += _lower_guesses(self._usages, gpu, self._surplus_bytes[gpu] - surplus_bytes)
            self._surplus_bytes[gpu] = surplus_bytes
            other_bytes = max(0, self._surplus_bytes[gpu])
            if abs(other_bytes - self._other_bytes[gpu]) >= STEP_SHARE * self.reader.cards[gpu].total_bytes:
                self._other_bytes[gpu] = other_bytes
        for usage in self._usages:
            usage.seen_idle_since = idle_since.get(usage) if steady.issuperset(usage.cards) else None
        self._notify()
        return True

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.warning("gpu_unreadable", why=problem)
        self.problem = problem

    def watch(self, watcher: Callable[[tuple[MemoryPool, ...]], None]) -> None:
        """Call `watcher` with the memory available to models after each measurement."""
        self._watchers.append(watcher)

    def _notify(self) -> None:
        for watcher in self._watchers:
            watcher(self.pools)

    def _measure(self, usage: ModelGpuUsage, pids: Sequence[int], steady: set[int], *, has_served: bool) -> None:
        by_process = {gpu: sum(self.samples[gpu].by_pid.get(pid, 0) for pid in pids) for gpu in usage.cards}
        usage.is_listed = any(by_process.values())
        if usage.start_samples:
            usage.start_samples.append(self.samples)
            if usage.is_listed:
                usage.others_change_bytes = max(_others_change([each[gpu] for each in usage.start_samples], pids) for gpu in usage.cards)
            if pids or not any(self._changing[gpu] for gpu in usage.cards):
                usage.start_samples.clear()
        if usage.is_listed:
            usage.measured, usage.changes = by_process, None
        elif usage.changes == [self._changes[gpu] for gpu in usage.cards] and steady.issuperset(usage.cards):
            if usage.measured and not has_served:
                return
            usage.measured = {
                gpu: max(0, self.samples[gpu].used_bytes - usage.surplus_bytes[gpu] - self._bytes_of_others(gpu, usage))
                for gpu in usage.cards
            }
            neighbours = [each for each in self._usages if each is not usage]
            for gpu, limit_bytes in usage.limit_bytes.items():  # they may have grown during its load
                usage.measured[gpu] -= _fill_limits(neighbours, gpu, usage.measured[gpu] - limit_bytes)
            usage.changes = None if has_served else usage.changes  # later growth cannot be told from that of other programs
        else:
            return
        for gpu in usage.cards:
            self._record_peak(usage, gpu)
        usage.on_measured(tuple(usage.peak_bytes[gpu] for gpu in usage.cards), has_served)

    def _record_peak(self, usage: ModelGpuUsage, gpu: int) -> None:
        size_bytes, card = usage.measured[gpu], self.reader.cards[gpu]
        if usage.late_bytes and gpu not in usage.limit_bytes:
            usage.limit_bytes[gpu] = min(size_bytes + usage.late_bytes, *self.capacities([gpu]))
        peak_bytes = usage.peak_bytes.setdefault(gpu, usage.limit_bytes.get(gpu, 0))
        if gpu not in usage.limit_bytes:
            if size_bytes > peak_bytes:
                usage.peak_bytes[gpu] = round(size_bytes * HEADROOM)
        elif size_bytes > peak_bytes + OVERRUN_SHARE * card.margin_bytes:  # on a full GPU, any headroom would evict a neighbour
            usage.peak_bytes[gpu] = size_bytes

    def _bytes_of_others(self, gpu: int, usage: ModelGpuUsage) -> int:
        return sum(other.bytes_on(gpu) for other in self._usages if other is not usage)

    @contextmanager
    def _change(self, cards: Sequence[int]) -> Iterator[None]:
        """Record that a model is loading or unloading on these GPUs while the `with` block runs.

        This keeps the resulting change in GPU memory use from being attributed to other programs.
        """
        for gpu in cards:
            self._changing[gpu] += 1
            self._changes[gpu] += 1
        try:
            yield
        finally:
            for gpu in cards:
                self._changing[gpu] -= 1
                self._changes[gpu] += 1
            for usage in self._usages:
                if not set(cards).isdisjoint(usage.cards):  # its growth may have been charged to a model that has now left
                    usage.seen_idle_since = None

    @contextmanager
    def loading(self, usage: ModelGpuUsage) -> Iterator[None]:
        """Start tracking the GPU memory of a model that the caller loads inside the `with` block.

        Call `sample` beforehand to get a baseline measurement. Even if the load fails, tracking continues until the caller uses
        `unloading`.
        """
        is_alone = not any(self._changing[gpu] for gpu in usage.cards)
        usage.surplus_bytes = {gpu: self._surplus_bytes[gpu] for gpu in usage.cards}
        usage.other_bytes = {gpu: self._other_bytes[gpu] for gpu in usage.cards}
        usage.changes = [self._changes[gpu] + 2 for gpu in usage.cards] if is_alone else None
        usage.start_samples = [self.samples]
        self._usages.append(usage)
        with self._change(usage.cards):
            yield

    @contextmanager
    def unloading(self, usage: ModelGpuUsage) -> Iterator[None]:
        """Stop tracking a model's GPU memory when the `with` block ends.

        Inside the block, unload the model and call `wait_released`. If the block raises UnloadFailed, tracking continues.
        """
        with self._change(usage.cards):
            usage.pid, is_stuck = 0, False
            try:
                yield
            except UnloadFailed:
                is_stuck = True
                raise
            finally:
                if not is_stuck:  # memory that is still in use now counts as another program's
                    self._usages.remove(usage)

    async def shrink(self, usage: ModelGpuUsage, change: Callable[[], Awaitable[None]], expected_bytes: int) -> int:
        """Put a model in sleep mode, wait for its GPU memory to be freed, and return the bytes per GPU that it still uses.

        `change` is the callback that moves the weights off the GPUs. A swap waits for this, so a server that has once freed its memory
        at once is taken to keep `expected_bytes` again. The periodic samples correct that.
        """
        if not usage.frees_at_once:
            await self.sample()
        is_alone = not any(self._changing[gpu] for gpu in usage.cards)
        with self._change(usage.cards):
            changes = [self._changes[gpu] for gpu in usage.cards]
            usage.awake = dict(usage.measured)
            awake_bytes = max(map(usage.bytes_on, usage.cards))
            await change()
            usage.changes, deadline = None, asyncio.get_running_loop().time() + SHRINK_TIMEOUT_S
            if usage.frees_at_once:
                usage.measured, usage.guessed_on = dict.fromkeys(usage.cards, expected_bytes), set(usage.cards)
                return expected_bytes
            freed_at_bytes = expected_bytes + (1 - RELEASED_SHARE) * max(0, awake_bytes - expected_bytes)
            is_first = True
            while True:
                is_read = await self.sample()
                is_alone = is_alone and changes == [self._changes[gpu] for gpu in usage.cards]
                if not (is_read and usage.is_listed):  # else the sample has measured the model
                    usage.measured = {gpu: self._unexplained(gpu, usage) if is_read and is_alone else expected_bytes for gpu in usage.cards}
                    usage.guessed_on = set() if is_read and is_alone else set(usage.cards)
                kept_bytes = max(map(usage.bytes_on, usage.cards))
                if kept_bytes <= freed_at_bytes or asyncio.get_running_loop().time() >= deadline:
                    usage.frees_at_once = is_first and is_read and (is_alone or usage.is_listed)
                    return kept_bytes
                is_first = False
                await asyncio.sleep(RELEASE_POLL_S)

    async def vacate[T](self, usage: ModelGpuUsage, park: Callable[[], Awaitable[T]]) -> T:
        """Park a sleeper through the callback `park`, and count none of its GPU memory from then on."""
        with self._change(usage.cards):
            result = await park()
            usage.measured, usage.guessed_on = dict.fromkeys(usage.cards, 0), set()
        return result

    def _unexplained(self, gpu: int, usage: ModelGpuUsage) -> int:
        return max(0, self.samples[gpu].used_bytes - self._other_bytes[gpu] - self._bytes_of_others(gpu, usage))

    async def grow(self, usage: ModelGpuUsage, cards: tuple[int, ...], change: Callable[[], Awaitable[None]]) -> None:
        """Wake a model on the GPUs `cards`, and count its full GPU memory as in use again. `change` is the callback that wakes it."""
        if cards != usage.cards:
            usage.move_to(*cards)
            usage.other_bytes = {gpu: self._other_bytes[gpu] for gpu in cards}
        with self._change(usage.cards):
            usage.measured, usage.awake = usage.awake or {}, None
            usage.guessed_on = set(usage.limit_bytes)  # it has given up its activations, and may take them again
            await change()

    async def wait_released(self, usage: ModelGpuUsage) -> None:
        """Wait until the GPUs have got back the memory of a model whose process has ended, for at most RELEASE_TIMEOUT_S."""

        def is_back(gpu: int) -> bool:
            slack = max((1 - RELEASED_SHARE) * usage.bytes_on(gpu), STEP_SHARE * self.reader.cards[gpu].total_bytes)
            return self.samples[gpu].used_bytes <= self._other_bytes[gpu] + self._bytes_of_others(gpu, usage) + slack

        deadline = asyncio.get_running_loop().time() + RELEASE_TIMEOUT_S
        while await self.sample() and not all(map(is_back, usage.cards)) and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(RELEASE_POLL_S)


def _fill_limits(usages: Sequence[ModelGpuUsage], gpu: int, grown_bytes: int) -> int:
    """Charge a GPU's growth to the servers that may have filled their limits unseen, busy ones first. Return how much they took."""
    left_bytes = grown_bytes
    for usage in sorted(usages, key=lambda each: not each.may_have_grown):
        taken_bytes = min(left_bytes, usage.unfilled_on(gpu))
        if taken_bytes > 0:
            usage.measured[gpu] = usage.bytes_on(gpu) + taken_bytes
            left_bytes -= taken_bytes
    return grown_bytes - left_bytes


def _lower_guesses(usages: Sequence[ModelGpuUsage], gpu: int, missing_bytes: int) -> int:
    """Take memory that a GPU turns out not to hold off the servers' estimates, and not off other programs. Return how much."""
    lowered_bytes = 0
    for usage in usages:
        if gpu in usage.guessed_on and not usage.is_listed:
            taken_bytes = max(0, min(missing_bytes - lowered_bytes, usage.bytes_on(gpu)))
            usage.measured[gpu] = usage.bytes_on(gpu) - taken_bytes
            lowered_bytes += taken_bytes
        usage.guessed_on.discard(gpu)
    return lowered_bytes


def _others_change(samples: Sequence[GpuSample], pids: Sequence[int]) -> int:
    """Return by how much the memory of all processes but `pids` has varied on one GPU.

    The total also has unlisted programs. It is compared only at the ends, since it is not read at the same instant as the list.
    """
    listed = [sum(size for pid, size in each.by_pid.items() if pid not in pids) for each in samples]
    first, last = [each.used_bytes - sum(each.by_pid.get(pid, 0) for pid in pids) for each in (samples[0], samples[-1])]
    return max(max(listed) - min(listed), abs(last - first))


def _families(roots: list[int]) -> dict[int, list[int]]:
    """Return the ids of each process and its descendants. The machine's processes are listed once, however many servers there are."""
    children: dict[int, list[int]] = {}
    for process in psutil.process_iter(["ppid"]):
        children.setdefault(process.info["ppid"], []).append(process.pid)
    families = {root: [root] for root in roots}
    for family in families.values():
        for pid in family:
            family.extend(children.pop(pid, ()))
    return families
