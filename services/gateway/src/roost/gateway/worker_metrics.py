"""Serve a worker's metrics at the gateway, since Prometheus cannot call a worker that only dials out."""

import asyncio
import gzip
import io
import zlib
from collections.abc import Iterable
from concurrent.futures import CancelledError
from typing import Final, cast
from wsgiref.types import StartResponse, WSGIEnvironment

import grpc

from roost.client import RoostClient
from roost.client.transport.channels import CannotConnect
from roost.cluster.errors import RoostError, UnknownWorker
from roost.cluster.names import printable
from roost.service.peer_network import address_for_client
from roost.service.telemetry.exposition import SCRAPE_TIMEOUT_S, WORKERS_PATH
from roost.v1.worker_pb2 import GetMetricsRequest
from roost.v1.worker_pb2_grpc import WorkerStub

MAX_TEXT_BYTES: Final = 64 << 20
_CONTENT_TYPE: Final = ("Content-Type", "text/plain; version=0.0.4; charset=utf-8")


class WorkerMetricsRelay:
    """A WSGI application for WORKERS_PATH. Create it in the client's event loop, and call it from another thread."""

    def __init__(self, client: RoostClient) -> None:
        self._client = client
        self._loop = asyncio.get_running_loop()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        name = environ["PATH_INFO"].removeprefix(WORKERS_PATH)
        try:
            fetching = asyncio.run_coroutine_threadsafe(self._fetch(name), self._loop)
            status, body = "200 OK", _decompressed(fetching.result(2 * SCRAPE_TIMEOUT_S))
        except UnknownWorker as error:
            status, body = "404 Not Found", _line(str(error))
        except grpc.aio.AioRpcError as error:
            status, body = "502 Bad Gateway", _line(f"{name}: {error.details()}")
        except (RoostError, CannotConnect, CancelledError, OSError, EOFError, zlib.error) as error:  # OSError includes a timeout
            status, body = "502 Bad Gateway", _line(f"{name}: {str(error) or 'no response'}")
        start_response(status, [_CONTENT_TYPE, ("X-Content-Type-Options", "nosniff")])
        return [body]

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
