"""Draw a cluster, its users and its faults from one seed, and play them."""

import asyncio
import hashlib
import random

from roost.gateway.text_client import TextClient
from virtual_cluster import audit, faults, machine, users
from virtual_cluster.cluster import Cluster
from virtual_cluster.edits import Operator
from virtual_cluster.loop import Process, clock
from virtual_cluster.network import NetworkLoop
from virtual_cluster.world import SETTLE_S, World

SHORT_S, LONG_S = 120.0, 7200.0
LONG_EVERY = 100  # seeds; services tick while they are idle, so an hour costs 20 times as much as a short run
TENANTS = ("ada", "bob")
MODELS = """
[models.long]
source = "path:{weights}"
limits = {{ context_tokens = 4096, parallel = {slots} }}

[models.short]
source = "path:{weights}"
"""


def play(seed, folder, weights):
    """Return a run's violations, its disturbances, its number of calls, and a digest of all that happened. Call it once in a process."""
    machine.entropy.seed(seed)
    random.seed(seed)
    rng, loop = random.Random(f"scene {seed}"), NetworkLoop(random.Random(f"delays {seed}"))
    loop.roughness = rng.choice((0.0, 0.002, 0.02))
    cluster = Cluster(folder, weights, rng.choice((2, 3)), rng.choice((2, 3)), has_sidecars=rng.random() < 0.3)
    world = World(rng, cluster, SHORT_S if seed % LONG_EVERY else LONG_S)
    try:
        loop.run_until_complete(loop.create_task(_play(world), context=Process("users", "127.0.0.2").context.copy()))
    except Exception as error:
        machine.log_lines.append((clock.now, None, "error", {"event": "the run has failed", "exc_info": error}))
    audit.check_logs(world)
    history = [(each.began_at, each.ended_at, each.error, each.worker, each.tokens) for each in world.calls]
    digest = hashlib.sha256(repr([history, [(at, fields["event"]) for at, _, _, fields in machine.log_lines]]).encode()).hexdigest()[:12]
    return {"seed": seed, "violations": world.violations, "events": world.events, "calls": len(world.calls), "digest": digest}


async def _play(world):
    rng, cluster = world.rng, world.cluster
    models = MODELS.format(weights=cluster.weights, slots=rng.choice((1, 2, 4)))
    cluster.write_models(models)
    for service in cluster.services:
        await service.start()
        await asyncio.sleep(rng.random() / 2)
    await asyncio.sleep(3)
    async with TextClient(f"{cluster.coordinator.host}:9000") as client:
        operator = Operator(world, client, models)
        for tenant in TENANTS:
            await operator.add_key(tenant)
        chats = [users.chat(world, rng.choice(TENANTS), "long") for _ in range(rng.choice((1, 2, 4)))]
        await asyncio.gather(*chats, users.use_stored_responses(world, *TENANTS), operator.run(), faults.disturb(world, client))
        await asyncio.sleep(SETTLE_S)
        for service in cluster.services:
            service.check_alive()
        await audit.check_idle(world, client)
        await audit.check_usage(world, client)
    for service in reversed(cluster.services):
        await service.stop()
    await asyncio.sleep(1)
    audit.check_stopped(world)
