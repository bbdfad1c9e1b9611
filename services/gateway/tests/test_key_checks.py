"""A key's limits hold while the model list is old, incomplete or out of reach, and the database is frozen."""

import asyncio
import json
import time

import pytest
from generation_stages import generations_over
from one_call import http_request
from prometheus_client import CollectorRegistry

from roost.client import ClusterUnreachable, ModelSnapshot
from roost.client.codec import decision_from_wire
from roost.cluster.errors import NotAllowed, UnknownModel
from roost.cluster.lineage import Lineage
from roost.cluster.models.groups import ModelGroup
from roost.cluster.worker_state import CatalogueModel
from roost.flow.stream_events import Accepted
from roost.gateway.records.recorder import RequestRecorder
from roost.gateway.requests.request import GatewayLimits, GatewayRequest
from roost.gateway.router.messages import Forward, Scheduled
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.callers import caller
from roost.relay.routes import HttpChunk
from roost.v1 import scheduler_pb2

OPEN, SECRET = CatalogueModel("open", "openai", 0, False, 0, aliases=("talk",)), CatalogueModel("secret", "openai", 0, False, 0)
GROUP = CatalogueModel("any", "group", 0, False, 0, group=ModelGroup(("talk",)))


class Cluster:
    """A stand-in for RoostClient. The scheduler lists `listed`, or is down if that is None. The worker serves the model `served`."""

    def __init__(self):
        self.listed, self.served, self.now = [OPEN, SECRET, GROUP], "open", 0.0
        self.stays_empty = False
        self.keys = keys = KeyRing()
        keys.replace([("ada", json.dumps({"models": ["open"], "tokens_per_day": 9}), "{}")])
        self._generations = generations_over(self, GatewayLimits(9, 9.0, 9.0), keys)

    async def models(self):
        if self.listed is None:
            raise ClusterUnreachable([])
        return tuple(ModelSnapshot(model, (), ()) for model in self.listed)

    async def forward(self, model, _prompt, **_):
        if model == "made-up":
            raise UnknownModel(model, ["secret"])
        if self.listed == [] and not self.stays_empty:  # the scheduler has held the request until a worker was back
            self.listed, self.now = [OPEN, SECRET, GROUP], self.now + 0.1
        yield Scheduled(decision_from_wire(scheduler_pb2.ScheduleResponse()), 1, "")
        yield Accepted("r", "w", None, 0, model=self.served)
        yield HttpChunk(self.served.encode(), 1, is_stream=True)

    async def ask(self, name, after_s):
        self.now += after_s
        caller.set(self.keys.get("ada").caller)
        return [event async for event in self._generations.run(GatewayRequest("openai", name, Forward(http_request("Hi")), "r"))][
            -1
        ].body.decode()


@pytest.mark.parametrize("name", ["talk", "any"])
@pytest.mark.parametrize("listed", [None, []], ids=["outage", "restart"])
async def test_a_limited_key_works_by_alias_and_group_while_the_coordinator_is_away(name, listed):
    cluster = Cluster()
    assert await cluster.ask("talk", 0) == "open"
    cluster.listed = listed
    assert await cluster.ask(name, 60) == "open"
    cluster.listed = listed
    with pytest.raises(NotAllowed):
        await cluster.ask("secret", 60)


async def test_an_alias_works_on_a_known_worker_although_the_last_list_was_empty():
    cluster = Cluster()
    await cluster.ask("talk", 0)
    cluster.listed, cluster.stays_empty = [], True  # the coordinator restarted, and died again before a worker was back
    assert await cluster.ask("talk", 60) == "open"
    cluster.served = "secret"
    with pytest.raises(NotAllowed):
        await cluster.ask("talk", 60)


async def test_a_limited_key_is_checked_against_the_model_that_the_worker_serves():
    cluster = Cluster()
    assert await cluster.ask("talk", 0) == "open"
    cluster.served = "secret"
    with pytest.raises(NotAllowed):
        await cluster.ask("talk", 0.01)


async def test_a_new_alias_works_at_once_and_an_unknown_name_reveals_no_model():
    cluster = Cluster()
    await cluster.ask("talk", 0)
    cluster.listed = [CatalogueModel("open", "openai", 0, False, 0, aliases=("new",)), SECRET]
    assert await cluster.ask("new", 0.01) == "open"
    with pytest.raises(NotAllowed) as raised:
        await cluster.ask("made-up", 0.01)
    assert "secret" not in str(raised.value)


async def test_no_request_waits_for_totals_that_are_overdue(tmp_path, monkeypatch):
    keys = Cluster().keys
    recorder = RequestRecorder(["coordinator:1"], None, tmp_path, CollectorRegistry(), keys, Lineage)
    recorder.new_request()  # which is never sent
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 1.0)
    check = asyncio.ensure_future(recorder.check_quota(keys.get("ada").caller))
    await asyncio.sleep(0)
    assert check.done()
    await check
