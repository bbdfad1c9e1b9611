"""Start, stop and kill the real services, each as its `__main__` runs it."""

import asyncio
import os
import time
from contextlib import AsyncExitStack

from roost.coordinator.app import coordinator
from roost.coordinator.settings import CoordinatorSettings
from roost.gateway.app import gateway
from roost.gateway.settings import GatewaySettings
from roost.gossip.app import sidecar
from roost.gossip.settings import GossipSettings
from roost.infra.process.lifecycle import reloading
from roost.worker.app import worker
from roost.worker.settings import WorkerSettings
from virtual_cluster.loop import Process, clock

COORDINATOR = "127.0.0.10"
TRUSTING = {"insecure": True}  # the kernel does not know the virtual network's connections, so it cannot name their owner
STOP_S = 300.0  # what has not stopped by then hangs


class Service:
    """One service, through all its runs. `running` is its handle while it is up, and `changed_at` the time of its last start or stop."""

    def __init__(self, name, host, open_app):
        self.name, self.host = name, host
        self.process = self.running = None
        self.changed_at = 0.0
        self.killed_at = []
        self.stopped = []  # the processes that have ended in good order
        self._open_app = open_app
        self._task = self._stop = None

    async def start(self):
        self.process, self._stop, started = Process(self.name, self.host), asyncio.Event(), asyncio.Event()
        self._task = self.process.start(self._main(started))
        self._task.add_done_callback(lambda _: started.set())
        await started.wait()
        if self._task.done():
            self._task.result()
        self.changed_at = clock.now

    async def _main(self, started):
        async with AsyncExitStack() as stack:
            self.running = running = await stack.enter_async_context(self._open_app())
            if hasattr(running, "reload"):
                await stack.enter_async_context(reloading(asyncio.Event(), running.reload, running.reload.is_due))
            started.set()
            await self._stop.wait()

    async def stop(self):
        self.running, self.changed_at = None, clock.now
        self._stop.set()
        await asyncio.wait({self._task}, timeout=STOP_S)
        assert self._task.done(), f"{self.name} does not stop"
        self._task.result()
        self.stopped.append(self.process)

    def kill(self):
        self.running, self.changed_at = None, clock.now
        self.killed_at.append(clock.now)
        self.process.kill()

    def check_alive(self):
        if self.running is not None and self._task.done():
            self._task.result()


class Cluster:
    """A coordinator with SQLite, workers with or without sidecars, and gateways that require keys. All read one `models.toml`."""

    schedulers = f"{COORDINATOR}:9000"  # as the gateways are told

    def __init__(self, folder, weights, workers, gateways, *, has_sidecars):
        self.folder, self.weights = folder, weights
        self.file = folder / "models.toml"
        self.coordinator = Service("coordinator", COORDINATOR, self._coordinator)
        self.workers = [self._worker(number, has_sidecar=has_sidecars) for number in range(workers)]
        self.sidecars = [self._sidecar(number) for number in range(workers if has_sidecars else 0)]
        self.gateways = [self._gateway(number) for number in range(gateways)]
        self.services = [self.coordinator, *self.sidecars, *self.workers, *self.gateways]

    def write_models(self, text):
        new = self.folder / "new.toml"
        new.write_text(text)
        os.utime(new, ns=(time.time_ns(), time.time_ns()))
        new.replace(self.file)

    def _coordinator(self):
        database = str(self.folder / "coordinator/roost.db")
        return coordinator(CoordinatorSettings(host=COORDINATOR, port=9000, models=self.file, database=database, **TRUSTING))

    def _worker(self, number, *, has_sidecar):
        name, host = f"worker-{number}", f"127.0.0.{20 + number}"
        own = {"roost_models_dir": self.folder / name / "models", "state_dir": self.folder / name / "state"}
        settings = WorkerSettings(
            node_id=name,
            host=host,
            port=8001,
            coordinator_host=COORDINATOR,
            sidecar=f"{host}:7846" if has_sidecar else "",
            models=self.file,
            model_folders=[self.weights.parent],
            memory="1GB",
            gpu_share=0,
            threads=1,
            **own,
            **TRUSTING,
        )
        return Service(name, host, lambda: worker(settings))

    def _sidecar(self, number):
        host = f"127.0.0.{20 + number}"
        seeds = "127.0.0.20:7946,127.0.0.21:7946"
        settings = GossipSettings(node_id=f"worker-{number}", host=host, seeds=seeds, models=self.file, **TRUSTING)
        return Service(f"sidecar-{number}", host, lambda: sidecar(settings))

    def _gateway(self, number):
        name, host = f"gateway-{number}", f"127.0.0.{30 + number}"
        settings = GatewaySettings(host=host, cluster=self.schedulers, require_keys=True, state_dir=self.folder / name)
        return Service(name, host, lambda: gateway(settings))
