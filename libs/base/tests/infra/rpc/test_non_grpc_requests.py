"""The native server never responds to a non-gRPC request with HTTP status 200."""

import asyncio

import ngh2
import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.infra.rpc.server import rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics

CHECK = b"/grpc.health.v1.Health/Check"


@pytest.mark.parametrize(
    ("method", "path", "content_type", "status"),
    [
        (b"GET", b"/healthz", b"text/plain", b"415"),
        (b"GET", b"/", None, b"415"),
        (b"POST", CHECK, b"application/json", b"415"),
        (b"POST", CHECK, b"application/grpc-web+proto", b"415"),
        (b"PUT", CHECK, b"application/grpc", b"405"),
        (b"POST", CHECK, b"application/grpc+proto", b"200"),
        (b"POST", CHECK, b"application/grpc; charset=utf-8", b"200"),
        (b"POST", b"/no.Such/Method", b"application/grpc", b"200"),
    ],
)
async def test_the_http_status_says_whether_a_request_is_grpc(registry, method, path, content_type, status):
    headers = [(b":method", method), (b":scheme", b"http"), (b":authority", b"localhost"), (b":path", path)]
    headers += [(b"content-type", content_type)] if content_type else []
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection()
    client.send_data(client.send_request(headers), b"\0\0\0\0\0", end_stream=True)
    async with rpc_server(host="127.0.0.1", port=0, services=[], metrics=GrpcMetrics(registry), front="native") as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(client.data_to_send())
        response = {}
        while not response:
            data = await asyncio.wait_for(reader.read(65536), HANG_TIMEOUT_S)
            assert data
            client.receive_data(data)
            response = dict(header for event in client.events() for header in getattr(event, "headers", ()))
        writer.close()
        await writer.wait_closed()
    assert response[b":status"] == status
