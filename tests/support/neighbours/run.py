"""Draw the machines, the models and the episodes of one seed, and play them."""

import asyncio
import importlib
import random
import sys
from types import SimpleNamespace

from virtual_cluster import audit, machine
from virtual_cluster.cluster import COORDINATOR, TRUSTING, Cluster, Service
from virtual_cluster.edits import Operator
from virtual_cluster.loop import Process, clock
from virtual_cluster.network import NetworkLoop

from neighbours import cards, episodes
from neighbours.models import draw_models
from neighbours.rules import Neighbourhood
from neighbours.server import SOCKET_PORT, Server, StandInParking, parking_support
from roost.gateway.text_client import TextClient
from roost.infra.http import client
from roost.infra.telemetry.metrics import ServiceMetrics
from roost.worker import app
from roost.worker.control.resources import read_ahead
from roost.worker.engines.command import engine, launch
from roost.worker.engines.command.sleep.weights_file import WeightsFiles
from roost.worker.execution import prompt_length
from roost.worker.gpu import discovery, health, monitor
from roost.worker.hosting import sleep_disk
from roost.worker.settings import WorkerSettings

CARD_GB = (12, 24, 24, 48, 80, 80)
GOSSIP_SEED, GOSSIP_EVERY = 7, 16  # these seeds have sidecars and lose their coordinator, and take several times as long
TENANTS = ("ada", "bob", "cy")
# Idle timers would take most of a run. These keep records and gauges, or poll far more often than a start needs.
SLOWER_TIMERS = {
    "coordinator.admin.records_servicer.UPKEEP_S": 600.0,
    "coordinator.app.GAUGES_EVERY_S": 600.0,
    "coordinator.app.MAX_TICK_S": 1.0,
    "gateway.models.saved_routes.SAVE_S": 600.0,
    "gateway.requests.gauges.GAUGES_EVERY_S": 30.0,
    "gateway.requests.gauges.REPORT_RUNNING_S": 600.0,
    "gossip.app.GAUGES_EVERY_S": 600.0,
    "gossip.app.TICK_S": 1.0,
    "infra.process.lifecycle.RELOAD_POLL_S": 2.0,
    "infra.records.sender.TICK_S": 600.0,
    "worker.app.HEALTH_INTERVAL_S": 10.0,
    "worker.engines.command.model.MEASURE_S": 5.0,
    "worker.engines.command.startup.DOWNLOAD_POLL_S": 10.0,
    "worker.engines.command.startup.MAX_POLL_S": 2.0,
    "worker.engines.command.startup.MIN_POLL_S": 2.0,
    "worker.gpu.monitor.SAMPLE_S": 2.0,
    "worker.hosting.model_sleep.MEASURE_S": 15.0,
    "worker.hosting.model_stops.FILE_CHECK_S": 10.0,
    "worker.rpc.delivery.CHECK_INTERVAL_S": 1.0,
}
LAZY_MODULES = ("anyio._backends._asyncio", "httpcore", "tomllib", "roost.coordinator.database.record_writes")  # or each fork imports them


def install():
    """Put the stand-ins in the place of GPUs, processes, tokenizers and Unix sockets."""

    async def connect(connector, *_):
        try:
            return (await asyncio.get_running_loop().create_connection(connector._factory, connector.path, SOCKET_PORT))[1]
        except OSError as error:
            raise client.ConnectFailed(str(error)) from error

    async def open_gpu(*_, **__):
        return ""

    async def count_tokens(query):
        return sum(len(text) for _, text in query.texts) // 4

    def disk_usage(_):
        return SimpleNamespace(total=4000 * cards.GB, free=0 if Server.world.disk == "full" else 2000 * cards.GB)

    cards.install()
    engine.ServerParking, engine.parking_support = StandInParking, parking_support
    sleep_disk.shutil = SimpleNamespace(disk_usage=disk_usage)
    WeightsFiles._find = lambda _: []
    WeightsFiles.measure = lambda files: (files._process.file_bytes,) * 2
    prompt_length.count_in_child = count_tokens
    read_ahead.read_files = lambda *_: 0  # the weights are sparse files of their real sizes
    launch.ServerProcess = Server
    client._UnixConnector._create_connection = connect
    discovery.has_llama_cpp = lambda: False
    health.ask_cuda = open_gpu
    monitor._family = lambda pid: [pid]
    ServiceMetrics.measure_event_loop_lag = app._update_gauges = lambda *_: asyncio.Event().wait()
    for name, seconds in SLOWER_TIMERS.items():
        module, _, constant = f"roost.{name}".rpartition(".")
        assert getattr(importlib.import_module(module), constant) <= seconds
        setattr(sys.modules[module], constant, seconds)
    for module in LAZY_MODULES:
        importlib.import_module(module)


