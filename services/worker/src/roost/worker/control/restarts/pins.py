"""Load and pin a model again whenever its pin has outlived it: after a restart, a crash or a change of its settings."""

import asyncio
import time
from contextlib import suppress
from typing import Final

from roost.cluster.errors import RoostError, UnknownModel
from roost.cluster.replica import Replica, further_replicas
from roost.infra.telemetry.logs import get_logger
from roost.scheduler.state.failures import backoff_s
from roost.worker.execution.runtime import Runtime
from roost.worker.tasks import task_scope

CHECK_S: Final = 1.0

log = get_logger()


async def keep_pinned(runtime: Runtime) -> None:
    """Keep the models of `runtime.pins` loaded and pinned, until cancelled. A pin waits for a model that the worker does not know yet."""
    keepers: dict[Replica, asyncio.Task[None]] = {}
    async with task_scope() as tasks:
        while True:
            keepers = {replica: task for replica, task in keepers.items() if not task.done()}
            await _follow_renames(runtime)
            await _follow_single_models(runtime)
            for replica in sorted(runtime.pins.replicas - keepers.keys()):
                keepers[replica] = tasks.create_task(_keep(runtime, replica), name="pinned model")
            await asyncio.sleep(CHECK_S)


async def _follow_renames(runtime: Runtime) -> None:
    """Move each pin whose name has become another name of a model to that model."""
    catalogue, pins = runtime.core.catalogue, runtime.pins
    for replica in [replica for replica in pins.replicas if replica.model not in catalogue]:
        with suppress(UnknownModel):
            pins.add(Replica(catalogue.get(replica.model).name, replica.number))
            pins.discard(replica)
            await pins.save()


async def _follow_single_models(runtime: Runtime) -> None:
    """Give the first replica the pin of another that is gone, if the model can now have only one."""
    core, pins = runtime.core, runtime.pins
    for replica in sorted(pins.replicas):
        model = replica.model
        is_orphaned = Replica(model) not in pins.replicas and replica not in core.cache.replicas_of(model)
        if is_orphaned and model in core.catalogue and not core.catalogue.get(model).can_replicate:
            pins.add(Replica(model))
            pins.discard(replica)
            await pins.save()


async def _keep(runtime: Runtime, replica: Replica) -> None:
    """Keep one model pinned until its pin is removed. Loads back off while the model fails."""
    core, attempts, attempted_at = runtime.core, 0, 0.0
    model = replica.model
    while replica in runtime.pins.replicas:
        resident, waited_s = core.cache.get(replica), time.monotonic() - attempted_at
        is_pinned = resident is not None and resident.is_pinned
        if not is_pinned and model in core.catalogue and not core.is_draining:
            # A reload or a change of its entry clears the failures, and may have removed their cause.
            attempts = attempts if core.failures.snapshot.keys() & {model, further_replicas(model)} else 0
            if waited_s >= backoff_s(attempts):
                try:
                    await runtime.restore_pin(replica)
                except RoostError as error:
                    log.warning("pinned_model_not_loaded", model=model, why=str(error), fix=f"to stop trying, run `roost unpin {model}`")
                attempts, attempted_at = attempts + 1, time.monotonic()
        await asyncio.sleep(CHECK_S)
