"""Gateways for tests."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from roost.gateway.app import RunningGateway, gateway
from roost.gateway.settings import GatewaySettings


@asynccontextmanager
async def gateway_for(address: str, **settings: object) -> AsyncIterator[RunningGateway]:
    """A gateway on free ports."""
    chosen = {"http_port": 0, "port": 0, "metrics_port": 0, "cluster": address, "patience_s": 0.2, **settings}
    async with gateway(GatewaySettings(**chosen), stop_grace_s=1.0) as running:
        yield running
