"""Background work at a gateway: its tenant's rate, limits that are set while it waits, a stop, and what it is charged."""

import asyncio
import json

import pytest
from generation_stages import generations_over
from one_call import http_request

from roost.client.codec import decision_from_wire
from roost.cluster.errors import NoCapacity, NotAllowed, ServerStopping, TenantLimit
from roost.flow.stream_events import Accepted, Completed, FinishReason, Phase, Progress, Timings, Usage
from roost.gateway.records.meter import Meter
from roost.gateway.requests.admission import OpenRequests
from roost.gateway.requests.request import GatewayLimits, GatewayRequest
from roost.gateway.router.messages import Forward, Scheduled
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.callers import Caller, Role, caller
from roost.infra.auth.tenants import Tenants
from roost.relay.routes import HttpChunk
from roost.v1 import scheduler_pb2

SCHEDULED = Scheduled(decision_from_wire(scheduler_pb2.ScheduleResponse(action=scheduler_pb2.ACTION_SERVE)), 1, "")
LIMITS = GatewayLimits(100, 9.0, 9.0)


class Cluster:
    """A stand-in for RoostClient, whose requests wait until `has_capacity`."""

    def __init__(self):
        self.now, self.is_queued, self.has_capacity = 0.0, asyncio.Event(), asyncio.Event()

    async def models(self):
        return ()

    async def forward(self, *_, **__):
        yield Progress(Phase.QUEUED)
        self.is_queued.set()
        await self.has_capacity.wait()
        yield SCHEDULED
        yield Accepted("r", "w", None, 0)
        yield HttpChunk(b"hi", 1, is_stream=True)


async def ask(generations, *, is_background=True):
    async with OpenRequests().track():
        return [
            each
            async for each in generations.run(
                GatewayRequest("openai", "m", Forward(http_request("Hi")), "r", {"background": is_background})
            )
        ]


async def test_a_key_that_loses_a_model_while_its_request_waits_does_not_get_it():
    cluster, keys = Cluster(), KeyRing()
    keys.replace([("ada", "{}", "{}")])
    caller.set(keys.get("ada").caller)
    waiting = asyncio.create_task(ask(generations_over(cluster, LIMITS, keys)))
    await cluster.is_queued.wait()
    keys.replace([("ada", json.dumps({"models": ["other"]}), "{}")])
    cluster.has_capacity.set()
    with pytest.raises(NotAllowed):
        await waiting


async def test_a_stopping_gateway_answers_only_background_requests_at_once():
    cluster = Cluster()
    generations = generations_over(cluster, LIMITS)
    chat, waiting = (asyncio.create_task(ask(generations, is_background=each)) for each in (False, True))
    await cluster.is_queued.wait()
    generations.admission.stop()
    for request in (waiting, ask(generations)):
        with pytest.raises(ServerStopping):
            await request
    cluster.has_capacity.set()
    assert (await chat)[-1].body == b"hi"


@pytest.mark.parametrize(("rate", "chat_every_s"), [(5, 1), (0.5, 4)])
def test_background_work_gets_the_rate_that_a_tenants_other_requests_leave(rate, chat_every_s):
    now, background = 0.0, 0
    tenants = Tenants(None, clock=lambda: now)
    tenants.distribute({"team": {"requests_per_s": rate}})
    for step in range(10_000):
        now = step / 100
        try:
            tenants.check_rate("team", is_background=True)
            background += 1
        except TenantLimit:
            pass
        if step % (100 * chat_every_s) == 0:
            tenants.check_rate("team")
    assert background == pytest.approx(100 * (rate - 1 / chat_every_s), abs=rate + 2)


@pytest.mark.parametrize("gives_way", [False, True])
def test_output_that_was_held_and_then_dropped_is_estimated(gives_way):
    meter = Meter(0.0)
    meter.add(SCHEDULED, 0.0)
    meter.add(Progress(Phase.DECODE), 1.0)
    if gives_way:
        meter.preempted(6.0, is_kept=False, is_stream=True)
    used = meter.used(
        Forward(http_request("a prompt")), 0, -1.0, 60.0 if gives_way else 6.0, has_failed=False, tokens_per_s=10.0, is_held=True
    )
    assert (used.output_tokens, used.is_estimate) == (60, True)


def test_output_that_is_generated_again_after_a_stop_is_charged_once():
    meter = Meter(0.0)
    meter.add(SCHEDULED, 0.0)
    meter.add(Progress(Phase.DECODE), 1.0)
    meter.preempted(6.0, is_kept=False, is_stream=True)
    meter.add(Completed(FinishReason.STOP, Usage(5, 100), Timings(), None), 20.0)
    used = meter.used(Forward(http_request("a prompt")), 100, 19.0, 20.0, has_failed=False, tokens_per_s=10.0, is_held=True)
    assert (used.output_tokens, used.is_estimate) == (100, False)


def test_a_stream_that_gives_way_during_its_prefill_is_not_charged_for_output():
    meter = Meter(0.0)
    meter.add(SCHEDULED, 0.0)
    meter.add(Progress(Phase.PREFILL), 30.0)
    meter.preempted(30.5, is_kept=False, is_stream=True)
    assert (
        meter.used(Forward(http_request("a prompt")), 0, -1.0, 60.0, has_failed=False, tokens_per_s=10.0, is_held=True).output_tokens <= 5
    )


async def test_a_stopping_gateway_lets_a_stream_finish_that_has_waited_before():
    class Loading(Cluster):
        async def forward(self, *_, **__):
            yield SCHEDULED
            yield Progress(Phase.LOADING)
            yield HttpChunk(b"hi", 1, is_stream=True)
            self.is_queued.set()
            await self.has_capacity.wait()
            yield HttpChunk(b"!", 1, is_stream=True)

    cluster = Loading()
    generations = generations_over(cluster, LIMITS)
    running = asyncio.create_task(ask(generations))
    await cluster.is_queued.wait()
    generations.admission.stop()
    cluster.has_capacity.set()
    assert (await running)[-1].body == b"!"


async def test_the_wait_for_a_tenants_rate_is_reported_and_ends_at_the_requests_timeout():
    cluster, tenants = Cluster(), Tenants(None, clock=lambda: 0.0)
    tenants.distribute({"team": {"requests_per_s": 0.01}})
    tenants.check_rate("team")
    caller.set(Caller(Role.CLIENT, "ada", tenant="team"))
    request = GatewayRequest("openai", "m", Forward(http_request("Hi")), "r", {"background": True, "timeout_s": 0.01})
    events = generations_over(cluster, LIMITS, tenants=tenants).run(request)
    assert await anext(events) == Progress(Phase.QUEUED)
    cluster.now = 1.0
    with pytest.raises(NoCapacity):
        await anext(events)
