"""Graceful shutdown: move clients to other gateways, then wait for the open requests."""

import asyncio
import contextlib
import time
from typing import Final

from roost.gateway.http.server import HttpServer
from roost.gateway.requests.admission import Admission, OpenRequests
from roost.infra.rpc.server import RpcServer
from roost.infra.telemetry.logs import get_logger

UNHEALTHY_S: Final = 30.0  # the longest that a gateway keeps its own ports open, so that load balancers see its health check fail
HANDSHAKE_S: Final = 1.0  # for TLS handshakes that began just before a shared port closed
IDLE_S: Final = 6  # before an unused connection is closed; the OpenAI and Anthropic SDKs stop reusing one after 5 s


async def drain(
    http: HttpServer, rpc: RpcServer, requests: OpenRequests, admission: Admission, *, grace_s: float, shares_ports: bool
) -> None:
    """Serve every request that still arrives, until no client is left. After `grace_s`, end the open requests with ServerStopping.

    1. Ask clients to reconnect, with `Connection: close` and GOAWAY.
    2. Close the ports. Shared ports close at once, because the kernel balances their connections and ignores health. Otherwise nobody
       can reach the gateway from then on, so background work is ended.
    3. Wait for the connections to close, since each may carry one more request, and for the requests to finish.
    """
    deadline = time.monotonic() + grace_s
    if not shares_ports:
        http.drain_connections(IDLE_S)
        rpc.drain_connections()
        await requests.wait_for_current(min(UNHEALTHY_S, grace_s))
        admission.end_background()
    await http.stop_listening()
    http.drain_connections(IDLE_S)
    await rpc.stop_listening()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(deadline - time.monotonic()):
            await asyncio.sleep(HANDSHAKE_S if shares_ports else 0)
            await rpc.wait_for_disconnects(IDLE_S)  # bounded, because a health watch never ends
            await http.wait_for_disconnects()
    if interrupted := await requests.drain(deadline - time.monotonic()):
        get_logger().warning("requests_interrupted", count=interrupted, grace_s=grace_s)
    http.stop(deadline - time.monotonic())  # slow readers of finished responses get the rest of the grace period
