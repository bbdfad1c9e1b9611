"""Send an inference request through httpx. It is slower than `ConnectionPool`, but handles proxies, redirects and passwords in URLs."""

import asyncio
from collections.abc import Callable

import httpx

from roost.cluster.errors import message_of
from roost.relay.messages import Headers
from roost.worker.engines.upstream.connections import open_response
from roost.worker.engines.upstream.pool import CONNECT_TIMEOUT_S, MAX_BUFFERED_BYTES, ConnectFailed, Exchange, ResponseFailed


class HttpxSender:
    """Sends requests to the host of `url` through httpx, with the same `send` interface as `ConnectionPool`."""

    def __init__(self, client: httpx.AsyncClient, url: str) -> None:
        self._client = client
        self._url = httpx.URL(url)

    def send(self, method: str, path: str, headers: Headers, body: bytes, on_data: Callable[[], None]) -> Exchange:
        encoded = [(name.encode(), value.encode("latin-1")) for name, value in headers]
        url, timeout = self._url.copy_with(raw_path=path.encode()), httpx.Timeout(None, connect=CONNECT_TIMEOUT_S)  # the caller times out
        request = self._client.build_request(method, url, headers=encoded, content=body, timeout=timeout)
        exchange = Exchange(on_data)
        exchange.close = asyncio.create_task(self._run(request, exchange), name="send through httpx").cancel
        return exchange

    async def _run(self, request: httpx.Request, exchange: Exchange) -> None:
        has_space = asyncio.Event()
        try:
            async with open_response(self._client, request) as response:
                exchange.headers = tuple((name.decode().lower(), value.decode("latin-1")) for name, value in response.headers.raw)
                exchange.status = response.status_code
                async for data in response.aiter_raw():
                    exchange.on_data()
                    exchange.feed(data)
                    exchange.wake()
                    if exchange.buffered_bytes > MAX_BUFFERED_BYTES:
                        has_space.clear()
                        exchange.resume_reading = has_space.set
                        await has_space.wait()
            exchange.is_complete = True
            exchange.wake()
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            exchange.fail(ConnectFailed(message_of(error)))
        except httpx.HTTPError as error:
            exchange.fail(ResponseFailed(message_of(error)))
        finally:
            exchange.fail(ResponseFailed("the request was aborted"))
