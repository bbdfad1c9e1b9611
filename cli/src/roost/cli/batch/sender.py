"""Send a batch's requests to a gateway as background work, a few models at a time."""

import asyncio
import json
import os
import random
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

lazy import aiohttp

from roost.cli.batch.lines import BatchItem
from roost.cli.runner import GatewayUnreachable
from roost.cluster.errors import InvalidField, RoostError
from roost.flow.errors import ClusterUnreachable, Failure
from roost.infra.http.proxies import proxy_from_environment
lazy from roost.infra.http.client import HttpClient, Reply, parse_url, trusted_certificates

MODELS_AT_ONCE: Final = 3  # the next models are queued already when memory is free, and one that must wait does not hold up the rest
CONNECT_S: Final = 10.0
OUTAGE_S: Final = 120.0  # for which the gateway may be unreachable, as during a restart
ATTEMPTS: Final = 5  # of a request that gets a server error
LOAD_ATTEMPTS: Final = 2  # of one whose model cannot load
MAX_PAUSE_S: Final = 10.0
KEEPALIVE_S: Final = 60
PROBE_S: Final = 15.0  # between checks that the gateway still responds, since a request may wait for hours in silence

OnResult = Callable[[BatchItem, dict[str, Any] | None, dict[str, Any] | None], None]


class BatchStopped(RoostError):
    """The key is not valid or its quota is used up, so the batch stops instead of failing its remaining lines."""

    reason = "BATCH_STOPPED"


class BatchSender:
    """Sends items to the gateway at `url`, and passes each one's response and error to `on_result`."""

    def __init__(self, url: str, key: str, on_result: OnResult, *, authority: str = "") -> None:
        self._url = _base_url(url)
        self._on_result = on_result
        if not (key.isascii() and key.isprintable()):
            raise InvalidField("key", "has characters that no key has")
        self._headers = {"content-type": "application/json", "x-roost-priority": "background"}
        self._headers |= {"authorization": f"Bearer {key}"} if key else {}
        self._tls = trusted_certificates()
        if authority:
            self._tls.load_verify_locations(authority)

    def _client(self) -> HttpClient:
        """Open a client without a timeout for responses, since the gateway bounds the wait."""
        is_local = parse_url(self._url).host in ("localhost", "127.0.0.1", "::1")
        proxy_for = None if is_local else partial(proxy_from_environment, environment=os.environ)
        return HttpClient(self._headers, connect_s=CONNECT_S, tls=lambda: self._tls, proxy_for=proxy_for, new_socket=_probed_socket)

    async def check_gateway(self) -> None:
        """Raise ClusterUnreachable, BatchStopped or InvalidField unless a gateway answers at the URL and accepts the key."""
        async with self._client() as client:
            try:
                reply = await client.call("GET", f"{self._url}/v1/models", timeout_s=CONNECT_S)
            except aiohttp.ClientError as error:
                raise self._unreachable(error) from error
        _check_may_go_on(reply, _error_of(reply, _body_of(reply)))
        if reply.status < 500 and not (200 <= reply.status < 300 and isinstance(_body_of(reply), dict)):
            raise InvalidField("url", f"must be a gateway's, but {self._url}/v1/models returned {reply.status} and no models")

    async def run(self, items: Sequence[BatchItem], concurrency: int) -> None:
        """Send all items, up to `concurrency` at once per model. Raises like `check_gateway`, and like `on_result`."""
        by_model: dict[str, list[BatchItem]] = {}
        for item in items:
            by_model.setdefault(item.model, []).append(item)
        turns = asyncio.Semaphore(MODELS_AT_ONCE)

        async def run_model(own: list[BatchItem]) -> None:
            left = iter(own)
            async with turns, asyncio.TaskGroup() as callers:
                for _ in own[:concurrency]:
                    callers.create_task(self._send_all(left))

        try:
            async with asyncio.TaskGroup() as tasks:
                watching = tasks.create_task(self._watch_gateway())
                for model in [tasks.create_task(run_model(own)) for own in by_model.values()]:
                    await asyncio.wait({model})
                watching.cancel()
        except ExceptionGroup as group:
            first: Exception = group
            while isinstance(first, ExceptionGroup):
                first = first.exceptions[0]
            raise first from None

    async def _watch_gateway(self) -> None:
        """Raise ClusterUnreachable once the gateway has been frozen for OUTAGE_S. One that is down is left to the requests."""
        responded_at = time.monotonic()
        async with self._client() as client:
            while True:
                await asyncio.sleep(PROBE_S)
                try:
                    await client.call("GET", f"{self._url}/health", timeout_s=CONNECT_S)
                except TimeoutError as error:
                    if time.monotonic() - responded_at > OUTAGE_S:
                        raise self._unreachable(error) from error
                    continue
                except aiohttp.ClientError:
                    pass
                responded_at = time.monotonic()

    async def _send_all(self, items: Iterator[BatchItem]) -> None:
        async with self._client() as client:
            for item in items:
                await self._send(client, item)

    async def _send(self, client: HttpClient, item: BatchItem) -> None:
        """Send an item until it has a final response. A full queue or a stopping gateway is retried without limit."""
        failures, pause_s, unreachable_since = 0, 0.25, None
        while True:
            sent_at = time.monotonic()
            try:
                reply = await client.call("POST", self._url + item.url, body=item.body())
            except aiohttp.ClientError as error:
                if unreachable_since is None or time.monotonic() - sent_at > 2.0 * CONNECT_S:  # then it had connected
                    unreachable_since = time.monotonic()
                if time.monotonic() - unreachable_since > OUTAGE_S:
                    raise self._unreachable(error) from error
            else:
                body, unreachable_since = _body_of(reply), None
                problem = _error_of(reply, body)
                _check_may_go_on(reply, problem)
                code = "" if problem is None else problem["code"]
                failures += reply.status >= 500 and code != "server_stopping"
                attempts = LOAD_ATTEMPTS if code == "model_load_failed" else ATTEMPTS
                if reply.status != 429 and (reply.status < 500 or failures >= attempts):
                    result = {"status_code": reply.status, "request_id": reply.response.headers.get("x-request-id", ""), "body": body}
                    self._on_result(item, result, problem)
                    return
            pause_s = min(MAX_PAUSE_S, 2.0 * pause_s)
            await asyncio.sleep(pause_s * random.uniform(0.75, 1.25))  # noqa: S311 - jitter

    def _unreachable(self, error: Exception) -> ClusterUnreachable:
        return GatewayUnreachable([Failure(f"the gateway at {self._url}", str(error) or type(error).__name__)])


