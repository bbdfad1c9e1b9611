"""Simulate what a machine's servers share while they sleep and wake: its RAM, the page cache in the rest of it, and one disk.

It decides nothing. A worker's core or a rival calls the steps, each of which calls `done` at its end.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from roost.sim.event_queue import EventQueue
from roost.sim.workers.physics import MEASURED, Physics

type Done = Callable[[], None]


@dataclass(frozen=True, slots=True)
class SleepMode:
    """How a machine's servers sleep. The defaults are Roost's.

    - `ram_bytes`: all of the machine's RAM.
    - `writes_weights`: they go to a file once. Otherwise each server copies them to its own RAM, as vLLM does by itself.
    - `parks`: the driver can move a sleeper's residue to RAM. With `moves`, it can then wake on another GPU.
    """

    ram_bytes: int
    physics: Physics = MEASURED
    writes_weights: bool = True
    parks: bool = True
    moves: bool = False


@dataclass(eq=False, slots=True)
class _Transfer:
    left_bytes: float
    done: Done


class SharedDisk:
    """Divides a disk's speed evenly between its transfers."""

    def __init__(self, event_queue: EventQueue, bytes_per_s: float) -> None:
        self._event_queue = event_queue
        self._bytes_per_s = bytes_per_s
        self._transfers: list[_Transfer] = []
        self._as_of = event_queue.now
        self._changes = 0

    def transfer(self, size_bytes: float, done: Done) -> None:
        """Read or write this many bytes."""
        self._advance()
        self._transfers.append(_Transfer(size_bytes, done))
        self._plan()

    def _advance(self) -> None:
        elapsed_s, self._as_of = self._event_queue.now - self._as_of, self._event_queue.now
        for each in self._transfers:
            each.left_bytes -= elapsed_s * self._bytes_per_s / len(self._transfers)

    def _plan(self) -> None:
        self._changes += 1
        if self._transfers:
            first = min(self._transfers, key=lambda each: each.left_bytes)
            ends_at = self._as_of + first.left_bytes * len(self._transfers) / self._bytes_per_s
            self._event_queue.at(ends_at, self._end, (first, self._changes))

    def _end(self, planned: tuple[_Transfer, int]) -> None:
        transfer, changes = planned
        if changes == self._changes:
            self._advance()
            self._transfers.remove(transfer)
            self._plan()
            transfer.done()


@dataclass(eq=False, slots=True)
class SimProcess:
    """One server's processes. `is_saved` means that its file or its copy in RAM is complete."""

    weights_bytes: int
    is_saved: bool = False
    is_asleep: bool = False
    is_parked: bool = False
    after_write: list[Done] | None = None  # set while its file is being written


class SimMachine:
    """The page cache drops the least recently used pages first. A start's own read passes through it too."""

    def __init__(self, mode: SleepMode, event_queue: EventQueue) -> None:
        self.mode = mode
        self._physics = mode.physics
        self._event_queue = event_queue
        self._disk = SharedDisk(event_queue, mode.physics.disk_bytes_per_s)
        self._servers: set[SimProcess] = set()
        self._cached: dict[object, int] = {}  # the bytes of each file, least recently used first

    def host_bytes(self, server: SimProcess, *, is_saved: bool, is_parked: bool) -> int:
        """Return the RAM that a server's processes take in such a state."""
        physics = self._physics
        copy_bytes = physics.pinned_factor * server.weights_bytes if is_saved and not self.mode.writes_weights else 0.0
        parked_bytes = physics.parked_factor * physics.residue_bytes if is_parked else 0.0
        return round(physics.process_bytes + copy_bytes + parked_bytes)

    @property
    def used_bytes(self) -> int:
        """The RAM of all servers' processes."""
        return sum([self.host_bytes(each, is_saved=each.is_saved, is_parked=each.is_parked) for each in self._servers])

    def cached_bytes(self, server: SimProcess) -> int:
        """Return how much of a server's file is in the page cache."""
        return self._cached.get(server, 0)

    def start(self, weights_bytes: int) -> SimProcess:
        """Begin a server's start. Its read of the model's files slows other transfers, but is part of its own `load_s`."""
        server = SimProcess(weights_bytes)
        self._servers.add(server)
        self._disk.transfer(weights_bytes, partial(self._use, object(), weights_bytes))
        return server

    def stop(self, server: SimProcess) -> None:
        """End a server, and with it its file."""
        self._servers.discard(server)
        self._cached.pop(server, None)

    def write(self, server: SimProcess) -> None:
        """Begin to write a server's file, unless it has begun."""
        if not server.is_saved and server.after_write is None:
            server.after_write = []
            slowdown = max(1.0, self._physics.disk_bytes_per_s / self._physics.write_bytes_per_s)
            self._disk.transfer(slowdown * server.weights_bytes, partial(self._written, server))

    def _written(self, server: SimProcess) -> None:
        waiting, server.after_write, server.is_saved = server.after_write or [], None, True
        self._use_file(server)
        for done in waiting:
            done()

    def sleep(self, server: SimProcess, done: Done) -> None:
        """Free a server's GPU memory, except for its residue."""
        physics, server.is_asleep = self._physics, True
        if not self.mode.writes_weights:
            bytes_per_s, server.is_saved = physics.own_bytes_per_s if server.is_saved else physics.write_bytes_per_s, True
            self._after(server.weights_bytes / bytes_per_s, done)
            return
        self.write(server)
        if server.after_write is None:
            self._after(physics.sleep_s, done)
        else:
            server.after_write.append(partial(self._after, physics.sleep_s, done))

    def park(self, server: SimProcess, done: Done) -> None:
        """Move a sleeper's residue to RAM."""
        server.is_parked = True
        self._make_room()
        self._after(self._physics.park_s, done)

    def wake(self, server: SimProcess, done: Done) -> None:
        """Bring a sleeper's weights back to its GPU."""
        server.is_asleep = False
        if server.is_parked:
            server.is_parked = False
            self._after(self._physics.unpark_s, partial(self.wake, server, done))
        elif not self.mode.writes_weights:
            self._after(server.weights_bytes / self._physics.own_bytes_per_s, done)
        else:
            cached_bytes = self.cached_bytes(server)
            self._use_file(server)
            self._disk.transfer(
                server.weights_bytes - cached_bytes, partial(self._after, cached_bytes / self._physics.ram_bytes_per_s, done)
            )

    def _use_file(self, server: SimProcess) -> None:
        if server in self._servers:
            self._use(server, server.weights_bytes)

    def _use(self, file: object, size_bytes: int) -> None:
        self._cached.pop(file, None)
        self._cached[file] = size_bytes
        self._make_room()

    def _make_room(self) -> None:
        excess_bytes = sum(self._cached.values()) + self.used_bytes + self._physics.system_bytes - self.mode.ram_bytes
        while excess_bytes > 0 and self._cached:
            file, size_bytes = next(iter(self._cached.items()))
            if size_bytes > excess_bytes:
                self._cached[file] -= excess_bytes
            else:
                del self._cached[file]
            excess_bytes -= size_bytes

    def _after(self, seconds: float, done: Done) -> None:
        self._event_queue.at(self._event_queue.now + seconds, lambda _: done(), None)
