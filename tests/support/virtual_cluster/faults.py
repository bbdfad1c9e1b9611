"""What happens to the cluster, one thing at a time. Each seed has only some of these, so that the rare ones get their chance."""

import asyncio
from contextlib import suppress
from itertools import compress

from roost.cluster.errors import RoostError
from virtual_cluster.llama import LlamaProcess
from virtual_cluster.loop import clock
from virtual_cluster.network import Connection


async def _come_back(world, service, most_s):
    await asyncio.sleep(world.rng.uniform(0.1, most_s))
    await service.start()
    if service in world.cluster.gateways:
        await asyncio.sleep(1)
        world.entrances.append(service)
    await asyncio.sleep(3)


async def restart(world, _):
    service = world.rng.choice([*world.cluster.services, world.cluster.coordinator])
    with world.disturbance(f"restart {service.name}", is_planned=True):
        if service in world.entrances:
            world.entrances.remove(service)
            await asyncio.sleep(1)
        await service.stop()
        await _come_back(world, service, 3)


async def drain(world, client):
    name = world.rng.choice(world.cluster.workers).name
    with world.disturbance(f"drain {name}", is_planned=True):
        with suppress(RoostError):
            await client.drain_worker(name, grace_s=world.rng.choice((0.0, 5.0)))
        await asyncio.sleep(world.rng.uniform(0, 10))
        while True:
            with suppress(RoostError):
                return await client.drain_worker(name, resume=True)
            await asyncio.sleep(1)


async def kill(world, _):
    service = world.rng.choice(world.cluster.services)
    with world.disturbance(f"kill {service.name}"):
        service.kill()
        if service in world.entrances:
            world.entrances.remove(service)
        await _come_back(world, service, 20)


async def crash_a_model(world, _):
    if LlamaProcess.running:
        server = world.rng.choice(list(LlamaProcess.running))
        with world.disturbance(f"crash a model of {server.parent.name}"):
            server.crash()


async def freeze(world, _):
    service, seconds = world.rng.choice(world.cluster.services), world.rng.choice((0.5, 2, 7, 15))
    with world.disturbance(f"freeze {service.name} for {seconds} s"):
        service.process.freeze(seconds)
        await asyncio.sleep(seconds)


async def cut_a_link(world, _):
    (one, other), seconds = world.rng.sample(world.cluster.services, 2), world.rng.choice((1, 4, 12, 30))
    with world.disturbance(f"cut {one.name} from {other.name} for {seconds} s"):
        asyncio.get_running_loop().cut(one.host, other.host, seconds)
        await asyncio.sleep(seconds)


def _some_connections(world):
    """Choose about half of the connections that other machines have to one service."""
    service = world.rng.choice([*world.cluster.services, *[world.cluster.coordinator] * 8])
    connections = [each for each in service.process.resources if isinstance(each, Connection) and len(set(each.hosts)) == 2]
    return service, [each for each in connections if world.rng.random() < 0.5]


async def reset_connections(world, _):
    service, connections = _some_connections(world)
    with world.disturbance(f"reset {len(connections)} connections of {service.name}"):
        for each in connections:
            each.reset()


async def delay_connections(world, _):
    """One process's streams then overtake each other, as after a lost packet."""
    (service, connections), seconds = _some_connections(world), world.rng.choice((1, 3, 8))
    with world.disturbance(f"delay {len(connections)} connections of {service.name} by {seconds} s"):
        for each in connections:
            end = world.rng.choice((each, each.peer))
            end.arrives_at = max(end.arrives_at, clock.now + seconds)
        await asyncio.sleep(seconds)


async def delay_workers(world, _):
    """The same streams of all workers lag, as when one part of the coordinator is busy."""
    seconds, is_late = world.rng.choice((2, 7)), [world.rng.random() < 0.5 for _ in range(8)]
    connections = [each for each in world.cluster.coordinator.process.resources if isinstance(each, Connection)]
    with world.disturbance(f"lag all workers by {seconds} s"):
        for worker in world.cluster.workers:
            for each in compress([each for each in connections if worker.host in each.hosts], is_late):
                each.peer.arrives_at = max(each.peer.arrives_at, clock.now + seconds)
        await asyncio.sleep(seconds)


FAULTS = (restart, drain, kill, crash_a_model, freeze, cut_a_link, reset_connections, delay_connections, delay_workers)


async def disturb(world, client):
    rng = world.rng
    chosen, gap_s = rng.sample(FAULTS, rng.choice((0, 1, 1, 2, 2, 3, len(FAULTS)))), rng.choice((5, 10, 20, 100))
    while chosen and await world.pause(gap_s * world.pace):
        await rng.choice(chosen)(world, client)
