"""Keep the gateway's gauges and its reports of running requests up to date, and create the series of new models and tenants."""

import asyncio
from collections.abc import Callable
from typing import Final

from roost.gateway.metrics import GatewayMetrics
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.requests.generations import Generations
from roost.infra.auth.api_keys import KeyRing
from roost.infra.records.queries import REPORT_RUNNING_S
from roost.infra.telemetry.metrics import GAUGES_EVERY_S, OTHER
from roost.infra.telemetry.queued import QueuedRequest, WaitPlace

LIST_RETRY_S: Final = 5.0


async def update_gauges(metrics: GatewayMetrics, generations: Generations, keys: KeyRing, clock: Callable[[], float]) -> None:
    """Run until cancelled."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_list_models(generations.model_limits.directory))
        tasks.create_task(_report_running(generations))
        await _update(metrics, generations, keys, clock)


async def _report_running(generations: Generations) -> None:
    while True:
        await asyncio.sleep(REPORT_RUNNING_S)
        generations.reporter.report_running(generations.admission.running)


async def _list_models(directory: ModelDirectory) -> None:
    """Get a first list of the models. Requests keep it up to date from then on."""
    await asyncio.sleep(GAUGES_EVERY_S)
    while not directory.listed:
        await directory.update(LIST_RETRY_S)
        await asyncio.sleep(LIST_RETRY_S)


async def _update(metrics: GatewayMetrics, generations: Generations, keys: KeyRing, clock: Callable[[], float]) -> None:
    directory, recorder = generations.model_limits.directory, generations.reporter.recorder
    known = None
    while True:
        if known != (directory.listed, keys.tenants):
            known = directory.listed, keys.tenants
            metrics.init_series([model.name for model in directory.listed], keys.tenants)
        now = clock()
        paused = [each for each in generations.admission.running if each.retries_at > now and not each.is_background]
        metrics.queued.set(QueuedRequest(directory.listed_name(each.model) or OTHER, each.tenant, WaitPlace.RETRY) for each in paused)
        stalled = [each for each in generations.admission.running if each.is_stalled(now)]
        metrics.set_stalled(directory.listed_name(each.model) or OTHER for each in stalled)
        if recorder is not None:
            metrics.set_quotas(recorder.quota_shares())
        await asyncio.sleep(GAUGES_EVERY_S)