def _probed_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """Create a socket that the system probes, so that a connection to a machine that has restarted does not wait for ever."""
    connection = socket.socket(*address[:3])
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if (idle := getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", None)) is not None:
        connection.setsockopt(socket.IPPROTO_TCP, idle, KEEPALIVE_S)
    return connection


def _base_url(text: str) -> str:
    """Return a gateway's URL without the `/v1` that OpenAI's clients need. Raises InvalidField."""
    url = (text if "://" in text else f"http://{text}").strip().rstrip("/").removesuffix("/v1")
    try:
        parse_url(url)
    except ValueError:
        raise InvalidField("url", f"must be a gateway's, such as http://localhost:8080 (got {text[:80]!r})") from None
    return url


def _body_of(reply: Reply) -> Any:
    try:
        return json.loads(reply.body)
    except ValueError:
        return reply.body.decode(reply.response.get_encoding(), "replace")


def _error_of(reply: Reply, body: Any) -> dict[str, Any] | None:
    if 200 <= reply.status < 300:
        if isinstance(body, str) and not reply.response.headers.get("content-type", "").startswith("text/"):
            return {"code": "unsupported_response", "message": "a batch holds only JSON and text responses"}
        return None
    error = body.get("error", body) if isinstance(body, dict) else body
    fields = error if isinstance(error, dict) else {"message": error}
    return {"code": str(fields.get("code") or reply.status), "message": str(fields.get("message") or reply.response.reason)[:2000]}


def _check_may_go_on(reply: Reply, error: dict[str, Any] | None) -> None:
    """Raise an error that every further request would get too."""
    if error is None:
        return
    if reply.status == 401:
        raise BatchStopped("the gateway needs a valid API key; give one with --key or ROOST_API_KEY")
    if reply.status == 429 and "quota" in error["code"]:
        raise BatchStopped(error["message"])
