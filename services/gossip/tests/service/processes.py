"""Sidecars and workers as processes, for the tests of this folder: on loopback, or each in a network namespace of its own."""

import asyncio
import contextlib
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from fork_server import Program, start
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from unique_ports import free_port

from roost.client.client import RoostClient
from roost.client.gossip import GossipClient, Membership, MemberStatus
from roost.cluster.worker_state import Liveness

MODELS = '[models.sim-a]\nengine = "simulated"\nsource = "published"\nsize = "100MB"\noptions = { time_scale = 0.02 }\n'


class Process:
    """One started process, its log, and the ports that it logged."""

    def __init__(self, process: Program | subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self.log = log

    async def logged(self, event: str) -> dict[str, str]:
        """Return the fields of the first log line with this event."""
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while True:
                for line in self.log.read_text().splitlines():
                    if event in line:
                        return dict(word.split("=", 1) for word in line.split() if "=" in word)
                assert self.process.poll() is None, self.log.read_text()
                await asyncio.sleep(0.05)

    async def kill(self) -> None:
        """kill -9."""
        self.process.kill()
        await self.ended()

    async def ended(self) -> int:
        """Wait for the process and return its exit code."""
        return await asyncio.to_thread(self.process.wait, HANG_TIMEOUT_S)


@dataclass(frozen=True, slots=True)
class Place:
    """Where a member's processes run: an address and a command prefix."""

    host: str = "127.0.0.1"
    entering: tuple[str, ...] = ()


class Cluster:
    def __init__(self, folder: Path, places: Callable[[str], Place] = lambda _: Place()) -> None:
        self.folder = folder
        self._place_of = places
        self.sidecars: dict[str, Process] = {}
        self.workers: dict[str, Process] = {}
        self.grpc: dict[str, str] = {}
        self.port: dict[str, str] = {}
        (folder / "models.toml").write_text(MODELS)

    async def start(self, name: str, *, port: str = "", grpc_port: str = "", extra: Sequence[str] = ()) -> None:
        port, grpc_port = port or str(free_port()), grpc_port or str(free_port())  # an ephemeral port could be taken before a restart
        place = self._place_of(name)
        seeds = ",".join(f"{self._place_of(other).host}:{port}" for other, port in self.port.items())
        options = (
            "--node-id",
            name,
            "--host",
            place.host,
            "--port",
            port,
            "--grpc-port",
            grpc_port,
            "--metrics-port",
            "0",
            "--seeds",
            seeds,
            *(() if place.host.startswith("127.") else ("--insecure",)),
            *extra,
        )
        self.sidecars[name] = self.spawn(f"sidecar-{name}", place, "roost.gossip", options)
        logged = await self.sidecars[name].logged("sidecar_started")
        self.grpc[name], self.port[name] = f"{place.host}:{logged['grpc_port']}", logged["port"]

    async def start_worker(self, name: str) -> None:
        options = ("--node-id", name, "--port", "0", "--metrics-port", "0", "--coordinator-host", "", "--sidecar", self.grpc[name])
        models = ("--models", str(self.folder / "models.toml"), "--memory", "300MB")
        self.workers[name] = self.spawn(name, self._place_of(name), "roost.worker", (*options, *models))

    def spawn(self, name: str, place: Place, module: str, options: Sequence[str]) -> Process:
        log = self.folder / f"{name}-{time.monotonic_ns()}.log"
        with log.open("wb") as output:
            if place.entering:
                command = (*place.entering, sys.executable, "-m", module, *options)
                return Process(subprocess.Popen(command, stdout=output, stderr=output, env=clean_environment()), log)
            return Process(start(module, *options, log=output, environment=clean_environment()), log)

    async def await_live(self, via: str, *names: str) -> None:
        async with (
            asyncio.timeout(HANG_TIMEOUT_S),
            RoostClient(self.grpc[via]) as client,
            contextlib.aclosing(client.watch(0.05)) as states,
        ):
            async for state in states:
                if {worker.state.node_id for worker in state.workers if worker.liveness is Liveness.LIVE} >= set(names):
                    return

    async def await_members(self, via: str, holds: Callable[[Membership], bool]) -> None:
        """Wait until this sidecar's member list meets the condition."""
        async with (
            asyncio.timeout(HANG_TIMEOUT_S),
            GossipClient(self.grpc[via]) as client,
            contextlib.aclosing(client.watch_members(0.05)) as changes,
        ):
            async for members in changes:
                if holds(members):
                    break

    async def stop(self) -> None:
        for process in (*self.workers.values(), *self.sidecars.values()):
            await process.kill()


@contextlib.asynccontextmanager
async def cluster(folder: Path, size: int) -> AsyncIterator[Cluster]:
    made = Cluster(folder)
    try:
        names = [f"worker-{number}" for number in range(1, size + 1)]
        await made.start(names[0])  # the seed
        await asyncio.gather(*(made.start(name) for name in names[1:]))
        for name in names:
            await made.start_worker(name)
        for name in names:
            await made.await_live(name, *names)
        yield made
    finally:
        await made.stop()


def status(name: str, wanted: MemberStatus) -> Callable[[Membership], bool]:
    return lambda members: any(member.node_id == name and member.status is wanted for member in members.members)


def epoch_of(members: Membership, name: str) -> int:
    return next(member.epoch for member in members.members if member.node_id == name)
