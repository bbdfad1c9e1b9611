"""Serve a worker's metrics at the gateway, since Prometheus cannot call a worker that only dials out."""

import asyncio
import gzip
import io
import zlib
from typing import Final, cast

import grpc
from starlette.responses import Response

from roost.client import RoostClient
from roost.client.transport.channels import CannotConnect
from roost.cluster.errors import RoostError, UnknownWorker
from roost.cluster.names import printable
from roost.infra.peer_network import address_for_client
from roost.infra.telemetry.exposition import SCRAPE_TIMEOUT_S
from roost.v1.worker_pb2 import GetMetricsRequest
from roost.v1.worker_pb2_grpc import WorkerStub

MAX_TEXT_BYTES: Final = 64 << 20
_HEADERS: Final = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8", "X-Content-Type-Options": "nosniff"}


class WorkerMetricsRelay:
    """Responds with a named worker's metrics. Create it in the client's event loop, and call it from that of the metrics port."""

    def __init__(self, client: RoostClient) -> None:
        self._client = client
        self._loop = asyncio.get_running_loop()

    async def __call__(self, name: str) -> Response:
        try:
            fetching = asyncio.run_coroutine_threadsafe(self._fetch(name), self._loop)
            status, body = 200, _decompressed(await asyncio.wait_for(asyncio.wrap_future(fetching), 2 * SCRAPE_TIMEOUT_S))
        except UnknownWorker as error:
            status, body = 404, _line(str(error))
        except grpc.aio.AioRpcError as error:
            status, body = 502, _line(f"{name}: {error.details()}")
        except (RoostError, CannotConnect, OSError, EOFError, zlib.error) as error:  # OSError includes a timeout
            status, body = 502, _line(f"{name}: {str(error) or 'no response'}")
        return Response(body, status, _HEADERS)

    async def _fetch(self, name: str) -> bytes:
        channels = self._client.worker_channels
        async with asyncio.timeout(SCRAPE_TIMEOUT_S):
            # An open connection needs no scheduler, so the worker does not seem to be down whenever that is.
            if channels.dialled is not None and (opened := channels.dialled.channel(name)) is not None:
                return await _metrics_over(cast("grpc.aio.Channel", opened))
            async with channels.lease(name, await self._address_of(name)) as channel:
                return await _metrics_over(channel)

    async def _address_of(self, name: str) -> str:
        state = await asyncio.to_thread(await self._client.unread_state())
        for worker in state.workers:
            if worker.state.node_id == name:
                return address_for_client(worker.state)
        raise UnknownWorker(name)


async def _metrics_over(channel: grpc.aio.Channel) -> bytes:
    response = await WorkerStub(channel).GetMetrics(GetMetricsRequest(), timeout=SCRAPE_TIMEOUT_S)
    return bytes(response.gzipped_text)


def _decompressed(content: bytes) -> bytes:
    with gzip.open(io.BytesIO(content)) as file:
        text = file.read(MAX_TEXT_BYTES + 1)
    if len(text) > MAX_TEXT_BYTES:
        raise OSError(f"its metrics have more than {MAX_TEXT_BYTES} bytes")
    return text


def _line(text: str) -> bytes:
    return f"{printable(text)}\n".encode()
