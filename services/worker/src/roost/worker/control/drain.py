"""Finish a stopping worker's requests, so that a planned stop costs no answer.

1. All requests get `move_after_s` to finish here.
2. Those that can be resumed then move, as soon as other workers can serve their models.
3. The others, such as a sampled answer with tools, go on until `finish_s`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final

from roost.service.telemetry.logs import get_logger
from roost.v1 import state_pb2
from roost.worker.conversations.transfer import ListPeers
from roost.worker.execution.restart import MIGRATION_TIMEOUT_S
from roost.worker.execution.runtime import Runtime
from roost.worker.tasks import wait_at_most

RECHECK_S: Final = 2.0  # between looks for other workers

log = get_logger()


async def finish_requests(runtime: Runtime, list_peers: ListPeers, *, move_after_s: float, finish_s: float) -> None:
    """Accept no more requests, and return once the accepted ones have ended or moved, or shortly after `finish_s`."""
    slots = runtime.core.slots
    deadline = time.monotonic() + finish_s
    unfinished = runtime.drain(resume=False, grace_s=finish_s)  # the links report this immediately
    log.info("draining", unfinished=unfinished, timeout_s=move_after_s)
    await wait_at_most(move_after_s, runtime.wait_idle())
    if slots.unfinished and finish_s > move_after_s:
        log.info("finishing_requests", unfinished=slots.unfinished, timeout_s=finish_s, hint="a second signal ends them now")
        await wait_at_most(deadline - time.monotonic(), _move_when_possible(runtime, list_peers))
    await wait_at_most(deadline + MIGRATION_TIMEOUT_S - time.monotonic(), runtime.wait_idle())
    if slots.unfinished:  # they end when the server stops
        log.warning("drain_timed_out", unfinished=slots.unfinished)


async def _move_when_possible(runtime: Runtime, list_peers: ListPeers) -> None:
    while runtime.core.slots.unfinished:
        elsewhere = _models_of(await list_peers())
        if runtime.core.models_with_requests() <= elsewhere:
            runtime.drain(resume=False, grace_s=0.0)
            return
        await wait_at_most(RECHECK_S, runtime.wait_idle())


def _models_of(peers: Mapping[str, state_pb2.WorkerLoadReport]) -> set[str]:
    """Return the models that the other serving workers have loaded, have run before or have the files of."""
    names: set[str] = set()
    for report in peers.values():
        if not report.draining:
            names.update(report.loaded_models)
            names.update(each.name for each in report.timings)
            names.update(each.name for each in report.storage.models)
    return names
