"""What must hold once the traffic has ended and the cluster has settled."""

import asyncio
import traceback
from collections import Counter

from roost.cluster.worker_state import Liveness
from roost.v1.records_pb2 import RecordFilter
from virtual_cluster import machine
from virtual_cluster.llama import LlamaProcess

LOST_RECORDS_S = 1.5  # before a kill


async def check_usage(world, client):
    """Each served request has one record with the tokens that its client saw, and the totals are the records' sums."""
    records = [each async for each in client.records.requests(RecordFilter())]
    recorded = Counter((each.key, each.prompt_tokens, each.cached_tokens, each.output_tokens) for each in records if each.outcome == "ok")
    served, uncertain = Counter(), Counter()
    for call in [each for each in world.calls if each.is_generation]:
        if call.error or any(call.began_at < at < call.ended_at + LOST_RECORDS_S for at in call.gateway.killed_at):
            uncertain[call.key] += 1
        else:
            served[call.key, *call.tokens] += 1
    world.check(not served - recorded, "usage equals the clients' counts", f"no record of {served - recorded}, but of {recorded - served}")
    extra = Counter(key for key, *_ in (recorded - served).elements())
    world.check(not extra - uncertain, "usage equals the clients' counts", f"more records than requests: {recorded - served}")
    for total in await client.records.usage(RecordFilter(), by=["key"]):
        own = [each for each in records if each.key == total.key]
        sums = len(own), sum(each.prompt_tokens for each in own), sum(each.output_tokens for each in own)
        world.check(sums == (total.requests, total.prompt_tokens, total.output_tokens), "usage equals the clients' counts", total)


async def check_idle(world, client):
    workers = (await client.state()).workers
    live = [each.state.node_id for each in workers if each.liveness is Liveness.LIVE]
    world.check(len(live) == len(world.cluster.workers), "every worker is back", live)
    for state in [each.state for each in workers]:
        world.check(not (state.busy_slots or state.queue_depth), "nothing leaks", f"{state.node_id} still has requests")
        servers = [each for each in LlamaProcess.running if each.parent.name == state.node_id]
        world.check(len(servers) == len(state.models), "nothing leaks", f"{state.node_id} has {len(servers)} servers for {[*state.models]}")
    running = (await client.admin.running()).requests
    world.check(not running, "nothing leaks", f"gateways still have {running}")
    world.check(not LlamaProcess.overflows, "a KV cache is never exceeded", LlamaProcess.overflows)


def check_stopped(world):
    tasks = asyncio.get_running_loop().tasks
    for process in [each for service in world.cluster.services for each in service.stopped]:
        left = [task.get_coro() for task, owner in tasks.items() if owner is process] + list(map(vars, process.resources))
        world.check(not left, "nothing leaks", f"{process.name} has stopped, and has left {left}"[:600])


def check_logs(world):
    for at, process, _, fields in machine.log_lines:
        if (error := fields.get("exc_info")) and not (process and process.is_dead):
            lines = traceback.format_exception(error[1] if isinstance(error, tuple) else error)
            world.check(
                False, "no process meets a bug", f"{process and process.name} at {at:.3f}: {fields['event']}\n{''.join(lines[-8:])}"
            )
