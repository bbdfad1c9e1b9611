"""A request's time in a queue or on a worker does not use up the time for which the gateway retries it."""

import grpc
import pytest
from generation_stages import generations_over
from one_call import http_request

from roost.client import ClusterUnreachable, NoWorkerTookIt
from roost.cluster.errors import NoWorkers
from roost.flow.effects import Pause
from roost.flow.errors import Failure
from roost.flow.stream_events import Phase, Progress
from roost.gateway.errors import translate_errors
from roost.gateway.requests.request import GatewayLimits, GatewayRequest
from roost.gateway.router.messages import Forward
from roost.infra.errors import RemoteError

WAITING, WORKER_LOST = Progress(Phase.QUEUED), Pause(0.1, None)
NO_WORKERS, NO_SCHEDULER = Pause(0.1, NoWorkers("none is up")), Pause(0.1, ClusterUnreachable([]))


class ScriptedClient:
    """A stand-in for RoostClient that plays (time, event) pairs."""

    def __init__(self, script):
        self.script, self.now = script, 0.0

    async def forward(self, _model, _prompt, *, on_pause, **_):
        for self.now, event in self.script:  # noqa: B020
            if isinstance(event, Pause):
                on_pause(event)
            else:
                yield event


async def play(*script):
    client = ScriptedClient(script)
    generations = generations_over(client, GatewayLimits(10, 20.0, 3600.0))
    return [event async for event in generations.run(GatewayRequest("openai", "m", Forward(http_request("Hi")), "r"))]


async def test_a_request_that_has_waited_long_survives_a_scheduler_restart() -> None:
    assert await play((300, WAITING), (301, NO_SCHEDULER), (315, NO_SCHEDULER), (316, WAITING)) == [WAITING] * 2


async def test_a_request_that_has_waited_long_survives_a_worker_restart() -> None:
    assert await play((60, WAITING), (61, WORKER_LOST), (62, NO_WORKERS), (75, NO_WORKERS), (76, WAITING)) == [WAITING] * 2


@pytest.mark.parametrize("pause", [NO_WORKERS, NO_SCHEDULER])
async def test_a_lasting_outage_still_ends_the_request(pause) -> None:
    with pytest.raises(type(pause.cause)):
        await play((60, WAITING), (61, WORKER_LOST), (62, pause), (82, pause))


def test_full_worker_queues_are_no_outage_over_grpc() -> None:
    with pytest.raises(RemoteError) as raised, translate_errors():
        raise NoWorkerTookIt([Failure("w", "the queue is full")], "gave up", retry_after_s=2.0)
    assert raised.value.code is grpc.StatusCode.RESOURCE_EXHAUSTED
