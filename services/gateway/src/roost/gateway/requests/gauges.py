"""Keep the gateway's gauges up to date, and create the series of new models and tenants before their first request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NoReturn

from roost.gateway.metrics import GatewayMetrics
from roost.gateway.requests.generations import Generations
from roost.service.auth.api_keys import KeyRing
from roost.service.telemetry.labels import OTHER
from roost.service.telemetry.metrics import GAUGES_EVERY_S
from roost.service.telemetry.queued import QueuedRequest, WaitPlace


async def update_gauges(metrics: GatewayMetrics, generations: Generations, keys: KeyRing, clock: Callable[[], float]) -> NoReturn:
    """Run until cancelled."""
    directory, recorder = generations.model_limits.directory, generations.reporter.recorder
    known = None
    while True:
        if known != (directory.listed, keys.tenants):
            known = directory.listed, keys.tenants
            metrics.init_series([model.name for model in directory.listed], keys.tenants)
        now = clock()
        paused = [each for each in generations.admission.running if each.retries_at > now and not each.is_background]
        metrics.queued.set(
            QueuedRequest(each.model if directory.has_name(each.model) else OTHER, each.tenant, WaitPlace.RETRY) for each in paused
        )
        if recorder is not None:
            metrics.set_quotas(recorder.quota_shares())
        await asyncio.sleep(GAUGES_EVERY_S)
