"""A finished request is freed from the gateway's memory without the garbage collector, which may not run for minutes."""

import asyncio
import gc
from collections.abc import Iterator

import grpc
import httpx
import pytest
from client_peers import StandInCluster, WorkerScript
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.cluster.errors import InvalidField
from roost.gateway import settings
from roost.gateway.forwarding.failover import RequestSummary
from roost.gateway.requests.request import ServedRequest
from roost.gateway.text_client import Token
from roost.infra.rpc.channels import open_channel

PROMPT = "x" * 1_000_000


@pytest.fixture
def without_collector() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def live_objects[T](kind: type[T]) -> list[T]:
    """List live objects by type(): isinstance() would make the official client's lazy proxies import their modules."""
    return [each for each in gc.get_objects() if type(each) is kind]


def tokens_held() -> int:
    return len(live_objects(Token))


def prompts_held() -> int:
    """Count the prompts held in parsed requests, served requests and messages."""
    return (
        len(live_objects(RequestSummary))
        + sum(bool(each.request.forward.http.body) for each in live_objects(ServedRequest))
        + len(live_objects(inference_pb2.CompleteRequest))
    )


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("rejection", [None, InvalidField("prompt", "is too long")])
@pytest.mark.parametrize("route", ["completions", "responses"])
async def test_an_http_prompt_is_freed_with_its_response(cluster: StandInCluster, rejection: InvalidField | None, route: str) -> None:
    await cluster.add_worker("a", WorkerScript(rejection=rejection))
    body = {"model": "tiny", "prompt" if route == "completions" else "input": PROMPT}
    async with gateway_for(cluster.scheduler.address) as running, httpx.AsyncClient(timeout=60) as client:
        response = await client.post(f"http://127.0.0.1:{running.http_port}/v1/{route}", json=body)
        assert response.status_code == (400 if rejection else 200)
        await asyncio.sleep(0)
        assert prompts_held() == 0


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("disconnects", [False, True])
async def test_streamed_output_is_freed_when_the_response_ends_or_the_client_disconnects(
    cluster: StandInCluster, *, disconnects: bool
) -> None:
    await cluster.add_worker("a", WorkerScript(hangs_after=2 if disconnects else None))
    before = tokens_held()  # other tests in this process may have left tokens
    async with gateway_for(cluster.scheduler.address) as running, httpx.AsyncClient(timeout=60) as client:
        body = {"model": "tiny", "prompt": "x", "stream": disconnects}
        async with client.stream("POST", f"http://127.0.0.1:{running.http_port}/v1/completions", json=body) as response:
            assert await anext(response.aiter_raw())
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while tokens_held() > before:  # noqa: ASYNC110  # freeing an object raises no event
                await asyncio.sleep(0.01)


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("model", ["tiny", "m" * 1000])
async def test_a_rejected_grpc_prompt_is_freed_with_its_rejection(cluster: StandInCluster, model: str) -> None:
    await cluster.add_worker("a", WorkerScript(rejection=InvalidField("prompt", "is too long")))
    async with gateway_for(cluster.scheduler.address) as running, open_channel(f"127.0.0.1:{running.port}", has_retries=False) as channel:
        request = inference_pb2.CompleteRequest(model=model, prompt=PROMPT)
        call = inference_pb2_grpc.InferenceStub(channel).StreamComplete(request, timeout=60)
        with pytest.raises(grpc.aio.AioRpcError, match=r"is too long|at most 128"):
            assert [event async for event in call]
        await asyncio.sleep(0)
        assert prompts_held() <= 1  # the caller's own


@pytest.mark.parametrize(
    ("machine_mb", "limit_mb", "given", "expected_mb"),
    [(400, 400, None, 256), (4000, 4000, None, 1000), (64_000, 3000, None, 1500), (64_000, 64_000, None, 2500), (4000, 4000, "256MB", 256)],
)
def test_the_default_request_memory_follows_the_machine(monkeypatch, machine_mb, limit_mb, given, expected_mb):
    monkeypatch.setattr(settings, "physical_memory_bytes", lambda: machine_mb * 10**6)
    monkeypatch.setattr(settings, "machine_memory_bytes", lambda: limit_mb * 10**6)
    assert settings.GatewaySettings(**{"request_memory": given} if given else {}).request_memory_bytes == expected_mb * 10**6