class GpuCluster(Cluster):
    """A coordinator, a gateway, and a worker for each machine in `cards.by_worker`. Only the first worker runs from the beginning."""

    def __init__(self, folder, *, has_sidecars):
        if has_sidecars:
            self.schedulers = f"roost://{COORDINATOR}:9000/127.0.0.20:7846"
        super().__init__(folder, None, len(cards.by_worker), 1, has_sidecars=has_sidecars)
        for program in ("vllm", "sglang"):
            (folder / program).touch(0o755)

    def _worker(self, number, *, has_sidecar):
        name, host = f"worker-{number}", f"127.0.0.{20 + number}"
        own = {"roost_models_dir": self.folder / name / "models", "state_dir": self.folder / name / "state"}
        fixed = {"port": 8001, "coordinator_host": COORDINATOR, "host_memory": "1000GB", "vllm_spare": False, "threads": 1}
        own["sidecar"] = f"{host}:7846" if has_sidecar else ""
        settings = WorkerSettings(node_id=name, host=host, models=self.file, report_interval_s=3.0, **own, **fixed, **TRUSTING)
        return Service(name, host, lambda: app.worker(settings))

    def write_catalogue(self, models):
        self.write_models("\n".join(model.write(self.folder) for model in models))

    async def join(self, world):
        """Start the next worker."""
        service = next(each for each in self.workers if each.running is None)
        if self.sidecars:
            await self.sidecars[self.workers.index(service)].start()
        await service.start()
        await asyncio.sleep(3)
        world.cards += cards.by_worker[service.name]
        world.note(f"{service.name} has {[card.total // cards.GB for card in cards.by_worker[service.name]]} GB")

    def states(self):
        return [each.running.reporter.state() for each in self.workers if each.running]


def draw_cards(rng, name, count):
    sizes = [rng.choice(CARD_GB)] * count if rng.random() < 0.4 else rng.choices(CARD_GB, k=count)
    pids = rng.choice(("own", "own", "none", "host"))
    cards.by_worker[name] = [cards.Card(name, index, size * cards.GB, pids) for index, size in enumerate(sizes)]
    return cards.by_worker[name]


def play(seed, folder):
    """Return a run's violations, its history and its number of calls. Call it once in a process."""
    machine.entropy.seed(seed)
    random.seed(seed)
    rng, loop = random.Random(f"scene {seed}"), NetworkLoop(random.Random(f"delays {seed}"))
    first = draw_cards(rng, "worker-0", rng.choice((1, 1, 1, 2, 2, 3, 4, 4, 6, 8)))
    played = [episodes.rounds, *rng.sample(episodes.DRAWN, 2), episodes.rest]
    played[-1:-1] = random.Random(f"lengths {seed}").choice(episodes.OF_LENGTHS)
    of_sleep = random.Random(f"sleep {seed}")
    played[-1:-1] = of_sleep.choice(episodes.OF_SLEEP)
    has_sidecars = seed % GOSSIP_EVERY == GOSSIP_SEED
    if rng.random() < (0.6 if has_sidecars else 0.1):
        draw_cards(rng, "worker-1", rng.choice((1, 2)))
        played[0] = episodes.another_machine
    Server.world = world = Neighbourhood(rng, loop, GpuCluster(folder, has_sidecars=has_sidecars), draw_models(rng, first))
    world.parking = of_sleep.choice(("none", "in place", "in place", "moves"))
    world.disk = of_sleep.choice(("ample", "ample", "ample", "full", "fills up"))
    world.note(f"parking is {world.parking}, and the disk {world.disk}")
    world.note(f"NVML lists {first[0].pids} pids, and vLLM is {'0.36' if world.measures_cache else '0.32'}")
    world.note(f"the models are {', '.join(map(str, world.models.values()))}")
    try:
        loop.run_until_complete(loop.create_task(_play(world, played), context=Process("users", "127.0.0.2").context.copy()))
    except Exception as error:
        if not world.violations:
            machine.log_lines.append((clock.now, None, "error", {"event": "the run has failed", "exc_info": error}))
    audit.check_logs(world)
    return {"seed": seed, "violations": world.violations, "events": world.events, "calls": len(world.calls)}


async def _play(world, played):
    cluster = world.cluster
    cluster.write_catalogue(world.models.values())
    await cluster.coordinator.start()
    await cluster.gateways[0].start()
    await cluster.join(world)
    async with TextClient(f"{COORDINATOR}:9000") as admin:
        for tenant in TENANTS:
            await Operator(world, admin, "").add_key(tenant)
    await asyncio.sleep(2)
    if cluster.sidecars:
        await cluster.coordinator.stop()
        world.note("the coordinator has stopped, and sidecars schedule")
    for episode in played:
        world.episode = episode.__name__
        world.note(f"--- {world.episode}")
        await episode(world)
        await episodes.settle(world)
    for service in cluster.services:
        service.check_alive()
