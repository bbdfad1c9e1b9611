"""The endpoint picker, called as Envoy calls it. test_envoy_endpoint_picker.py uses the real Envoy."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator

import grpc
import pytest
from client_peers import StandInCluster
from google.protobuf import json_format
from grpc_health.v1 import health_pb2, health_pb2_grpc

from roost.cluster.errors import NoCapacity
from roost.gateway.app import RunningGateway
from roost.v1 import endpoint_picking_pb2 as wire
from roost.v1.endpoint_picking_pb2_grpc import ExternalProcessorStub

CHOSEN = "x-gateway-destination-endpoint"


@pytest.fixture
async def channel(running: RunningGateway, cluster: StandInCluster) -> AsyncIterator[grpc.aio.Channel]:
    cluster.scheduler.workers = {"a": "127.0.0.1:1", "b": "127.0.0.1:2", "c": "127.0.0.1:3"}
    cluster.scheduler.http_addresses = {"a": "", "b": "10.0.0.2:8000", "c": "10.0.0.3:8000"}
    async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        yield channel


def envoy_messages(body: bytes, subset: str = "") -> list[wire.ProcessingRequest]:
    headers = wire.HeaderMap(headers=[wire.HeaderValue(key="x-request-id", raw_value=b"mine")])
    head = wire.ProcessingRequest(request_headers=wire.HttpHeaders(headers=headers))
    if subset:
        head.metadata_context.filter_metadata["envoy.lb.subset_hint"].update({f"{CHOSEN}-subset": subset})
    half = len(body) // 2
    parts = [wire.HttpBody(body=body[:half]), wire.HttpBody(body=body[half:], end_of_stream=True)]
    return [head, *(wire.ProcessingRequest(request_body=part) for part in parts)]


def chosen(head: wire.ProcessingResponse) -> object:
    return json_format.MessageToDict(head.dynamic_metadata)["envoy.lb"][CHOSEN]


async def process(channel: grpc.aio.Channel, requests: list[wire.ProcessingRequest]) -> list[wire.ProcessingResponse]:
    return [response async for response in ExternalProcessorStub(channel).Process(iter(requests))]


async def test_a_request_goes_to_the_schedulers_choice_with_a_fallback_endpoint(channel: grpc.aio.Channel, cluster: StandInCluster) -> None:
    body = json.dumps({"model": "tiny", "prompt": "x" * 100_000}).encode()
    head, *parts = await process(channel, envoy_messages(body))
    assert chosen(head) == "10.0.0.2:8000,10.0.0.3:8000"
    [header] = head.request_headers.response.header_mutation.set_headers
    assert (header.header.key, header.header.raw_value) == (CHOSEN, b"10.0.0.2:8000")
    sent = [part.request_body.response.body_mutation.streamed_response for part in parts]
    assert b"".join(part.body for part in sent) == body
    assert [part.end_of_stream for part in sent] == [False, True]
    scheduled = [(request.request_id, request.dry_run, set(request.excluded_workers)) for request in cluster.scheduler.requests]
    assert scheduled == [("mine", False, {"worker-1", "a"}), ("mine", True, {"worker-1", "a", "b"})]


async def test_only_endpoints_that_the_proxy_allows_are_picked(channel: grpc.aio.Channel) -> None:
    head, *_ = await process(channel, envoy_messages(b'{"model": "tiny"}', subset="10.0.0.3:8000,10.0.0.9:8000"))
    assert chosen(head) == "10.0.0.3:8000"


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        (b'{"model": "lama-7b"}', 404, "model_not_found"),
        (b'{"model": "tiny"}', 429, "no_capacity"),
        (b"{}", 400, "invalid_value"),
        (b"?", 400, "invalid_value"),
        (b"x" * (16 * 1024 * 1024 + 1), 400, "invalid_value"),
    ],
    ids=["unknown model", "no capacity", "no model", "not JSON", "too large"],
)
async def test_a_rejection_reaches_the_proxys_client(
    channel: grpc.aio.Channel, cluster: StandInCluster, body: bytes, status: int, code: str
) -> None:
    if status == 429:
        cluster.scheduler.rejections = [NoCapacity("every queue is full", 1.5)]
    [response] = await process(channel, envoy_messages(body))
    rejection = response.immediate_response
    assert (rejection.status.code, json.loads(rejection.body)["error"]["code"]) == (status, code)


async def test_a_request_without_a_body_goes_to_any_server_and_responses_pass_unchanged(channel: grpc.aio.Channel) -> None:
    given = [
        wire.ProcessingRequest(request_headers=wire.HttpHeaders(end_of_stream=True)),
        wire.ProcessingRequest(response_headers=wire.HttpHeaders()),
        wire.ProcessingRequest(response_body=wire.HttpBody(body=b"text", end_of_stream=True)),
        wire.ProcessingRequest(response_trailers=wire.HttpTrailers()),
    ]
    passed = await process(channel, given)
    assert [response.WhichOneof("response") for response in passed] == [part.WhichOneof("request") for part in given]
    assert set(chosen(passed[0]).split(",")) == {"10.0.0.2:8000", "10.0.0.3:8000"}
    assert passed[2].response_body.response.body_mutation.streamed_response.body == b"text"


async def test_without_a_scheduler_the_proxy_chooses(channel: grpc.aio.Channel, cluster: StandInCluster) -> None:
    for server in cluster.servers.values():
        await server.stop(None)
    head, part = await process(channel, envoy_messages(b'{"model": "tiny"}'))
    assert not head.dynamic_metadata.fields
    assert head.request_headers.response.header_mutation.remove_headers == [CHOSEN]
    assert part.request_body.response.body_mutation.streamed_response.body == b'{"model": "tiny"}'


@pytest.mark.parametrize("name", ["liveness", "readiness"])
async def test_the_health_names_of_an_endpoint_picker_are_served(channel, name):
    response = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(service=name))
    assert response.status == health_pb2.HealthCheckResponse.SERVING


async def test_the_port_serves_tls_and_plaintext_beside_silent_and_broken_connections(running, channel):
    unverified = ssl.create_default_context()
    unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
    _, silent = await asyncio.open_connection("127.0.0.1", running.port)
    _, broken = await asyncio.open_connection("127.0.0.1", running.port)
    broken.write(b"\x16 is not a handshake")
    reader, secure = await asyncio.open_connection("127.0.0.1", running.port, ssl=unverified)
    assert (await reader.readexactly(9))[3] == 4  # the type of an HTTP/2 SETTINGS frame
    head, _ = await process(channel, envoy_messages(b'{"model": "tiny"}'))
    assert chosen(head)
    for writer in (silent, broken, secure):
        writer.transport.abort()
