"""Load and pin a model again whenever its pin has outlived it: after a restart, a crash or a change of its settings."""

import asyncio
import time
from contextlib import suppress
from typing import Final

from roost.cluster.errors import RoostError, UnknownModel
from roost.cluster.models.replica_names import further_replicas, model_of, number_of, numbered, replica_name
from roost.placement.state.failures import backoff_s
from roost.service.telemetry.logs import get_logger
from roost.worker.execution.runtime import Runtime
from roost.worker.tasks import task_scope

CHECK_S: Final = 1.0

log = get_logger()


async def keep_pinned(runtime: Runtime) -> None:
    """Keep the models of `runtime.pins` loaded and pinned, until cancelled. A pin waits for a model that the worker does not know yet."""
    keepers: dict[str, asyncio.Task[None]] = {}
    async with task_scope() as tasks:
        while True:
            keepers = {name: task for name, task in keepers.items() if not task.done()}
            await _follow_renames(runtime)
            await _follow_single_models(runtime)
            for name in sorted(runtime.pins.names - keepers.keys()):
                keepers[name] = tasks.create_task(_keep(runtime, name), name="pinned model")
            await asyncio.sleep(CHECK_S)


async def _follow_renames(runtime: Runtime) -> None:
    """Move each pin whose name has become another name of a model to that model."""
    catalogue, pins = runtime.core.catalogue, runtime.pins
    for name in [name for name in pins.names if model_of(name) not in catalogue]:
        with suppress(UnknownModel):
            pins.add(replica_name(catalogue.get(model_of(name)).name, number_of(name)))
            pins.discard(numbered(model_of(name), number_of(name)))
            await pins.save()


async def _follow_single_models(runtime: Runtime) -> None:
    """Give the first replica the pin of another that is gone, if the model can now have only one."""
    core, pins = runtime.core, runtime.pins
    for name in sorted(pins.names):
        model = model_of(name)
        is_orphaned = model not in pins.names and name not in core.cache.replica_names(model)
        if is_orphaned and model in core.catalogue and not core.catalogue.get(model).can_replicate:
            pins.add(model)
            pins.discard(name)
            await pins.save()


async def _keep(runtime: Runtime, name: str) -> None:
    """Keep one model pinned until its pin is removed. Loads back off while the model fails."""
    core, attempts, attempted_at = runtime.core, 0, 0.0
    model = model_of(name)
    while name in runtime.pins.names:
        resident, waited_s = core.cache.get(name), time.monotonic() - attempted_at
        is_pinned = resident is not None and resident.is_pinned
        if not is_pinned and model in core.catalogue and not core.is_draining:
            # A reload or a change of its entry clears the failures, and may have removed their cause.
            attempts = attempts if core.failures.snapshot.keys() & {model, further_replicas(model)} else 0
            if waited_s >= backoff_s(attempts):
                try:
                    await runtime.restore_pin(name)
                except RoostError as error:
                    log.warning("pinned_model_not_loaded", model=model, why=str(error), fix=f"to stop trying, run `roost unpin {model}`")
                attempts, attempted_at = attempts + 1, time.monotonic()
        await asyncio.sleep(CHECK_S)
