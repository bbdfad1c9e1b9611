"""Executing and cancelling commands on a worker."""

import asyncio
import time

import pytest
from google.rpc import code_pb2
from worker_world import generate, world

from roost.cluster.errors import HandedOver
from roost.cluster.limits import REROUTE_ATTEMPTS
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.scheduler_driver.admin.codec import command_to_wire
from roost.scheduler_driver.admin.commands import Action, Cancel, Command, Drain, LoadModel, RerouteRequests, UnloadModel, UnpinModel
from roost.scheduler_driver.admin.streams import MAX_COMMANDS
from roost.v1 import coordinator_pb2
from roost.worker.control.schedulers.commands import CommandHandler


def command(number: int, action: Action) -> coordinator_pb2.Command:
    return command_to_wire(Command(f"c-{number}", action))


async def test_a_cancelled_load_stops_and_both_commands_get_results() -> None:
    async with world() as here:
        handler = CommandHandler(here.runtime, clock=time.monotonic)
        here.engine.hold_loads()
        loading = asyncio.create_task(handler.execute(command(1, LoadModel("a"))))
        await here.engine.until_loading("a")
        cancelled = await handler.execute(command(2, Cancel("c-1")))
        assert (cancelled.command_id, cancelled.code) == ("c-2", code_pb2.OK)
        assert (await loading).code == code_pb2.CANCELLED
        await here.until(lambda: here.runtime.core.cache.used_bytes == 0)
        assert here.engine.cancelled_loads == ["a"]


async def test_a_load_that_a_request_waits_for_continues() -> None:
    async with world() as here:
        handler = CommandHandler(here.runtime, clock=time.monotonic)
        here.engine.hold_loads()
        loading = asyncio.create_task(handler.execute(command(1, LoadModel("a"))))
        await here.engine.until_loading("a")
        generation = generate(here.runtime)
        await generation.until_accepted()
        await handler.execute(command(2, Cancel("c-1")))
        assert (await loading).code == code_pb2.CANCELLED
        here.engine.let_loads()
        await generation.completed()
        assert here.engine.loads == {"a": 1}


async def test_a_restart_happens_after_running_requests_finish_unless_it_is_cancelled() -> None:
    async with world() as here:
        handler, runtime = CommandHandler(here.runtime, clock=time.monotonic), here.runtime
        here.engine.hold_tokens()
        generation = generate(runtime)
        await here.until(lambda: runtime.core.slots.busy == 1)
        due = asyncio.create_task(runtime.restart.wait_until_due(runtime.wait_idle))
        assert (await handler.execute(command(1, Drain(restarts=True)))).unfinished == 1
        await handler.execute(command(2, Drain(is_resume=True)))
        here.engine.let_tokens()
        await generation.completed()
        await asyncio.wait({due}, timeout=0.01)
        assert not due.done()
        await handler.execute(command(3, Drain(restarts=True)))
        await due


async def test_a_waiting_unload_can_be_cancelled() -> None:
    async with world() as here:
        handler = CommandHandler(here.runtime, clock=time.monotonic)
        here.engine.hold_tokens()
        generation = generate(here.runtime)
        await here.until(lambda: here.runtime.core.slots.busy == 1)
        unloading = asyncio.create_task(handler.execute(command(1, UnloadModel("a", when_free=True))))
        await asyncio.wait({unloading}, timeout=0.01)
        await handler.execute(command(2, Cancel("c-1")))
        assert (await unloading).code == code_pb2.CANCELLED
        here.engine.let_tokens()
        await generation.completed()
        assert here.runtime.core.cache.find(Replica("a")) is CacheResult.HIT


async def test_cancelling_a_finished_or_unknown_command_changes_nothing() -> None:
    async with world() as here:
        handler = CommandHandler(here.runtime, clock=time.monotonic)
        assert (await handler.execute(command(1, LoadModel("a", is_pinned=True)))).code == code_pb2.OK
        for command_id in ("c-1", "c-99"):
            assert (await handler.execute(command(2, Cancel(command_id)))).code == code_pb2.OK
        assert here.runtime.core.cache.find(Replica("a")) is CacheResult.HIT
        assert (await handler.execute(command(3, UnpinModel("a")))).code == code_pb2.OK
        assert here.runtime.core.cache.pinned_bytes == 0


async def test_a_cancel_is_accepted_even_at_the_command_limit() -> None:
    async with world() as here:
        handler = CommandHandler(here.runtime, clock=time.monotonic)
        here.engine.hold_loads()
        loads = [asyncio.create_task(handler.execute(command(number, LoadModel("a")))) for number in range(MAX_COMMANDS)]
        await here.engine.until_loading("a")
        assert (await handler.execute(command(98, LoadModel("a")))).reason == "NO_CAPACITY"
        for number in range(MAX_COMMANDS):
            assert (await handler.execute(command(100 + number, Cancel(f"c-{number}")))).code == code_pb2.OK
        assert {(await load).code for load in loads} == {code_pb2.CANCELLED}
        await here.until(lambda: here.runtime.core.cache.used_bytes == 0)


async def test_queued_requests_are_rerouted_if_their_client_can_retry_and_running_ones_stay() -> None:
    async with world(slots=1) as here:
        handler = CommandHandler(here.runtime, clock=time.monotonic)
        here.engine.hold_tokens()
        running = generate(here.runtime, generation_id=b"r" * 16, attempt=1)
        await here.until(lambda: here.runtime.core.slots.busy == 1)
        waiting = [
            generate(here.runtime, generation_id=b"a" * 16, attempt=REROUTE_ATTEMPTS[-1]),
            generate(here.runtime, generation_id=b"b" * 16, attempt=REROUTE_ATTEMPTS.stop),
            generate(here.runtime, generation_id=b"c" * 16),
            generate(here.runtime),
        ]
        await here.until(lambda: here.runtime.core.slots.queue_depth == 4)
        assert (await handler.execute(command(1, RerouteRequests("a", 4)))).code == code_pb2.OK
        with pytest.raises(HandedOver):
            await waiting[0].completed()
        assert here.runtime.core.slots.queue_depth == 3
        assert [here.count("roost_requests_total", model="a", result=result) for result in ("cancelled", "failed")] == [1, 0]
        here.engine.let_tokens()
        for generation in (running, *waiting[1:]):
            await generation.completed()
